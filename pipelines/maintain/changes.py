"""What has changed in a source since the last `annotate`, and how the user is told."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from enum import Enum

from ...shared import files
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.shards.selection import has_selection
from ..sources import Entry
from .stored import DatasetContents

_MAX_NAMED = 3
"""A message names at most this many videos."""


class Finding(Enum):
    """What has happened to some videos. The value is the message, which counts them and names a few."""

    CHANGED = "{videos} changed since labeling ({names}). No clip is deleted before its replacement is finished."
    OTHER_RANGES = "{videos} listed without a time range that was labeled ({names}). Its clips are still stored."
    OTHER_FRAMES = "{videos} listed with other frames ({names}). A range in frames is counted at the row's `fps`."
    WITHDRAWN = "{videos} left the source without giving a clip ({names}). No clips are affected."
    UNLISTED = "{videos} of the dataset not in this source ({names}). The clips are kept."
    KEPT_RANGES = "{videos} labeled only in time ranges ({names}). To change them, list `start` and `end`."
    KEPT_VALUES = "{videos} kept values that this source lacks ({names}). To change a value, state another one."
    HELD_OUT = (
        "{videos} held out because of a copy in a held-out split ({names}). To undo that, delete the copy, and "
        "annotate the originals alone, twice: with the `--split` of the copy, and then with the one that you want."
    )
    RELEASED = "{videos} no longer held out ({names}), because this source states the split train."
    DUPLICATE = "{videos} skipped ({names}). The dataset already has an identical file under another name."
    REMOVED = "{videos} skipped ({names}). A video stays out of the dataset after `worldreel remove`."
    CORRECTED = "updated the captions, licences, datasets, splits or scores of {videos}"

    LOST_VALUES = (
        "{videos} changed, and lost values that this source does not state ({names}). They may not be true of the new "
        "content. If they are, annotate a list that states them."
    )
    JOINED_SPLITS = (
        "{videos} had time ranges in several splits ({names}), so the new ranges are in the most held-out one. "
        "To choose, give each a `split` in your list."
    )
    MISSING = "{videos} missing ({names}); the clips are kept."
    UNREACHABLE = (
        "{videos} could not be reached ({names}), so changes were not checked. "
        "The clips are kept. Check your permissions, or renew expired URLs."
    )

    BAD_ROW = (
        "{videos} could not be updated ({names}) because of an error in a row. "
        "The clips keep their earlier captions and licences. Correct the row, and repeat the command."
    )
    UNAPPLIED_CALIBRATION = (
        "{videos} could not get a new calibration or frame rate ({names}), because a video or label file cannot be "
        "read. The clips keep their earlier labels. Restore the file, and repeat the command."
    )
    LOST_LABELS = (
        "{videos} could not be updated, because a label file is missing ({names}). "
        "The clips keep their imported labels. Restore the files, or annotate into a new folder."
    )


_WARNINGS = (Finding.LOST_VALUES, Finding.JOINED_SPLITS, Finding.MISSING, Finding.UNREACHABLE)
_ERRORS = (Finding.BAD_ROW, Finding.UNAPPLIED_CALIBRATION, Finding.LOST_LABELS)
_OUTDATE_SELECTION = (Finding.CHANGED, Finding.OTHER_RANGES, Finding.OTHER_FRAMES, Finding.CORRECTED)


@dataclass(kw_only=True)
class SourceChanges:
    """The videos that were added, changed, moved or lost since the last `annotate`."""

    found: defaultdict[Finding, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The URIs to which each finding applies."""
    moved: Counter[tuple[str, str]] = field(default_factory=Counter)
    """The number of moved videos for each pair of old and new location."""
    with_unread_metadata: dict[str, str] = field(default_factory=dict)
    """Labeled videos that keep earlier values because a file can no longer be read, each with that file."""
    num_new: int = 0
    num_earlier: int = 0
    """The number of recorded videos that are the earlier footage of a changed file."""
    replacing: dict[str, Entry] = field(default_factory=dict)
    """The new entries of videos whose clips get new labels, by key. The manifest gets them after the relabeling."""
    successors: dict[str, Entry] = field(default_factory=dict)
    """The entries to record for new videos that follow recorded ones, by key."""
    skipped_keys: set[str] = field(default_factory=set)
    """The keys of the listed videos that must not be labeled."""
    gone_keys: set[str] = field(default_factory=set)
    """The keys of the recorded videos whose input has left the source."""

    def add(self, finding: Finding, uri: str) -> None:
        self.found[finding].append(uri)

    def skip(self, finding: Finding, entry: Entry) -> None:
        self.add(finding, entry.uri)
        self.skipped_keys.add(entry.key)

    def to_record(self, entries: Iterator[Entry]) -> Iterator[Entry]:
        """Returns the source's entries for the manifest, without the videos that must not be labeled."""
        return (self.successors.get(entry.key, entry) for entry in entries if entry.key not in self.skipped_keys)

    def count_gone_failures(self, stored: DatasetContents) -> tuple[int, int]:
        """Counts the failed videos and the failed clips whose input has left the source."""
        gone = (video for video in stored.videos() if video.entry.key in self.gone_keys)
        failed = [row for video in gone for row in stored.rows(video) if row["status"] == "failed"]
        num_videos = sum(row["first_frame"] is None for row in failed)
        return num_videos, len(failed) - num_videos

    def describe_outdated(self, source: str) -> list[str]:
        """Returns error messages for the videos whose metadata or imported labels could not be updated."""
        errors = [self._describe(source, finding) for finding in _ERRORS if self.found[finding]]
        return [describe_unread_metadata(self.with_unread_metadata), *errors] if self.with_unread_metadata else errors

    def show(self, source: str, dataset_folder: str) -> None:
        """Tells the user how the source videos have changed since the last run, with warnings where they must act."""
        if self.num_new:
            messages.status(f"{source}: {number(self.num_new, 'new video')}")
        for (old_folder, new_folder), count in self.moved.most_common(_MAX_NAMED):
            messages.status(
                f"{new_folder}: {number(count, 'video')} moved here from {old_folder}; their clips are kept"
            )
        if more := sum(count for _, count in self.moved.most_common()[_MAX_NAMED:]):
            messages.status(f"{source}: {number(more, 'more video')} moved; their clips are kept")

        for finding in Finding:
            if self.found[finding] and finding not in _ERRORS:
                show = messages.warning if finding in _WARNINGS else messages.status
                show(self._describe(source, finding))
        if any(self.found[finding] for finding in _OUTDATE_SELECTION) and has_selection(dataset_folder):
            messages.warning(
                f"{dataset_folder}: clips have changed, so the training selection is out of date; "
                f"run {messages.command('curate', dataset_folder)} again."
            )

    def _describe(self, source: str, finding: Finding) -> str:
        return f"{source}: {_fill_in(finding.value, self.found[finding])}"


def describe_unread_metadata(file_by_video: dict[str, str]) -> str:
    """Returns the error message for videos that could not be updated because their metadata file is unreadable."""
    first_file, *other_files = dict.fromkeys(file_by_video.values())
    others = f" and {number(len(other_files), 'other file')}" if other_files else ""
    effect = _fill_in("{videos} could not be updated ({names})", list(file_by_video))
    return (
        f"{first_file}{others}: cannot be read, so {effect}. The clips keep their earlier captions, licences and "
        "splits. Correct or delete each such file, and repeat the command."
    )


def _fill_in(message: str, uris: list[str]) -> str:
    distinct = list(dict.fromkeys(uris))
    names = ", ".join(map(files.printable, distinct[:_MAX_NAMED]))
    more = f" and {len(distinct) - _MAX_NAMED} more" if len(distinct) > _MAX_NAMED else ""
    return message.format(videos=number(len(distinct), "video"), names=names + more)
