"""Checksums that show whether somebody has edited a file. Unlike a time, a checksum stays when the folder is copied."""

import hashlib
import io
import os

from .. import files

_WHOLE_BYTES = 64 << 20
"""Above this size, only a file's size and its two ends are hashed, so that a commit need not download it."""
_END_BYTES = 4 << 20


def of_bytes(content: bytes) -> str:
    return _hash_stream(io.BytesIO(content))


def of_file(uri: str) -> str:
    with files.open_input(uri) as file:
        return _hash_stream(file)


def _hash_stream(file: io.BufferedIOBase) -> str:
    """Computes the checksum of an open file. For a large file, only its size and its two ends are hashed."""
    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    digest = hashlib.blake2b(digest_size=8)
    if size > _WHOLE_BYTES:
        digest.update(str(size).encode())
        digest.update(file.read(_END_BYTES))
        file.seek(size - _END_BYTES)
    digest.update(file.read())
    return digest.hexdigest()
