"""Decides whether the label files of a recorded video have changed, or are lost."""

from dataclasses import replace

from ...shared.errors import InputError
from ...shared.files import stamps
from ..sources import Entry
from ..sources.imports import stamping
from .stored import DatasetContents, StoredVideo

HASH_SEPARATOR = "-"
"""The `work_key` of a clip with imported labels ends with this character and the hash of its label files."""


def has_same_labels(stored: DatasetContents, video: StoredVideo, now: Entry) -> bool:
    """Tells whether the source still gives a video the same labels. Files are read only if their stamps differ."""
    before = video.entry
    if not before.label_file or not now.label_file:
        return before.label_file == now.label_file
    if (before.poses_start, before.poses_step, before.camera) != (now.poses_start, now.poses_step, now.camera):
        return False
    if not before.label_uris and not now.label_uris:  # the labels are in the video's own file
        return True
    if (before.label_file, before.label_stamps) == (now.label_file, now.label_stamps):
        return True

    clips = stored.clips(video)
    if not clips:
        return stored.is_untouched(video)  # a video that has failed is tried again
    try:
        ending = HASH_SEPARATOR + now.hash_labels()
    except InputError:
        return False
    current_clips = list(filter(DatasetContents.is_current, clips)) or clips
    return any(clip["work_key"].endswith(ending) for clip in current_clips)


def find_lost_file(before: Entry, now: Entry) -> str | None:
    """Returns a label file that a video was labeled with, and that has since been deleted or become unreadable.

    Labeling the video again would replace its imported labels with estimates, just because a file is absent.
    """
    if not before.label_file:
        return None
    if now.label_file:
        return stamping.find_lost_file(now.label_uris, before.label_stamps, now.label_stamps)

    # If the file is intact, then the user has taken it out of the list.
    is_intact = stamps.size(stamps.read(before.signed_label_file or before.label_file))
    return None if is_intact else before.label_file


def with_labels_of(entry: Entry, other: Entry) -> Entry:
    """Returns the entry with the label files of another one."""
    names = ("label_file", "poses_start", "poses_step", "label_stamps", "signed_label_file")
    return replace(entry, **{name: getattr(other, name) for name in names})
