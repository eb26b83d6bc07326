"""Decides whether a clip may be deleted from a copy of a dataset: an export, a publication or a repaired dataset.

The copy may be the last one. So a clip goes only if the user has removed it, if the dataset has it and a filter rejects
it, or if the dataset has sound clips of the same video in its place. That the dataset merely lacks the clip proves
nothing. A shard may be lost, labeling may have failed, or another dataset may now lie at the same path.
A dataset that is itself a copy records which clips it has dropped by this rule, and its own copies follow it.
"""

import functools
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from ...annotate.ingest.video_options import tag_of
from ...shared import config, shards
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.row_types import ColumnValues
from ..maintain.removed import Blocklist, Removal
from .local_paths import without_paths
from .origin import SourceDataset, has_index

# The reasons why a clip must stay. Each completes the words "was not updated, because".
ABSENT_SHARD = "a shard or its index is missing from the dataset; restore it"
NO_REPLACEMENT = "a clip would be deleted, although its replacement has failed or is missing; fix that first"
UNKNOWN_VIDEO = "a clip would be deleted that may come from a video outside this dataset; choose another folder"
OTHER_VIDEO = "the folder holds other clips, which do not come from this dataset; choose another folder"

COLUMNS = ("clip_id", "source", "source_sha256")
"""The index columns that `VideoHashes.of` reads."""
_HASH_DIGITS = 16
_MAX_SHOWN = 10


class VideoHashes(NamedTuple):
    """Identifies the video that a clip was cut from. A hash that is not known is empty."""

    path: str = ""
    content: str = ""
    """The beginning of the file's SHA-256."""

    @classmethod
    def of(cls, row: ColumnValues) -> "VideoHashes":
        """Identifies the video of an index row. The published version of the row gives the same result."""
        public_path = without_paths({"source": row["source"] or ""})["source"]
        return cls(config.digest(public_path, 8), (row.get("source_sha256") or "")[:_HASH_DIGITS])


@dataclass
class _Inventory:
    """The clips and videos of a dataset. Each video is listed under the hashes of both its path and its content."""

    sound_clips: dict[str, VideoHashes] = field(default_factory=dict)
    """The clips that have an index and have not failed, so that only a filter can have left them out."""
    videos: set[str] = field(default_factory=set)
    labeled_ranges: set[tuple[str, str]] = field(default_factory=set)
    """The videos that have labeled clips, each with the tag of the time range that the user's list gave, if any."""
    rejected_ranges: set[tuple[str, str]] = field(default_factory=set)
    """Likewise, those with a clip that the user has removed, or that the recipe has skipped."""
    failed_ranges: set[tuple[str, str]] = field(default_factory=set)
    """Likewise, those of which a part could not be read or labeled."""


@functools.lru_cache(maxsize=1)  # a command judges clips both before and after its work
def _read_inventory(origin: SourceDataset) -> _Inventory:
    """Reads the whole index of a dataset, and its log of removals."""
    inventory = _Inventory()
    for removal in Blocklist(origin.folder).all:
        if removal.clip:
            video = VideoHashes.of({"source": removal.video, "source_sha256": removal.sha256})
            inventory.rejected_ranges.add((video.content or video.path, tag_of(removal.clip)))

    tables = shards.iter_index(origin.shards, [*COLUMNS, "status", "unused", "annotator_licences"])
    for row in (row for table in tables for row in table.to_pylist()):
        video = VideoHashes.of(row)
        tag = tag_of(row["clip_id"])
        ranges = {(video_hash, tag) for video_hash in video if video_hash}
        inventory.videos.update(filter(None, video))

        if row["status"] == "annotated":
            inventory.labeled_ranges |= ranges
        elif row["status"] == "screened" and video.content:
            inventory.rejected_ranges.add((video.content, tag))
        if row["unused"]:  # an earlier file at this path may have been readable to its end
            inventory.failed_ranges.add((video.path, tag))
        if row["status"] == "failed":
            inventory.failed_ranges |= ranges
        elif has_index(row):
            inventory.sound_clips[row["clip_id"]] = video
    return inventory


