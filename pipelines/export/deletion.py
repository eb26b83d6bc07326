"""Decides whether a clip may be deleted from a copy of a dataset: an export, a publication or a repaired dataset.

The copy may be the last one. So a clip goes only if the user has removed it, if the dataset has it and a filter rejects
it, or if the dataset has sound clips of the same video in its place. That the dataset merely lacks the clip proves
nothing. A shard may be lost, labeling may have failed, or another dataset may now lie at the same path.
"""

import functools
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from ...annotate.ingest.video_options import tag_of
from ...shared import config, shards
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards import removals
from ...shared.shards.row_types import ColumnValues
from .local_paths import without_paths
from .origin import SourceDataset, has_index

# The reasons why a clip must stay. Each completes the words "was not updated, because".
ABSENT_SHARD = "a shard or its index is missing from the dataset; restore it"
NO_REPLACEMENT = "a clip would be deleted, although its replacement has failed or is not finished; fix that first"
UNKNOWN_VIDEO = "a clip would be deleted whose video the dataset does not seem to have; choose another folder"
OTHER_VIDEO = "the folder holds other clips, which do not come from this dataset; choose another folder"

COLUMNS = ("clip_id", "source", "source_sha256")
"""The index columns that `VideoHashes.of` reads."""
_HASH_DIGITS = 16
_MAX_SHOWN = 10


class VideoHashes(NamedTuple):
    """Identifies the video that a clip was cut from. A hash that is not known is empty."""

    path: str = ""
    content: str = ""
    """The beginning of the file's SHA-256, followed by a hash of the time range if the user's list gave one."""

    @classmethod
    def of(cls, row: ColumnValues) -> "VideoHashes":
        """Identifies the video of an index row. The published version of the row gives the same result."""
        public_path = without_paths({"source": row["source"] or ""})["source"]
        sha256 = row.get("source_sha256")
        return cls(config.digest(public_path, 8), sha256[:_HASH_DIGITS] + tag_of(row["clip_id"]) if sha256 else "")


@dataclass
class _Inventory:
    """The clips and videos of a dataset. Each set of videos holds the hashes of their paths and of their content."""

    sound_ids: set[str] = field(default_factory=set)
    """The clips that have an index and have not failed, so that only a filter can have left them out."""
    videos: set[str] = field(default_factory=set)
    badly_labeled_videos: set[str] = field(default_factory=set)
    badly_copied_videos: set[str] = field(default_factory=set)


class DeletionRule:
    """Judges the clips that a copy holds, and that the current command did not write again.

    `failed_ids` are the clips of the dataset that the command has tried to copy in vain.
    """

    def __init__(self, origin: SourceDataset, failed_ids: Collection[str] = ()) -> None:
        self.origin = origin
        self._failed_ids = failed_ids

    def is_removed(self, clip_id: str, video: VideoHashes) -> bool:
        """Tells whether the user has removed a clip, or its video, whose clips may have had other IDs by then."""
        return clip_id in self.origin.removed_ids or video.content[:_HASH_DIGITS] in self._removed_videos

    def find_obstacle(self, clip_id: str, video: VideoHashes, *, has_same_history: bool) -> str | None:
        """Returns why a clip must stay in the copy, or None if it may be deleted.

        `has_same_history` says that the clip came from this very dataset, and not just from one at the same path.
        Only then does the path of a video count as evidence, because `annotate` has seen the file change.
        """
        if self.is_removed(clip_id, video) or clip_id in self._inventory.sound_ids:
            return None

        inventory = self._inventory
        evidence = set(video) if has_same_history else {video.content}
        has_video = bool(evidence & inventory.videos)
        has_clip = clip_id in self.origin.clip_ids
        may_have_video = not video.content and video.path in inventory.videos
        if not (has_same_history or has_clip or has_video or may_have_video):
            return OTHER_VIDEO
        if self.origin.is_partial:
            return ABSENT_SHARD
        if has_clip or evidence & inventory.badly_copied_videos:
            return NO_REPLACEMENT
        if not has_video:
            return UNKNOWN_VIDEO

        # Within one dataset, `annotate` keeps a clip until its replacement is sound. A rebuilt one starts from nothing.
        is_incomplete = self.origin.is_unfinished or evidence & inventory.badly_labeled_videos
        return NO_REPLACEMENT if is_incomplete and not has_same_history else None

    @functools.cached_property
    def _removed_videos(self) -> set[str]:
        return {sha256[:_HASH_DIGITS] for sha256 in removals.video_hashes(self.origin.folder)}

    @functools.cached_property
    def _inventory(self) -> _Inventory:
        inventory = _Inventory()
        inventory.videos.update(VideoHashes.of({"source": uri}).path for uri in removals.videos(self.origin.folder))

        tables = shards.iter_index(self.origin.shards, [*COLUMNS, "status", "annotator_licences"])
        for row in (row for table in tables for row in table.to_pylist()):
            hashes = set(VideoHashes.of(row)) - {""}
            inventory.videos |= hashes
            if row["status"] == "failed":
                inventory.badly_labeled_videos |= hashes
            elif row["clip_id"] in self._failed_ids:
                inventory.badly_copied_videos |= hashes
            elif has_index(row):
                inventory.sound_ids.add(row["clip_id"])
        return inventory


def show_deleted(clip_ids: Collection[str], copy_name: str) -> None:
    """Prints which clips were deleted from a copy, which `copy_name` describes, as in "this export"."""
    if not clip_ids:
        return
    shown_ids = sorted(clip_ids) if messages.is_verbose() else sorted(clip_ids)[:_MAX_SHOWN]
    messages.result(f"Deleted the files of {number(len(clip_ids), 'clip')} that {copy_name} no longer includes.")
    messages.result(*(f"  {clip_id}" for clip_id in shown_ids))
    if len(shown_ids) < len(clip_ids):
        messages.result(f"  and {len(clip_ids) - len(shown_ids):,} more")
