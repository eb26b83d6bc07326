"""Brings a dataset up to date with its source videos.

* A video with the same bytes keeps its clips, wherever it is now. Its index rows get its new path, and the metadata
  that the source states (`stated`).
* A file with other bytes or other time ranges is labeled as a new video. The user decides about its old clips
  (`earlier_footage`, `ranges`).
* A video with other label files is labeled again. Its old clips stay until that succeeds (`replacement`).
* A copy of a labeled file is skipped, but may hold out the original (`new_files`).
* A video that is missing, or whose label files are missing, keeps its clips.
"""

import functools
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from ...shared import files
from ...shared.errors import InputError
from ...shared.files import stamps, url_secrets
from ...shared.output import Output
from ...shared.video import npz_frames
from ..sources import Entry, Listing, captures, origins
from . import incomplete, label_changes, moves, new_files, ranges, stated
from .changes import Finding, SourceChanges, describe_unread_metadata
from .comparison import Comparison
from .hashes import READERS
from .label_changes import with_labels_of
from .moves import Pairs
from .stored import DatasetContents, StoredVideo
from .updates import Updates


def sync_with_source(listing: Listing, target: Output, changed: str | None = None) -> SourceChanges:
    """Updates a dataset after its source videos were moved, changed or deleted, and reports the differences.

    The clips of changed videos are withheld, unless `changed` is `keep`.
    """
    changes = SourceChanges()
    stored = DatasetContents(target)
    if stored.current_run is None:
        return changes
    try:
        iter(listing)
    except files.NotFound:  # `annotate` refuses it later, if anything is left to do
        updates = Updates(stored, listing.left_out, changes, keeps=changed == "keep")
        incomplete.schedule_relabeling(stored, updates.edit, located=())
        updates.commit()
        return changes

    if _sync(listing, stored, changes, changed):
        changes.found.pop(Finding.UNAPPLIED_CALIBRATION, None)  # the second pass may apply it
        _sync(listing, DatasetContents(target), changes, changed)
    changes.show(listing.source, target.folder)
    return changes


def _sync(listing: Listing, stored: DatasetContents, changes: SourceChanges, decision: str | None) -> bool:
    """Compares and updates once. Returns whether a moved video has new labels, which needs another pass."""
    found = Comparison(stored, listing)
    updates = Updates(stored, listing.left_out, changes, keeps=decision == "keep")
    changes.num_earlier = found.num_earlier
    _refuse_lost_ranges(updates, found.gone)

    # A shard that has lost a file can be labeled again only if all of its videos are available.
    if decision != "replace":
        incomplete.refuse_overwriting(stored, found.same | found.unreachable, found.changed, found.hashes)
    located = found.same | found.moved
    readable_keys = {video.entry.key for video in located if not _find_lost_labels(updates, video, located[video])}
    blocked_batches = incomplete.schedule_relabeling(stored, updates.edit, readable_keys)

    unblocked = {video: entry for video, entry in found.same.items() if video.batch not in blocked_batches}
    needs_second_pass = _sync_labels(updates, unblocked | found.moved, import_labels=listing.import_labels)
    for video, listed in found.unreachable.items():
        changes.add(Finding.UNREACHABLE, listed.uri)
        updates.keep_clips(video, _without_new_content(listed, video.entry))

    removed = new_files.skip_removed(found, changes)
    for video, listed in found.changed.items():
        is_taken = listed.key not in found.unpaired or listed.key in changes.skipped_keys
        _sync_changed(updates, video, listed, is_taken=is_taken)
    _sync_gone(updates, found, listing)
    updates.commit()

    new_files.prepare(found, changes, stored.target, removed)
    return needs_second_pass


def _refuse_lost_ranges(updates: Updates, gone: list[StoredVideo]) -> None:
    """Raises InputError if the table that says which time ranges of a video to label cannot be read any more."""
    present_table = (updates.left_out.list_uri or "").rpartition("/")[2]
    table_by_video = {}
    for entry in (video.entry for video in gone if video.entry.tag):
        unread_files = updates.left_out.unread_metadata.get(entry.uri, {})
        if table := unread_files.get(entry.origins.get(origins.RANGE, "")) or unread_files.get(present_table):
            table_by_video[entry.uri] = table
    if table_by_video:
        raise InputError(describe_unread_metadata(table_by_video))


