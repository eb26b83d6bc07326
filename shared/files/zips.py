"""Opens zip files on disks and in buckets, so that only the members that are read are fetched."""

import contextlib
import copy
import errno
import io
import lzma
import struct
import zipfile
import zlib
from collections.abc import Container, Iterator

from ..errors import InputError, report_unread
from ..process import heartbeat
from .buckets import explain, explain_errors
from .read_errors import blaming
from .reading import open_input

_BUFFER_BYTES = 32 << 10
"""The size of the first request after a seek. Requests grow as long as reads are sequential."""
_SIGNS_OF_DAMAGE = (
    *(zipfile.BadZipFile, zlib.error, lzma.LZMAError, struct.error),
    *(EOFError, OSError, OverflowError, RuntimeError, ValueError),
)
_DIRECTORY_ENTRY = b"PK\x01\x02"


class _Stream(io.BufferedReader):
    """A buffered reader that raises StorageError if a read fails. `zipfile` would mistake an OSError for damage."""

    def __init__(self, uri: str) -> None:
        super().__init__(open_input(uri).detach(), _BUFFER_BYTES)
        self._uri = uri

    def read(self, size: int | None = -1, /) -> bytes:
        with explain_errors(self._uri, "read"):
            return super().read(size)

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        try:
            return super().seek(offset, whence)
        except OSError as error:
            if error.errno in (errno.EINVAL, errno.EOVERFLOW):  # a damaged file has stated an impossible offset
                raise
            raise explain(self._uri, "read", error) from None


def is_zip(uri: str) -> bool:
    """Tells whether a file begins like a zip or an npz."""
    with _Stream(uri) as stream:
        return stream.read(4) in (b"PK\x03\x04", b"PK\x05\x06")


@contextlib.contextmanager
def open_zip(uri: str, earlier: zipfile.ZipFile | None = None) -> Iterator[zipfile.ZipFile]:
    """Opens a zip file for reading. A damaged directory, or an unexpected error in the block, raises InputError.

    `earlier` is the result of an earlier call for the same file. It saves reading the directory again.
    """
    with blaming(uri), _Stream(uri) as stream:
        with refusing_damage(uri):
            archive = copy.copy(earlier) if earlier else zipfile.ZipFile(stream)
        archive.fp = stream
        try:
            yield archive
        finally:
            archive.fp = None


def verify_directory(uri: str, trusted_names: Container[str] = ()) -> None:
    """Raises InputError if damage to a zip's central directory, which has no checksum, has renamed or hidden files.

    Checking a name can take a request to a bucket, which is saved for the `trusted_names`.
    """
    with open_zip(uri) as archive, refusing_damage(uri):
        members = archive.infolist()
        repeated_names = {member.filename for member in members if archive.getinfo(member.filename) is not member}
        for member in members:
            if _DIRECTORY_ENTRY in member.extra + member.comment:
                raise zipfile.BadZipFile("an entry of its directory overlaps the next")
            if repeated_names or member.orig_filename not in trusted_names:
                archive.open(member).close()  # compares the name with its copy in front of the data
                heartbeat.report_progress()
    if repeated_names:
        report_unread(f"{uri}: holds several versions of {min(repeated_names)}, of which only the last is used")


def read_member(uri: str, archive: zipfile.ZipFile, name: str, max_bytes: int) -> bytes:
    """Reads one file of an open zip. Raises InputError, naming `uri`, if it is missing, too large or damaged."""
    if name not in archive.NameToInfo:
        raise InputError(f"{uri}: lacks the member {name}")
    size = archive.getinfo(name).file_size
    if size > max_bytes:
        raise InputError(f"{uri}: {name} announces {size:,} bytes, expected {max_bytes:,} at most")
    with open_member(uri, archive, name) as member:
        return member.read(size + 1)  # reading 0 bytes would not verify the checksum


@contextlib.contextmanager
def open_member(uri: str, archive: zipfile.ZipFile, name: str) -> Iterator[io.BufferedIOBase]:
    """Opens one file of a zip for reading. Damage raises an InputError that names `uri`."""
    with refusing_damage(uri), archive.open(name) as stream:
        assert isinstance(stream, zipfile.ZipExtFile)
        yield stream


def crc32_after_zeros(crc: int, num_zeros: int) -> int:
    """Returns `zlib.crc32(bytes(num_zeros), crc)` in logarithmic time.

    A CRC is a polynomial, which each zero byte multiplies by x⁸. The power is computed by repeated squaring. With zlib
    alone, each clip of a long export without depth would wait seconds to find that all its depth is 0.
    """
    remainder = crc ^ 0xFFFFFFFF
    factor = 1 << (31 - 8)
    for bit in range(num_zeros.bit_length()):
        if num_zeros >> bit & 1:
            remainder = _multiply_polynomials(remainder, factor)
        factor = _multiply_polynomials(factor, factor)
    return remainder ^ 0xFFFFFFFF


def _multiply_polynomials(first: int, second: int) -> int:
    """Multiplies two binary polynomials modulo that of CRC-32. Bit 31 holds the constant term."""
    product = 0
    for bit in reversed(range(32)):
        if first >> bit & 1:
            product ^= second
        second = (second >> 1) ^ (0xEDB88320 if second & 1 else 0)
    return product


@contextlib.contextmanager
def refusing_damage(uri: str) -> Iterator[None]:
    """Turns the errors that `zipfile` raises for a damaged file into an InputError."""
    try:
        yield
    except InputError:
        raise
    except _SIGNS_OF_DAMAGE as error:
        cause = str(error)[:200] or "it ends too early"
        raise InputError(f"{uri}: is damaged or incomplete ({cause}). Copy or write it again.") from None
