"""Reads the indexes and the clips of shards."""

import os
from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from .. import files, output
from ..clip import AnnotatedClip
from ..errors import InputError
from . import absent, current, lone_tars, removals, undecided
from .current import CurrentShard, folder_of, split_uri, uris_of
from .index import INDEX, VERSION
from .index_file import SHA256_KEY, read_index_metadata, read_table
from .members import decode, is_requested
from .read_ahead import map_ahead
from .row_types import ClipRow, MemberLocation

LOCAL_GAP_BYTES = 0
REMOTE_GAP_BYTES = 4 << 20
"""The largest gap between two files of a tar that are still read in one request.

In a bucket, reading the gap costs less than another request. On a disk it does not pay, because the bytes would have to
be copied.
"""

_EDITABLE_COLUMNS = ("source", "caption", "caption_source", "licence")


def read_index(shards_uri: files.Uri) -> pa.Table:
    """Reads the indexes of all shards into one table, sorted by shard name. Scores that a shard lacks are null."""
    tables = list(iter_index(shards_uri))
    return pa.concat_tables(tables, promote_options="default") if tables else INDEX.empty_table()


def iter_index(
    shards_uri: files.Uri, columns: Collection[str] | None = None, *, tars: Collection[str] | None = None
) -> Iterator[pa.Table]:
    """Yields the index table of one shard after the other, so that the whole index need not fit into memory.

    If some tars are missing, it warns and yields the other shards. It also leaves out, with a warning, the clips that
    an unfinished `worldreel remove` has not deleted yet.

    Args:
        shards_uri: A folder of shards, a dataset folder, or one tar.
        columns: The only columns to read, which is much faster. Scores that a shard does not have are left out.
        tars: The file names of the only tars of a folder whose indexes are read.

    Raises:
        InputError: If all tars are missing, if the folder has no shard and was not written by worldreel, or if an
            index has a newer format.
    """
    folder, name = split_uri(shards_uri)
    dataset_folder = current.locate(folder)[0]
    removed_ids = removals.clip_ids(dataset_folder)
    read_columns = [*columns, *removals.COLUMNS] if removed_ids and columns is not None else columns
    if name is None:
        tables = _iter_stored_indexes(shards_uri, folder, read_columns, tars)
    else:
        tables = [read_stored_index(shards_uri, read_columns)]

    for table in tables:
        if removed_ids and (is_removed := removals.mark_rows(table, removed_ids)).any():
            absent.warn_once(
                f"{dataset_folder}: still stores removed clips, because `worldreel remove` has not finished. "
                "They are left out. To delete them, repeat that command; removed.jsonl lists what it was given."
            )
            table = table.filter(~is_removed)
        yield _select(table, columns)


def read_stored_index(tar_uri: files.Uri, columns: Collection[str] | None = None) -> pa.Table:
    """Reads the index of one tar as it is stored, including any clips that `worldreel remove` has yet to delete.

    This is for code that maintains shards. Code that delivers clips must use `iter_index`.
    """
    folder, name = split_uri(tar_uri)
    assert name is not None
    tar, index = uris_of(folder, name)
    has_index = files.exists(index)
    return _read_rows(name, CurrentShard(index if has_index else tar, "", has_index), columns)


def _iter_stored_indexes(
    shards_uri: files.Uri, folder: str, columns: Collection[str] | None, tars: Collection[str] | None
) -> Iterator[pa.Table]:
    """Yields the stored index of each current shard in `folder`. `shards_uri` is the path that the user gave."""
    listing = current.list_shards(folder)
    absent.warn_of_missing_files(listing)
    if not listing.present and output.kind_of(current.locate(folder)[0]) is None:
        raise InputError(
            f"{os.fspath(shards_uri)}: holds no clips: run `worldreel annotate` first, or fetch a tar of the dataset"
        )

    wanted = {name: shard for name, shard in listing.present.items() if tars is None or f"{name}.tar" in tars}
    tables = map_ahead(lambda name: _read_rows(name, wanted[name], columns), wanted, folder)
    for table, shard in zip(tables, wanted.values()):
        has_version = VERSION in (columns or ())
        yield table.append_column(VERSION, pa.repeat(shard.version, len(table))) if has_version else table


def _read_rows(name: str, shard: CurrentShard, columns: Collection[str] | None) -> pa.Table:
    """Reads a shard's index rows. They name its tar as it is called now, since merging datasets renames shards."""
    if not shard.has_index:
        return _select(lone_tars.rebuild_index(shard.index), columns)
    table = read_table(shard.index, columns)
    if "shard" not in table.column_names:
        return table
    return table.set_column(table.column_names.index("shard"), "shard", pa.repeat(f"{name}.tar", len(table)))


