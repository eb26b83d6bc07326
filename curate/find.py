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
    """Returns the one ID that begins with `prefix`. A whole ID, or a text that abbreviates none, is returned unchanged.

    Raises InputError if several IDs begin with it.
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


def resolve_id(out_uri: str, prefix: str) -> str:
    """Expands an abbreviated ID of one of a dataset's clips; see `expand_prefix`."""
    if find_selected(out_uri, prefix) is not None:  # this is much faster than reading every index
        return prefix
    tables = shards.iter_index(out_uri, ["clip_id"])
    return expand_prefix(prefix, (clip_id for table in tables for clip_id in table["clip_id"].to_pylist()))


def find_row(out_uri: str, clip_id: str) -> IndexRow:
    """Returns the index row of the clip with this ID or prefix. If there is none, InputError names the most similar ID."""
    clip_id = resolve_id(out_uri, clip_id)
    selected = find_selected(out_uri, clip_id)
    if selected is not None and (rows := index_rows(out_uri, [selected])):
        return rows[clip_id]
    nearest = ""
    for ids in shards.iter_index(out_uri, ["clip_id", "shard"]):
        if found := _with_id(ids, clip_id).to_pylist():
            return index_rows(out_uri, found)[clip_id]
        nearest = max([nearest, *ids["clip_id"].to_pylist()], key=lambda other: _likeness(clip_id, other))
    hint = f"; the nearest is {nearest}" if nearest else ""
    every = terminal.command("worldreel", "clips", out_uri)
    raise InputError(f"{out_uri}: holds no clip {clip_id}{hint} (`{every}` lists all)")


def index_rows(out_uri: str, wanted: Iterable[Mapping[str, Any]]) -> dict[str, IndexRow]:
    """Clip id to row of the index. `wanted` has rows of the index, or of the selection, with `clip_id` and `shard`.

    Only the indexes of these shards are read. Clips that are no longer there are left out.
    """
    by_shard: dict[str, list[str]] = {}
    for row in wanted:
        by_shard.setdefault(row["shard"].rpartition("/")[2], []).append(row["clip_id"])
    rows = {}
    folder = shards.folder_of(out_uri)
    for shard, clip_ids in by_shard.items():
        if files.exists(files.join(folder, shard)):
            (index,) = shards.iter_index(files.join(folder, shard))
            rows |= {clip_id: found[0] for clip_id in clip_ids if (found := _with_id(index, clip_id).to_pylist())}
    return rows


def _with_id(table: pa.Table, clip_id: str) -> pa.Table:
    return table.filter(pc.equal(table["clip_id"], clip_id))  # pyright: ignore[reportAttributeAccessIssue]


def _likeness(clip_id: str, other: str) -> int:
    """The length of the common prefix plus the common suffix of two IDs. For a typo, that is all letters but one."""
    return len(commonprefix((clip_id, other))) + len(commonprefix((clip_id[::-1], other[::-1])))  # noqa: RUF071
