"""Keeps what the user has said about a video when a later source says nothing.

One list gives captions, another splits, and a pattern such as `videos/*.mp4` neither. So a missing value, or an empty
cell, never means that the stored value should go.
"""

from collections.abc import Mapping
from dataclasses import replace

from ...shared import files
from ...shared.dataset.folder import HELD_OUT
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.shards.index import SPLIT_NAMES
from ..sources import Entry, origins, sidecars, splits

_VALUES = ("caption", "licence", "split", "dataset_name", "camera", "fps")


def keep_values(old_entry: Entry, new_entry: Entry) -> Entry:
    """Returns `new_entry` with each value of `old_entry` that it does not state itself."""
    new_entry = keep_split(old_entry, new_entry)
    for name in _VALUES:
        if getattr(old_entry, name) and not getattr(new_entry, name):
            new_entry = origins.copy_value(old_entry, new_entry, name)
    return replace(new_entry, scores={**old_entry.scores, **new_entry.scores})


def list_unstated(old_entry: Entry, new_entry: Entry) -> list[str]:
    """Names the values of `old_entry` that `new_entry` lacks."""
    names = [name for name in _VALUES if getattr(old_entry, name) and not getattr(new_entry, name)]
    scores = [f"score {name}" for name in old_entry.scores if name not in new_entry.scores]
    return [name.replace("_", " ") for name in names] + scores


def keep_split(old_entry: Entry, new_entry: Entry) -> Entry:
    """Returns `new_entry` with the split of `old_entry`, unless the user has stated another one since."""
    origin = new_entry.origins.get("split")
    if old_entry.origins.get("split") == origins.COPY:
        # The original's source does not know of the copy, so its `train` may be a mere repetition. Only a user who
        # knows states the copy's split for the original. It is then an ordinary split, which can be changed.
        is_stated = new_entry.split == old_entry.split or splits.holds_out_more(new_entry.split, old_entry.split)
    elif origin in origins.SIDECARS and "split" not in old_entry.origins:  # a list or `--split` may have corrected it
        is_stated = splits.holds_out_more(new_entry.split, old_entry.split)
    elif origin == origins.FOLDER:
        is_stated = new_entry.split == old_entry.split or _is_moved_between_splits(old_entry, new_entry)
    elif origin == origins.REMEMBERED:
        has_entered = new_entry.uri != old_entry.uri and not splits.lies_in(old_entry.uri, new_entry.split_source)
        is_stated = has_entered and new_entry.split in HELD_OUT and old_entry.split not in HELD_OUT
    else:
        is_stated = bool(new_entry.split)
    return new_entry if is_stated or not old_entry.split else origins.copy_value(old_entry, new_entry, "split")


def _is_moved_between_splits(old_entry: Entry, new_entry: Entry) -> bool:
    """Tells whether a video has entered the folder of its new split, or has left the one that gave it its old split."""
    names = splits.FOLDER_NAMES if new_entry.dataset in ("video", "capture") else SPLIT_NAMES
    left, entered = splits.read_move(old_entry.uri, new_entry.uri, names)
    if new_entry.split in entered and left[-1:] != [new_entry.split]:
        return True
    return old_entry.origins.get("split") == origins.FOLDER and old_entry.split in set(left) - set(entered)


def keep_values_of_file(old_entry: Entry, other_range: Entry) -> Entry:
    """Works like `keep_values` for another time range of the same file, which has its own caption and scores."""
    return keep_values(replace(old_entry, caption="", scores={}), other_range)


def add_values_of_file(time_range: Entry, whole: Entry) -> Entry:
    """Gives a time range what a source states for its whole video. Raises InputError if their scores differ."""
    for name in ("split", "licence"):
        if getattr(whole, name):
            time_range = origins.copy_value(whole, time_range, name)
    if not time_range.caption:  # a range's own caption is the more exact one
        time_range = origins.copy_value(whole, time_range, "caption")

    for name, value in whole.scores.items():
        if time_range.scores.get(name, value) != value:
            raise InputError(
                f"{files.printable(whole.uri)}: this source gives the whole video the score {name}={value:g}, but a "
                f"labeled time range has {time_range.scores[name]:g}. To change that, list the range with its `start` "
                "and `end`. To keep it, empty that cell."
            )
    return replace(time_range, scores={**time_range.scores, **whole.scores}, split_source=whole.split_source)


def add_values_of_copy(original: Entry, copy: Entry) -> Entry:
    """Gives a video what a source states about the content of an identical file."""
    for name in ("caption", "licence", "dataset_name"):
        if getattr(copy, name):
            original = origins.copy_value(copy, original, name)
    return replace(original, scores={**original.scores, **copy.scores})


def hold_out(original: Entry, split_of_copy: str) -> Entry:
    return replace(original, split=split_of_copy, origins={**original.origins, "split": origins.COPY})


def keep_unread_values(old_entry: Entry, new_entry: Entry, unread_files: Mapping[str, str]) -> tuple[Entry, str | None]:
    """Lets files that can no longer be read go on overriding others. `unread_files` has their URIs by origin.

    Returns `new_entry` with the values that these files gave, and one such file if that changes a value.
    """
    blocking_file = None
    for name in sidecars.FIELDS:
        unread_file = unread_files.get(old_entry.origins.get(name, ""))
        if unread_file and origins.overrides(old_entry, new_entry, name):
            if getattr(new_entry, name) != getattr(old_entry, name):
                blocking_file = unread_file
            new_entry = origins.copy_value(old_entry, new_entry, name)
    return new_entry, blocking_file


def keep_values_of_table(old_entry: Entry, new_entry: Entry) -> Entry:
    """Ranks the values of a source that has no table of its own, such as a pattern.

    A table that merely lies beside it undoes no correction by a list, but it can hold a video out. A folder's table
    goes on overriding a video's sidecar files, although this source does not read it.
    """
    for name in _VALUES:
        if name == "split" and splits.holds_out_more(new_entry.split, old_entry.split):
            continue
        old_origin, new_origin = old_entry.origins.get(name), new_entry.origins.get(name)
        is_corrected = new_origin in origins.METADATA_TABLES and old_origin is None and getattr(old_entry, name)
        is_overridden = old_origin in origins.TABLES and new_origin and origins.overrides(old_entry, new_entry, name)
        if is_corrected or (old_origin and is_overridden and _lies_above(old_origin, new_entry.uri)):
            new_entry = origins.copy_value(old_entry, new_entry, name)
    return new_entry


def _lies_above(file_name: str, uri: str) -> bool:
    folder = uri
    while (folder := folder.rpartition("/")[0]) and not folder.endswith("/"):
        if stamps.size(stamps.read(f"{folder}/{file_name}")):
            return True
    return False
