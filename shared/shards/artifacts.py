"""Reads and writes artifacts: small tars that each hold one labeled clip until it is packed into a shard."""

import io
import os
import tarfile
from typing import Any, cast

from .. import files
from ..errors import InputError
from .members import Members, checksums, seal, sort_members, unseal
from .row_types import ColumnValues, IndexRow
from .tars import add_member, iter_tar, open_tar
from .upgrade import upgrade_row

_ROW = "row.json"


def write_artifact(uri: files.Uri, clip_id: str, members: Members, row: ColumnValues) -> None:
    """Saves a labeled clip's encoded files and index row as a small tar, until the clip is packed into a shard."""
    row_json = seal({"clip_id": clip_id, "row": dict(row), "crc32": checksums(members)})
    file = io.BytesIO()
    with open_tar(file) as tar:
        add_member(tar, _ROW, row_json)
        for suffix in sort_members(members):
            add_member(tar, f"{clip_id}.{suffix}", members[suffix])
    files.write_whole(uri, file.getvalue())


def read_artifact(uri: files.Uri) -> tuple[str, dict[str, bytes], IndexRow]:
    """Reads the single-clip tar in which a labeled clip waits to be packed into a shard.

    Returns the clip's ID, its encoded files by suffix, and its index row. Raises InputError if a checksum differs.
    """
    data = files.read_bytes(uri)
    contents = {info.name: data[info.offset_data :][: info.size] for info in iter_tar(os.fspath(uri), io.BytesIO(data))}
    try:
        metadata = unseal(contents.pop(_ROW, b""))
    except InputError as error:
        raise InputError(f"{os.fspath(uri)}: {error}") from None

    clip_id = metadata["clip_id"]
    members = {name.removeprefix(f"{clip_id}."): member for name, member in contents.items()}
    actual = checksums(members)
    damaged = [suffix for suffix, expected in metadata["crc32"].items() if actual.get(suffix) != expected]
    if damaged:
        raise InputError(f"{os.fspath(uri)}: clip {clip_id}: {', '.join(damaged)} is truncated or corrupt")
    return clip_id, members, _get_row(metadata)


def read_artifact_row(uri: str) -> IndexRow:
    """Reads only the index row of a single-clip tar, without its labels. Raises InputError if the row is damaged."""
    with files.open_input(uri) as file:
        first = next(iter_tar(uri, file), tarfile.TarInfo())
        file.seek(first.offset_data)
        return _get_row(unseal(file.read(first.size)))


def _get_row(metadata: dict[str, Any]) -> IndexRow:
    return cast(IndexRow, upgrade_row(metadata["row"]))
