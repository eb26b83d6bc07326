"""What exports and publications must know of the folder that their clips come from."""

import functools
import sys
from collections.abc import Iterable
from typing import Any

from ...shared import config, shards
from ...shared.shards import absent, current, lone_tars, selection
from ..curate.kept import Row

# The optional inputs of exports and publications. Their names are stored in records, and shown in messages.
SOURCE_VIDEO = "source video"
MOTION = "motion arrays"
SPLIT = "split from `curate`"
SHARD_INDEX = "shard index"
ALL_SHARDS = "complete set of shards"


def find_inputs(row: Row) -> set[str]:
    """The optional inputs that have contributed to a clip's row."""
    has_index = lone_tars.UNKNOWN_LICENCE not in (row.get("annotator_licences") or ())
    return {name for name, is_used in ((SHARD_INDEX, has_index), (SPLIT, row.get("split"))) if is_used}


class Origin:
    """A folder with clips, such as a dataset folder."""

    def __init__(self, out: str) -> None:
        self.out = out
        self.shards = shards.folder_of(out)
        self.folder = current.locate(self.shards)[0]
        self._tar_sha256 = functools.cache(lambda tar: shards.tar_sha256(self.shards, tar.removesuffix(".tar")))

    def with_split(self, row: Row) -> Row:
        """The index row with the split that `curate` gave the clip or another clip of its video, or else with None."""
        split = self._splits.get(row["clip_id"]) or self._splits.get(row["source"]) or row.get("split")
        return row | {"split": split if split in ("train", "validation", "test") else None}  # it enters file names

    def fingerprint(self, rows: Iterable[Row], *options: Any) -> str:
        """A hash of the options, of these index rows, and of the tars with their labels."""
        return config.digest([options, [row | {"shard": self._tar_sha256(row["shard"])} for row in rows]])

    @functools.cached_property
    def is_partial(self) -> bool:
        """Whether the folder lacks a tar or an index."""
        return absent.is_partial(self.out)

    @functools.cached_property
    def _splits(self) -> dict[str, str]:
        """The split by clip ID and by source. New labels do not change it, so an outdated selection gives it too."""
        if not selection.has_selection(self.folder):
            return {}
        selection.is_current(self.folder, warn=True)
        rows = (row for rows in selection.iter_selection(self.folder, ["clip_id", "source", "split"]) for row in rows)
        return {row[column]: sys.intern(row["split"] or "") for row in rows for column in ("clip_id", "source")}
