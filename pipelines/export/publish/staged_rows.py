"""The file from which workers read the index rows of one shard, with one line of JSON for each clip.

Tasks do not carry these rows, because those of all waiting and running shards would not fit into memory.
"""

import json
from collections.abc import Iterator
from typing import NamedTuple

import pydantic_core

from ....shared import files
from ....shared.shards.row_types import IndexRow
from . import content


class PlannedClip(NamedTuple):
    """A clip of a planned shard. `offset` and `size` locate its index row in the shard's file of rows."""

    id: str
    offset: int
    size: int
    needs_conversion: bool


def encode_rows(rows: list[IndexRow], codec: content.Codec) -> tuple[bytes, list[PlannedClip]]:
    """Serializes the metadata of clips as one JSON line each. Returns the bytes, and the byte range of each line."""
    lines = bytearray()
    clips = []
    for row in rows:
        line = pydantic_core.to_json(row) + b"\n"  # `json.dumps` is several times slower for so many floats
        clips.append(PlannedClip(row["clip_id"], len(lines), len(line), content.needs_conversion(row, codec)))
        lines += line
    return bytes(lines), clips


def read_rows(rows_uri: str, clips: list[PlannedClip]) -> Iterator[IndexRow]:
    """Reads the index rows of these clips from a JSON lines file in one request. `clips` must be in file order."""
    start = clips[0].offset
    lines = files.read_range(rows_uri, start, clips[-1].offset + clips[-1].size - start)
    for clip in clips:
        offset = clip.offset - start
        row = json.loads(lines[offset : offset + clip.size])
        if row["annotators"] is not None:
            row["annotators"] = dict(row["annotators"])  # JSON has made lists of its pairs, which Arrow rejects
        yield row
