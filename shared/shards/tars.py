"""Writes reproducible tars, whose files have no date or owner, and reads tars with checks for damage."""

import io
import os
import tarfile
from collections.abc import Iterator
from typing import Any

from .. import files
from ..errors import InputError


def open_tar(file: Any) -> tarfile.TarFile:
    return tarfile.open(fileobj=file, mode="w", format=tarfile.USTAR_FORMAT)


def add_member(tar: tarfile.TarFile, name: str, data: bytes) -> int:
    """Appends a file without date and owner to a tar, and returns the byte offset of its content."""
    info = tarfile.TarInfo(name)  # by default mtime, uid and gid are 0 and the mode is 0644; a test checks it
    info.size = len(data)
    offset = tar.offset + tarfile.BLOCKSIZE
    tar.addfile(info, io.BytesIO(data))
    return offset


def iter_tar(uri: str, file: Any) -> Iterator[tarfile.TarInfo]:
    """Yields the header of every regular file in a tar, and raises InputError if the tar is damaged.

    `tarfile` alone would end silently at a damaged header.
    """
    length = file.seek(0, os.SEEK_END)
    file.seek(0)
    try:
        with tarfile.open(fileobj=file, mode="r:") as tar:
            for info in tar:
                if info.offset_data + info.size > length:
                    raise InputError(
                        f"{uri}: {info.name} is truncated, because the tar file ends too early. Copy the tar again."
                    )
                if info.isfile():
                    yield info

            # Only zeros may follow the last file.
            file.seek(tar.offset)
            if any(file.read(tarfile.BLOCKSIZE)):
                raise InputError(f"{uri}: corrupt: no tar header at byte {tar.offset}")
    except tarfile.TarError as error:
        raise InputError(f"{uri}: is not a complete tar file: {error}") from None


def index_plain_tar(tar_uri: files.Uri) -> list[dict[str, Any]]:
    """Builds minimal index rows for any WebDataset tar, by reading only its headers.

    Each row has a sample's ID, its status, the tar's name and the byte ranges of its files. Raises InputError if the
    file is not a tar, or is truncated.
    """
    uri = os.fspath(tar_uri)
    rows: list[dict[str, Any]] = []
    with files.open_input(uri) as file:
        for info in iter_tar(uri, file):
            folder, _, base = info.name.rpartition("/")
            key, _, suffix = base.partition(".")
            clip_id = f"{folder}/{key}" if folder else key
            if not rows or rows[-1]["clip_id"] != clip_id:
                shard = uri.rpartition("/")[2]
                rows.append({"clip_id": clip_id, "status": "annotated", "reason": "", "shard": shard, "parts": []})
            rows[-1]["parts"].append({"name": suffix, "offset": info.offset_data, "size": info.size})
    return rows