def _sync_labels(updates: Updates, pairs: Pairs, *, import_labels: bool) -> bool:
    """Updates videos with unchanged bytes. Those with other label files, calibration or frame rate are labeled again.

    A moved video can be labeled again only once its move is recorded. Returns whether there is such a video.
    """
    stored = updates.stored
    pairs = {video: updates.complete(video, listed) for video, listed in pairs.items()}
    for video, entry in pairs.items():
        is_unstated = import_labels and video.entry.label_file and not entry.label_file
        if is_unstated and not stored.has_failed(video) and not _find_lost_labels(updates, video, entry):
            pairs[video] = with_labels_of(entry, video.entry)

    imported = {video: entry for video, entry in pairs.items() if video.entry.label_file or entry.label_file}
    compare = functools.partial(label_changes.has_same_labels, stored)
    with ThreadPoolExecutor(READERS) as readers:
        has_same_labels = dict(zip(imported, readers.map(compare, imported, imported.values())))

    is_postponed = False
    for video, new_entry in pairs.items():
        old_entry = video.entry
        if has_same_labels.get(video, True) and label_changes.has_same_calibration(old_entry, new_entry):
            updates.keep_clips(video, new_entry)
        elif (lost_file := _find_lost_labels(updates, video, new_entry)) and stored.clips(video):
            updates.changes.add(Finding.LOST_LABELS, lost_file)
            updates.keep_clips(video, with_labels_of(new_entry, old_entry))
        elif new_entry.uri != old_entry.uri:
            is_postponed = True
            updates.keep_clips(video, with_labels_of(new_entry, old_entry))
        elif label_changes.has_other_frames(old_entry, new_entry) and stored.list_finished_ids(video):
            updates.changes.successors[new_entry.key] = new_entry
            updates.set_aside(video, old_entry.uri, Finding.OTHER_FRAMES)
        else:
            updates.relabel(video, replace(new_entry, known_as=old_entry.known_as))  # so its clips keep their IDs
    return is_postponed


def _find_lost_labels(updates: Updates, video: StoredVideo, new_entry: Entry) -> str | None:
    """Returns a video's label file, or the file that named it, if it can no longer be read."""
    unread_files = {} if new_entry.label_file else updates.left_out.unread_metadata.get(new_entry.uri, {})
    unread_file = unread_files.get(video.entry.origins.get("label_file", ""))
    return unread_file or label_changes.find_lost_file(video.entry, new_entry)


def _sync_changed(updates: Updates, video: StoredVideo, listed: Entry, *, is_taken: bool) -> None:
    """Sets aside the clips of a video whose file has other bytes now, so that the file is labeled as a new video.

    `is_taken` means that the file now holds another video that the dataset knows, and so needs no labeling.
    """
    stored = updates.stored
    has_clips = bool(stored.list_finished_ids(video))

    # An npz file may hold labels too. Its clip IDs include a checksum of the frames, so they prove the footage.
    is_npz = listed.dataset == "video" and npz_frames.is_npz(listed.uri)
    if is_taken and not has_clips:
        updates.edit.drop_video(video)
    elif not is_taken and is_npz and moves.gives_same_ids(stored, video, listed.uri):
        updates.relabel(video, replace(listed, known_as=video.entry.known_as))
    elif not is_taken and (not has_clips or stored.find_incomplete(video.batch)):
        updates.relabel(video, listed)
    else:
        updates.set_aside(video, video.entry.uri, Finding.CHANGED)


def _sync_gone(updates: Updates, found: Comparison, listing: Listing) -> None:
    """Deals with the recorded videos and time ranges that the source does not name, or whose files it lacks."""
    stored, changes = updates.stored, updates.changes
    unlisted = [video for video in found.gone if video.entry.key not in found.listed]
    unpaired = [video for video in unlisted if video not in found.copied]
    listed_files = ranges.find_listed_files(unpaired, listing, found, stored)
    uris = [video.entry.uri for video in unlisted if video not in listed_files and video.entry.dataset == "video"]
    uris = [uri for uri in uris if not files.is_web(uri)]  # each would cost a request
    absent = {uri for uri, stamp in zip(uris, stamps.Reader().read(uris)) if stamp == stamps.ABSENT}

    for video in found.gone:
        entry = video.entry
        is_in_whole_shards = not stored.find_incomplete(video.batch)
        # A URL with an unknown kind of signature is listed as a new video once that signature is renewed.
        is_void = entry.uri in absent or entry.stamp == stamps.ABSENT or f"{url_secrets.DIGEST}=" in entry.uri
        if listed := found.listed.get(entry.key):  # the list still supplies its metadata
            updates.keep_clips(video, _without_new_content(listed, entry))
            changes.add(Finding.MISSING, entry.uri)
            changes.gone_keys.add(entry.key)
        elif entry.uri in updates.left_out.videos_of_bad_rows:
            changes.add(Finding.BAD_ROW, entry.uri)
        elif video in listed_files and is_in_whole_shards:
            ranges.sync_unlisted(updates, found, video, listed_files[video])
        elif updates.is_undecided(video):
            continue
        elif is_void and is_in_whole_shards and not stored.clips(video):
            updates.forget(video)
        else:
            if copy := found.copied.get(video):
                updates.keep_clips(video, stated.add_values_of_copy(entry, copy))
            changes.add(Finding.MISSING if entry.uri in absent else Finding.UNLISTED, entry.uri)
            changes.gone_keys.add(entry.key)


def _without_new_content(listed: Entry, old_entry: Entry) -> Entry:
    """Returns the entry of a video that cannot be read, with only the metadata that the source states now."""
    if old_entry.dataset == "capture" and listed.stamp == stamps.ABSENT:  # a list takes a missing folder for a video
        return captures.add_listed_values(old_entry, listed)
    return with_labels_of(replace(listed, stamp=old_entry.stamp), old_entry)
