"""A clip's fingerprint: the columns of the index by which its footage is recognized after its frames are gone.

The log of removals keeps the fingerprints of removed clips, and a run keeps those of the clips that it was trained on.
"""

from collections.abc import Collection, Iterator
from typing import Any

import pyarrow as pa

from .. import shards
from . import removals, sketch
from .index import INDEX

FINGERPRINTS = pa.schema(
    INDEX.field(name)
    for name in ("clip_id", "source_sha256", "first_frame", "last_frame", "num_frames", "fps", "phash", "sketch")
)
"""Any column but `clip_id` may be null. A fingerprint without a frame range stands for its whole video."""


def read_fingerprints(dataset_folder: str, clip_ids: Collection[str]) -> pa.Table:
    """Reads the fingerprints of these clips from a dataset's index. IDs that the dataset lacks are left out."""
    tables = iter_rows(dataset_folder, clip_ids, FINGERPRINTS.names)
    return pa.concat_tables([FINGERPRINTS.empty_table(), *(table.select(FINGERPRINTS.names) for table in tables)])


def iter_rows(dataset_folder: str, clip_ids: Collection[str], columns: Collection[str]) -> Iterator[pa.Table]:
    """Yields these columns of the index rows of these clips, for one shard at a time."""
    wanted = set(clip_ids)
    for table in shards.iter_index(dataset_folder, columns):
        is_wanted = [clip_id in wanted for clip_id in table["clip_id"].to_pylist()]
        if any(is_wanted):
            yield table.filter(is_wanted)


def read_removed(dataset_folder: str) -> pa.Table:
    """Reads the fingerprints of the clips and videos that `worldreel remove` has taken out of a dataset."""
    rows = [row for rows in removals.read(dataset_folder, _parse_removal) for row in rows]
    return pa.Table.from_pylist(rows, FINGERPRINTS)


def _parse_removal(removal: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns one fingerprint for each clip of an entry of removed.jsonl.

    The log of a publication or of an earlier release has only the video's hash and the frame range.
    """
    clip_ids = [removal["clip"]] if removal.get("clip") else removal.get("clips") or ["a removed video"]
    unknown = [None] * len(clip_ids)
    contents = (removal.get(name, unknown) for name in ("phashes", "frame_rates", "sketches"))
    return [
        {
            "clip_id": clip_id,
            "source_sha256": removal.get("sha256"),
            "first_frame": removal.get("first_frame"),
            "last_frame": removal.get("last_frame"),
            "num_frames": sketch.count_frames(text),
            "fps": fps,
            "phash": phash,
            "sketch": text,
        }
        for clip_id, phash, fps, text in zip(clip_ids, *contents, strict=True)
    ]