def _select(table: pa.Table, columns: Collection[str] | None) -> pa.Table:
    return table if columns is None else table.select([name for name in table.column_names if name in columns])


def read_clips(shards_uri: files.Uri, parts: Collection[str] | None = None) -> Iterator[AnnotatedClip]:
    """Yields every labeled clip of a folder of shards, a dataset folder or one tar, whether curation kept it or not.

    `parts` names the labels to read, such as `depth` or `flow.forward`. None reads all of them. The `undecided` clips
    of changed videos are left out.
    """
    folder = folder_of(shards_uri)
    undecided_ids = undecided.clip_ids(current.locate(folder)[0])
    for table in iter_index(shards_uri):
        for row in table.select(["clip_id", "status", "shard", "parts", "embedding", *_EDITABLE_COLUMNS]).to_pylist():
            if row["status"] == "annotated" and row["clip_id"] not in undecided_ids:
                yield read_clip(folder, row, parts)


def read_clip(
    root_uri: files.Uri, row: ClipRow, parts: Collection[str] | None = None, frames: range | None = None
) -> AnnotatedClip:
    """Reads and decodes one clip from its shard.

    Args:
        root_uri: The folder of shards for a row of the index, or the dataset folder for a row of the selection.
        row: The clip's row. Its source, caption, licence and embedding override those in the tar, because they may
            have been added or corrected later.
        parts: The labels (`rgb`, `motion`) or single arrays (`flow.forward`) to read, or None for all. `decode` says
            what the clip holds in place of the others.
        frames: The only frames whose labels are needed. Those of other frames may be left as 0.

    Raises:
        InputError: If the clip is damaged. The message names the shard, the clip and the file.
    """
    overrides: dict[str, Any] = {name: row.get(name) for name in _EDITABLE_COLUMNS if row.get(name) is not None}
    if embedding := row.get("embedding"):
        overrides["embedding"] = np.array(embedding, np.float32)

    try:
        return decode(row["clip_id"], read_members(root_uri, row, parts), frames).with_(**overrides)
    except InputError as error:
        shard = files.join(root_uri, row["shard"])
        raise error if str(error).startswith(shard) else InputError(f"{shard}: {error}") from None


def read_members(root_uri: files.Uri, row: ClipRow, parts: Collection[str] | None = None) -> dict[str, bytes]:
    """Reads a clip's files from its tar by byte range, and returns their undecoded bytes by suffix.

    Only the JSON metadata and the labels that `parts` names are read (None: all). In a bucket, files that lie close
    together are fetched in one request.
    """
    uri = files.join(root_uri, row["shard"])
    wanted = [location for location in row["parts"] or () if is_requested(location["name"], parts)]
    wanted.sort(key=lambda location: location["offset"])
    if not wanted:
        raise InputError(
            f"{uri}: clip {row['clip_id']}: has no frames or labels, because its status is {row.get('status')}"
        )

    members: dict[str, bytes] = {}
    for group in _group_neighbors(wanted, REMOTE_GAP_BYTES if files.is_remote(uri) else LOCAL_GAP_BYTES):
        group_offset = group[0]["offset"]
        data = files.read_up_to(uri, group_offset, group[-1]["offset"] + group[-1]["size"] - group_offset)
        for location in group:
            begin = location["offset"] - group_offset
            member = data[begin : begin + location["size"]]  # for a single member this is `data` itself, not a copy
            if len(member) < location["size"]:
                raise InputError(
                    f"{uri}: clip {row['clip_id']}: {location['name']} is truncated: "
                    f"{len(member)} of {location['size']} bytes"
                )
            members[location["name"]] = member
    return members


def tar_sha256(folder: files.Uri, name: str) -> str:
    """Returns the sha256 of a shard's tar from its index, or hashes the tar if the index is missing."""
    tar_uri, index_uri = uris_of(folder, name)
    try:
        return read_index_metadata(index_uri)[SHA256_KEY].decode()
    except files.NotFound:
        return files.hash_content(tar_uri)


def _group_neighbors(locations: list[MemberLocation], gap: int) -> list[list[MemberLocation]]:
    """Groups sorted byte ranges that are at most `gap` bytes apart, so that each group can be read in one request."""
    groups: list[list[MemberLocation]] = []
    for location in locations:
        if groups and location["offset"] - (groups[-1][-1]["offset"] + groups[-1][-1]["size"]) <= gap:
            groups[-1].append(location)
        else:
            groups.append([location])
    return groups
