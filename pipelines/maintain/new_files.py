"""Decides which new files of a source are labeled, and what they take over from the videos that a dataset knows."""

from dataclasses import replace

from ...shared.config import digest
from ...shared.output import Output
from ...shared.shards import undecided
from ..sources import Entry, splits
from . import moves, stated
from .changes import Finding, SourceChanges
from .comparison import Comparison
from .earlier_footage import is_earlier
from .edit import DatasetEdit
from .hashes import VideoHashCache
from .stored import DatasetContents, StoredVideo

_Copies = list[tuple[Entry, list[StoredVideo]]]
"""Each copy with its originals."""


def skip_removed(found: Comparison, changes: SourceChanges) -> list[Entry]:
    """Skips and returns the new or changed files that hold a video which the user took out with `worldreel remove`."""
    suspects = list(filter(found.may_be_removed, found.unpaired.values()))
    hashed = zip(suspects, found.hashes.read_all(suspects))
    removed = [entry for entry, sha256 in hashed if found.blocklist.has_video(entry.uri, sha256)]
    for entry in removed:
        changes.skip(Finding.REMOVED, entry)
    return removed


def prepare(found: Comparison, changes: SourceChanges, target: Output, removed: list[Entry]) -> None:
    """Skips copies, and counts and completes the other new files. Call it once the recorded videos are updated.

    `curate` might keep a labeled copy instead of the original, although it lacks what the user has said about that.
    """
    known_keys = changes.skipped_keys | {entry.key for entry in found.changed.values()}
    entries = [entry for key, entry in found.unpaired.items() if key not in known_keys]

    # A resumed run skips only the copies that are known already: an uninterrupted run would have labeled the rest.
    suspects = [entry for entry in entries if found.is_finished or found.hashes.was_left_out(entry)]
    copies: _Copies = []
    if suspects or found.at_known_paths:
        stored = DatasetContents(target)
        _complete_successors(found, changes, stored)
        copies = _find_copies(suspects, stored, found.hashes)
        _hold_out_originals(copies, changes, stored)

    for copy, _ in copies:
        changes.skip(Finding.DUPLICATE, copy)
    changes.num_new = found.num_surely_new + len(entries) - len(copies)
    found.hashes.save([*removed, *(copy for copy, _ in copies)])  # so that the next run need not read them again


def _find_copies(entries: list[Entry], stored: DatasetContents, hashes: VideoHashCache) -> _Copies:
    """Finds the files that have the bytes and time range of a recorded video, and state no other options."""

    def list_options(entry: Entry) -> tuple[object, ...]:
        return entry.camera, entry.fps, "" if entry.label_file == entry.uri else entry.label_file

    def fits(entry: Entry, original: Entry) -> bool:
        return all(not own or own == other for own, other in zip(list_options(entry), list_options(original)))

    def read_hash(video: StoredVideo) -> str | None:
        return stored.sha256(video) or hashes.read(video.entry)

    videos = (video for video in stored.videos() if not is_earlier(video.entry))
    return [
        (entry, originals)
        for entry, identical in moves.find_identical(entries, videos, read_hash, hashes)
        if (originals := [video for video in identical if fits(entry, video.entry)])
    ]


def _hold_out_originals(copies: _Copies, changes: SourceChanges, stored: DatasetContents) -> None:
    """Records the split of each held-out copy on its originals."""
    split_by_video: dict[StoredVideo, str] = {}
    for copy, originals in copies:
        for video in originals:
            if splits.holds_out_more(copy.split, split_by_video.get(video, video.entry.split)):
                split_by_video[video] = copy.split
    if not split_by_video:
        return

    edit = DatasetEdit(stored)
    for video, split in split_by_video.items():
        held_out = stated.hold_out(video.entry, split)
        edit.update(video, held_out)
        if relabeled := changes.replacing.get(held_out.key):
            changes.replacing[held_out.key] = stated.keep_split(held_out, relabeled)
        changes.add(Finding.HELD_OUT, held_out.uri)
        changes.add(Finding.CORRECTED, held_out.uri)
    edit.apply()


def _complete_successors(found: Comparison, changes: SourceChanges, stored: DatasetContents) -> None:
    """Completes the entries of the new videos that have taken the path of a labeled one.

    A clip's ID depends on the path, but on little of the content, such as the file sizes in a folder of frames. If the
    new clips would get the IDs of the old ones, the new video is given another identity. A changed file stays in its
    split, because it may show the same footage. It gets no other value, because it may also show other footage, which a
    permissive licence or a harmless score would let through.
    """
    changed_paths = set(changes.found[Finding.CHANGED])
    for video in stored.videos() if found.at_known_paths else ():
        old_entry = video.entry
        for path in {undecided.path_of(old_entry.uri), old_entry.known_as} - {old_entry.uri}:
            for entry in found.at_known_paths.get(path, ()):
                entry = changes.successors.get(entry.key, entry)
                may_share_ids = (path, entry.tag) == (old_entry.known_as, old_entry.tag)
                if may_share_ids and moves.gives_same_ids(stored, video, entry.uri):
                    content_hash = found.hashes.read(entry) or digest(entry.stamp)
                    entry = replace(entry, known_as=undecided.name_version(path, content_hash))
                if path == undecided.path_of(old_entry.uri):
                    entry = stated.keep_split(replace(old_entry, uri=path), entry)
                    is_changed = path in changed_paths and entry.tag == old_entry.tag
                    if is_changed and (lost := stated.list_unstated(old_entry, entry)):
                        changes.add(Finding.LOST_VALUES, f"{path} has no {' or '.join(lost)}")
                changes.successors[entry.key] = entry
