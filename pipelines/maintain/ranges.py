"""Deals with the labeled time ranges that a source no longer lists, although it lists their files."""

from collections import defaultdict
from dataclasses import dataclass, replace

from ...shared.dataset.folder import HELD_OUT
from ...shared.files import stamps
from ...shared.shards import undecided
from ..sources import Entry, Listing, splits
from ..sources.lists import with_stamps
from . import stated
from .changes import Finding, SourceChanges
from .comparison import Comparison, is_copy
from .earlier_footage import is_earlier
from .stored import DatasetContents, StoredVideo
from .updates import Updates


@dataclass(frozen=True)
class ListedFile:
    """The entries by which a source names the file of a recorded video, all with other time ranges than that video."""

    entries: list[Entry]
    has_same_bytes: bool
    is_copy: bool = False
    """Whether it is a copy that the video does not follow. That is so for all time ranges of a file, or for none."""

    def locate(self, old_entry: Entry) -> Entry:
        """Returns the recorded entry with the present path of its file."""
        listed = self.entries[0]
        located = replace(old_entry, uri=listed.uri, stamp=listed.stamp, signed=listed.signed)
        if old_entry.label_file == old_entry.uri:
            return replace(located, label_file=listed.uri, signed_label_file=listed.signed)
        return located


def find_listed_files(
    unlisted: list[StoredVideo], listing: Listing, found: Comparison, stored: DatasetContents
) -> dict[StoredVideo, ListedFile]:
    """Looks for the file of each unlisted video at its path in `listing`, and by its content among the new files."""
    if not unlisted:
        return {}

    paths = {undecided.path_of(video.entry.uri) for video in unlisted}
    by_path = defaultdict[str, list[Entry]](list)
    for entry in with_stamps(entry for entry in listing if entry.uri in paths):
        by_path[entry.uri].append(entry)
    by_size = defaultdict[int | None, list[Entry]](list)
    for entry in found.unknown:
        if entry.uri not in paths:
            by_size[stamps.size(entry.stamp)].append(entry)

    def has_same_bytes(video: StoredVideo, entry: Entry) -> bool:
        size = stamps.size(entry.stamp)
        if not size or stamps.size(video.entry.stamp) not in (size, None):
            return False
        if (entry.uri, entry.stamp) == (undecided.path_of(video.entry.uri), video.entry.stamp):
            return True
        return (sha256 := stored.sha256(video)) is not None and sha256 == found.hashes.read(entry)

    def is_other_video(old_entry: Entry, entry: Entry) -> bool:
        """A copy with its own range and its own split corrects nothing of the original."""
        has_range = listing.left_out.has_range_columns or bool(entry.tag)
        return has_range and bool(entry.split) and is_copy(old_entry, entry)

    listed_files = {}
    for video in unlisted:
        old_entry = video.entry
        at_path = by_path[undecided.path_of(old_entry.uri)]
        elsewhere = (entry for entry in by_size[stamps.size(old_entry.stamp)] if not is_other_video(old_entry, entry))
        for candidates in (at_path, elsewhere):
            if same := [entry for entry in candidates if entry.tag != old_entry.tag and has_same_bytes(video, entry)]:
                same.sort(key=lambda entry: (entry.split != "test", entry.split not in HELD_OUT))  # the first decides
                listed_files[video] = ListedFile(same, has_same_bytes=True)
                break
        else:
            if other := by_path[old_entry.uri]:
                listed_files[video] = ListedFile(other, has_same_bytes=False)

    staying = {video.entry.uri for video, file in listed_files.items() if is_copy(video.entry, file.entries[0])}
    return {video: replace(file, is_copy=video.entry.uri in staying) for video, file in listed_files.items()}


def sync_unlisted(updates: Updates, found: Comparison, video: StoredVideo, file: ListedFile) -> None:
    """Sets aside the clips of a time range whose file is now listed with other ranges, unless the user keeps them.

    A source without columns for ranges leaves them as they are.
    """
    old_entry = video.entry
    located = old_entry if file.is_copy and updates.keeps else file.locate(old_entry)
    is_unstated = file.has_same_bytes and not updates.left_out.has_range_columns and not file.entries[0].tag
    if is_unstated:
        whole = file.entries[0]
        located = _complete_from_copy(old_entry, whole) if file.is_copy else stated.add_values_of_file(located, whole)
        for entry in file.entries:
            if entry.key in found.unpaired and not entry.tag:
                updates.changes.skip(Finding.KEPT_RANGES, entry)
    elif file.has_same_bytes:
        for entry in file.entries:
            successor = stated.keep_values_of_file(old_entry, entry)
            earlier = updates.changes.successors.get(entry.key, successor)
            if entry.key in found.unpaired:
                _report_differences(updates.changes, earlier, successor)
            updates.changes.successors[entry.key] = _keep_cautious_values(earlier, successor)

    is_taken = located.key != old_entry.key and hash(located.key) in found.keys
    if is_earlier(old_entry) and (updates.is_undecided(video) or is_taken):
        return
    if old_entry.is_kept and stamps.size(located.stamp) is None:
        return

    is_kept = is_earlier(old_entry) or old_entry.is_kept or (updates.keeps and not is_unstated)
    if file.has_same_bytes and (is_kept or is_unstated):
        found.keys.add(hash(located.key))
        updates.keep_clips(video, replace(old_entry if is_taken else located, is_kept=is_kept))
    elif updates.stored.list_finished_ids(video):
        updates.set_aside(video, located.uri, Finding.OTHER_RANGES)
    else:
        updates.forget(video)


def _keep_cautious_values(first: Entry, second: Entry) -> Entry:
    """Joins what a new range has taken over from two earlier ones, because it may show the footage of either."""
    held_out = second if splits.holds_out_more(second.split, first.split) else first
    return held_out if first.licence == second.licence else replace(held_out, licence="")


def _report_differences(changes: SourceChanges, first: Entry, second: Entry) -> None:
    """Warns of what `_keep_cautious_values` has to give up."""
    if first.licence != second.licence:
        changes.add(Finding.LOST_VALUES, f"{first.uri} has no licence")
    if splits.holds_out_more(first.split, second.split) or splits.holds_out_more(second.split, first.split):
        changes.add(Finding.JOINED_SPLITS, first.uri)


def _complete_from_copy(time_range: Entry, copy: Entry) -> Entry:
    """Gives a time range what a source states for a copy of its whole file. That copy can only hold it out."""
    completed = stated.add_values_of_file(time_range, replace(copy, split="", split_source=time_range.split_source))
    return stated.hold_out(completed, copy.split) if splits.holds_out_more(copy.split, time_range.split) else completed
