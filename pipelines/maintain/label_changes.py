"""Decides whether the calibration or the label files of a recorded video have changed, or are lost."""

import functools
from dataclasses import replace

from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.video import Video, probe
from ..sources import Entry, origins, stamping
from .stored import DatasetContents, StoredVideo

HASH_SEPARATOR = "-"
"""The `work_key` of a clip with imported labels ends with this character and the hash of its label files."""


def version(entry: Entry) -> str:
    """Returns a text that changes if the video, its calibration or its imported labels may have changed."""
    if not (entry.label_file or entry.camera or entry.fps or entry.listed_fps):
        return entry.stamp
    labels = (entry.label_file, *entry.label_stamps, *entry.pose_options, entry.camera, entry.fps, entry.listed_fps)
    return f"{entry.stamp} {labels!a}"


def has_same_calibration(old_entry: Entry, new_entry: Entry) -> bool:
    """Checks whether the intrinsics, the distortion and the frame rate that the user gave for a video are unchanged."""
    if (old_entry.camera, old_entry.fps) != (new_entry.camera, new_entry.fps):
        return False

    # Most lists only repeat the rates of their videos, so a video is opened only if its frames may be others now.
    is_only_added = old_entry.listed_fps is None and not new_entry.has_frame_range
    if old_entry.listed_fps == new_entry.listed_fps or is_only_added:
        return True
    try:
        return _has_same_range(old_entry, new_entry)
    except InputError:
        return False


def has_other_frames(old_entry: Entry, new_entry: Entry) -> bool:
    """Checks whether a range in frames selects other footage, because its row counts the frames at another rate."""
    try:
        return old_entry.listed_fps != new_entry.listed_fps and not _has_same_range(old_entry, new_entry)
    except InputError:  # labeling reports it
        return False


def _has_same_range(old_entry: Entry, new_entry: Entry) -> bool:
    video = _probe_version(new_entry.uri, new_entry.stamp)
    return old_entry.time_range(video) == new_entry.time_range(video)


def adds_only_listed_fps(old_entry: Entry, new_entry: Entry) -> bool:
    """Checks whether the calibration has merely gained a list's frame rate, which earlier releases did not record."""
    return old_entry.listed_fps is None and (old_entry.camera, old_entry.fps) == (new_entry.camera, new_entry.fps)


@functools.lru_cache(maxsize=1)  # a list may name many frame ranges of one video
def _probe_version(uri: str, stamp: str) -> Video:
    return probe(uri)


def has_same_labels(stored: DatasetContents, video: StoredVideo, new_entry: Entry) -> bool:
    """Checks whether a video's imported pose and depth files, and their options, are unchanged since labeling.

    The files are hashed only if their path, size or change time differs.
    """
    old_entry = video.entry
    if not old_entry.label_file or not new_entry.label_file:
        return old_entry.label_file == new_entry.label_file

    if old_entry.pose_options != new_entry.pose_options:
        return False
    if not old_entry.label_uris and not new_entry.label_uris:  # the labels are in the video's own file
        return True
    if (old_entry.label_file, old_entry.label_stamps) == (new_entry.label_file, new_entry.label_stamps):
        return True

    clips = stored.clips(video)
    if not clips:
        return stored.is_untouched(video)  # a video that has failed is tried again
    try:
        ending = HASH_SEPARATOR + new_entry.hash_labels()
    except InputError:
        return False
    current_clips = list(filter(DatasetContents.is_current, clips)) or clips
    return any(clip["work_key"].endswith(ending) for clip in current_clips)


def find_lost_file(old_entry: Entry, new_entry: Entry) -> str | None:
    """Returns the path of a video's imported label file, such as its poses, if it is now missing or unreadable.

    Returns None otherwise. Such a video should not be labeled again, because estimates would replace its imported
    labels.
    """
    if not old_entry.label_file:
        return None
    if new_entry.label_file:
        return stamping.find_lost_file(new_entry.label_uris, old_entry.label_stamps, new_entry.label_stamps)

    is_intact = stamps.size(stamps.read(old_entry.signed_label_file or old_entry.label_file))
    return None if is_intact else old_entry.label_file


def with_labels_of(entry: Entry, other: Entry) -> Entry:
    """Returns the entry with the label files of another one."""
    entry = origins.copy_value(other, entry, "label_file")
    names = ("poses_start", "poses_step", "poses_time", "poses_convention", "label_stamps", "signed_label_file")
    return replace(entry, **{name: getattr(other, name) for name in names})
