"""Finds the index rows of single clips by their IDs, which users may abbreviate as in git."""

from collections.abc import Iterable, Mapping
from os.path import commonprefix
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from ..shared import files, shards
from ..shared.errors import InputError
from ..shared.process import terminal
from ..shared.shards.row_types import IndexRow
from ..shared.shards.selection import find_selected

MIN_PREFIX_LENGTH = 4
_MAX_SHOWN = 5


def expand_prefix(prefix: str, clip_ids: Iterable[str]) -> str:
    """Expands an abbreviated clip ID, as git does for a commit hash.

    The text is returned unchanged if it is a whole ID, is shorter than `MIN_PREFIX_LENGTH`, or begins no ID. Raises
    InputError if it begins several.
    """
    if len(prefix) < MIN_PREFIX_LENGTH:
        return prefix
    matches = set()
    for clip_id in clip_ids:
        if clip_id == prefix:
            return prefix
        if clip_id.startswith(prefix):
            matches.add(clip_id)

    if len(matches) > 1:
        examples = ", ".join(sorted(matches)[:_MAX_SHOWN])
        raise InputError(
            f"{prefix}: begins the IDs of {len(matches):,} clips, such as {examples}. Give more of the ID."
        )
    return matches.pop() if matches else prefix


def resolve_id(dataset_folder: str, prefix: str) -> str:
    """Expands an abbreviated ID of one of a dataset's clips; see `expand_prefix`."""
    if find_selected(dataset_folder, prefix) is not None:  # this is much faster than reading every index
        return prefix
    tables = shards.iter_index(dataset_folder, ["clip_id"])
    return expand_prefix(prefix, (clip_id for table in tables for clip_id in table["clip_id"].to_pylist()))


def find_row(dataset_folder: str, clip_id: str) -> IndexRow:
    """Returns the index row of the clip with this ID, which may be abbreviated.

    Raises InputError, which suggests the most similar ID, if the dataset has no such clip.
    """
    clip_id = resolve_id(dataset_folder, clip_id)
    selected = find_selected(dataset_folder, clip_id)
    if selected is not None and (rows := read_index_rows(dataset_folder, [selected])):
        return rows[clip_id]

    # The selection does not say which shard has the clip, so search all indexes.
    nearest = ""
    for ids in shards.iter_index(dataset_folder, ["clip_id", "shard"]):
        if matches := _with_id(ids, clip_id).to_pylist():
            return read_index_rows(dataset_folder, matches)[clip_id]
        nearest = max([nearest, *ids["clip_id"].to_pylist()], key=lambda other: _id_similarity(clip_id, other))

    hint = f"; the nearest is {nearest}" if nearest else ""
    list_command = terminal.command("worldreel", "clips", dataset_folder)
    raise InputError(f"{dataset_folder}: holds no clip {clip_id}{hint} (`{list_command}` lists all)")


def read_index_rows(dataset_folder: str, wanted: Iterable[Mapping[str, Any]]) -> dict[str, IndexRow]:
    """Reads the full index rows of some clips, and returns them by clip ID.

    Each row of `wanted` needs a `clip_id` and a `shard`. Only the indexes of these shards are read. Clips that are no
    longer there are left out.
    """
    by_shard: dict[str, list[str]] = {}
    for row in wanted:
        by_shard.setdefault(row["shard"].rpartition("/")[2], []).append(row["clip_id"])

    rows = {}
    folder = shards.folder_of(dataset_folder)
    for shard, clip_ids in by_shard.items():
        if files.exists(files.join(folder, shard)):
            index = shards.read_stored_index(files.join(folder, shard))
            for clip_id in clip_ids:
                matches = _with_id(index, clip_id).to_pylist()
                if matches:
                    rows[clip_id] = matches[0]
    return rows


def _with_id(table: pa.Table, clip_id: str) -> pa.Table:
    return table.filter(pc.equal(table["clip_id"], clip_id))  # pyright: ignore[reportAttributeAccessIssue]


def _id_similarity(clip_id: str, other: str) -> int:
    """Adds the lengths of the common prefix and suffix of two IDs. For a typo, that is all letters but one."""
    return len(commonprefix((clip_id, other))) + len(commonprefix((clip_id[::-1], other[::-1])))  # noqa: RUF071