class DeletionRule:
    """Judges the clips that a copy holds, and that the current command did not write again.

    `failed_ids` are the clips of the dataset that the command has tried to copy in vain.
    """

    def __init__(self, origin: SourceDataset, failed_ids: Collection[str] = ()) -> None:
        self.origin = origin
        self._failed_ids = failed_ids

    def is_removed(self, clip_id: str, video: VideoHashes) -> bool:
        """Tells whether the user has removed a clip, or its video, whose clips may have had other IDs by then."""
        if clip_id in self.origin.removed_ids:
            return True
        return video.content in self._removed_contents and video.content not in _read_inventory(self.origin).videos

    def may_be_removed(self, video: VideoHashes) -> bool:
        """Tells whether a video of unknown content has the path of a removed one. That justifies only a warning."""
        if video.content or video.path not in self._removed_paths:
            return False
        return video.path not in _read_inventory(self.origin).videos

    def find_obstacle(self, clip_id: str, video: VideoHashes, *, has_same_history: bool) -> str | None:
        """Returns why a clip must stay in the copy, or None if it may be deleted.

        `has_same_history` says that the clip came from this very dataset, and not just from one at the same path.
        Only then does the path of a video count as evidence, because `annotate` has seen the file change.
        """
        if self.is_removed(clip_id, video):
            return None
        inventory = _read_inventory(self.origin)
        if clip_id in inventory.sound_clips and clip_id not in self._failed_ids:
            return None
        if clip_id in self.origin.clip_ids:
            return ABSENT_SHARD if self.origin.is_partial else NO_REPLACEMENT

        was_dropped = clip_id in self.origin.dropped_ids
        has_same_history = has_same_history or was_dropped
        tag = tag_of(clip_id)
        if self._has_content(video, tag):
            return self._check_replacement((video.content, tag), has_same_history)

        # A dataset without a journal is identified by its shards, so it is not recognized while one is missing.
        if self.origin.is_partial and (has_same_history or not self.origin.first_event):
            return ABSENT_SHARD
        if not has_same_history:
            return UNKNOWN_VIDEO if self.knows_path(video) and not video.content else OTHER_VIDEO
        if video.path in inventory.videos:
            return self._check_replacement((video.path, tag), has_same_history)
        return None if was_dropped or video.path in self._removed_paths else UNKNOWN_VIDEO

    def knows_path(self, video: VideoHashes) -> bool:
        """Tells whether the dataset has or had some video at this video's path."""
        return video.path in _read_inventory(self.origin).videos or video.path in self._removed_paths

    def _has_content(self, video: VideoHashes, tag: str) -> bool:
        """Tells whether the dataset has a video with this content, even if the user has removed each of its clips."""
        inventory = _read_inventory(self.origin)
        if video.content in inventory.videos:
            return True
        return video.path not in inventory.videos and (video.content, tag) in inventory.rejected_ranges

    def _check_replacement(self, time_range: tuple[str, str], has_same_history: bool) -> str | None:
        """Returns why the dataset's clips of a video's time range cannot replace earlier ones, or None if they can."""
        if self.origin.is_partial:
            return ABSENT_SHARD
        if time_range in self._failed_ranges or self.origin.is_unfinished:
            return NO_REPLACEMENT

        inventory = _read_inventory(self.origin)
        is_rejected = has_same_history and time_range in inventory.rejected_ranges
        return None if is_rejected or time_range in inventory.labeled_ranges else NO_REPLACEMENT

    @functools.cached_property
    def _failed_ranges(self) -> set[tuple[str, str]]:
        """The time ranges of which a part could not be read, labeled or copied."""
        inventory = _read_inventory(self.origin)
        return inventory.failed_ranges | {
            (video_hash, tag_of(clip_id))
            for clip_id in self._failed_ids
            for video_hash in inventory.sound_clips.get(clip_id, ())
        }

    @functools.cached_property
    def _removals(self) -> list[Removal]:
        return Blocklist(self.origin.folder).all

    @functools.cached_property
    def _removed_contents(self) -> set[str]:
        return {removal.sha256[:_HASH_DIGITS] for removal in self._removals if removal.sha256 and not removal.clip}

    @functools.cached_property
    def _removed_paths(self) -> set[str]:
        return {VideoHashes.of({"source": removal.video}).path for removal in self._removals}


def show_deleted(clip_ids: Collection[str], copy_name: str) -> None:
    """Prints which clips were deleted from a copy, which `copy_name` describes, as in "this export"."""
    if not clip_ids:
        return
    shown_ids = sorted(clip_ids) if messages.is_verbose() else sorted(clip_ids)[:_MAX_SHOWN]
    messages.result(f"Deleted the files of {number(len(clip_ids), 'clip')} that {copy_name} no longer includes.")
    messages.result(*(f"  {clip_id}" for clip_id in shown_ids))
    if len(shown_ids) < len(clip_ids):
        messages.result(f"  and {len(clip_ids) - len(shown_ids):,} more")
