"""Artifacts: finished clips that wait for their shard, each as one small tar."""

import io
import os
import tarfile

from .. import files
from ..errors import InputError
from .members import Members, checksums, ordered, seal, unseal
from .row_types import ColumnValues, IndexRow
from .tars import add_member, iter_tar, open_tar

_ROW = "row.json"


def write_artifact(uri: files.Uri, clip_id: str, members: Members, row: ColumnValues) -> None:
    """Writes a finished clip as one file: a tar of `row.json` and the members."""
    row_json = seal({"clip_id": clip_id, "row": dict(row), "crc32": checksums(members)})
    file = io.BytesIO()
    with open_tar(file) as tar:
        add_member(tar, _ROW, row_json)
        for suffix in ordered(members):
            add_member(tar, f"{clip_id}.{suffix}", members[suffix])
    files.write_whole(uri, file.getvalue())


def read_artifact(uri: files.Uri) -> tuple[str, dict[str, bytes], IndexRow]:
    """Clip id, members and row. Raises InputError if a byte of them has changed."""
    data = files.read_bytes(uri)
    contents = {info.name: data[info.offset_data :][: info.size] for info in iter_tar(os.fspath(uri), io.BytesIO(data))}
    try:
        facts = unseal(contents.pop(_ROW, b""))
    except InputError as error:
        raise InputError(f"{os.fspath(uri)}: {error}") from None
    clip_id = facts["clip_id"]
    members = {name.removeprefix(f"{clip_id}."): member for name, member in contents.items()}
    found = checksums(members)
    if bad := [suffix for suffix, expected in facts["crc32"].items() if found.get(suffix) != expected]:
        raise InputError(f"{os.fspath(uri)}: clip {clip_id}: {', '.join(bad)} is truncated or corrupt")
    return clip_id, members, facts["row"]


def read_artifact_row(uri: str) -> IndexRow:
    """The row alone, without reading the labels. Raises InputError if it is damaged."""
    with files.open_input(uri) as file:
        first = next(iter_tar(uri, file), tarfile.TarInfo())
        file.seek(first.offset_data)
        return unseal(file.read(first.size))["row"]
