"""Refuses a video whose split or frame rate would have to be guessed, before it is labeled."""

import functools
import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ...annotate.ingest.options import Cut
from ...shared import files
from ...shared.errors import InputError
from ...shared.files.npz import open_npz
from ...shared.files.read_errors import left_to_worker
from ...shared.video import FOLDER_FPS, frame_folder, is_frame_folder, npz_frames
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from . import splits
from .entry import Entry
from .imports.options import NpzFolder
from .left_out import LeftOut
from .listing import SourceOptions, folder_of, place


class Stored(NamedTuple):
    """What was stated for a video that the dataset folder already has."""

    split: str
    fps: float | None


FindStored = Callable[[Entry], Stored | None]

_EXAMINED_AT_ONCE = 64


def refuse_unstated_splits(
    entries: Iterator[Entry],
    source: str,
    video_folder: str | None,
    left_out: LeftOut,
    find_stored: FindStored,
    has_held_out: Callable[[], bool],
) -> Iterator[Entry]:
    """Yields the entries, and raises InputError at one without a split that a name suggests to hold out.

    The folders of a video count only while it is new, because they were the same when it was labeled. The name and the
    columns of a list may be new to a labeled video too. `has_held_out` tells whether the dataset holds out any video.
    """
    folder = folder_of(video_folder or source)
    list_name = place(source).rpartition("/")[2] if left_out.list_uri == source else ""
    is_list_suggestive = splits.is_suggestive_file(list_name)
    source_parent = splits.find_suggestive_parent(folder_of(source)) or splits.find_suggestive_parent(folder)
    has_video_without_split = False

    def advise() -> str:
        for_training = (
            "To train on new videos, list only them, with `train` in a column `split`. The option would also move "
            "videos that the dataset holds out."
            if has_held_out()
            else "If they are for training, add `--split train`."
        )
        return f"To hold out all videos of the source, add `--split test` or `--split validation`. {for_training}"

    for entry in entries:
        if not entry.split:
            has_video_without_split = True
            if is_list_suggestive and not ((stored := find_stored(entry)) and stored.split):
                raise InputError(f"{source}: is named like a list of held-out videos, but states no split. {advise()}")
            problem = _describe_suggestive_folder(entry.uri, folder, source_parent, advise)
            if problem and find_stored(entry) is None:
                raise InputError(problem)
        yield entry

    if has_video_without_split and left_out.split_columns:
        raise InputError(
            f"{left_out.list_uri}: the column {left_out.split_columns[0]} holds names of splits, but only a column "
            "`split` states them. Rename it to `split`, or delete it if it means something else."
        )


def _describe_suggestive_folder(uri: str, folder: str, source_parent: str, advise: Callable[[], str]) -> str:
    """Returns the refusal of a video without a split if one of its folders looks like a held-out one, or else ""."""
    if name := splits.find_suggestive_subfolder(folder, uri):
        return (
            f"{files.printable(uri)}: lies in {name}, which looks like a split but states none. To hold out its "
            "videos, put them into a subfolder `val` or `test`, or annotate them on their own with `--split`. "
            "Otherwise, rename it."
        )

    is_outside = not uri.startswith(f"{folder}/") and uri != folder
    if name := source_parent or (is_outside and splits.find_suggestive_parent(uri.rpartition("/")[0])):
        remedy = "Give each video its split in a column `split`."
        if source_parent:
            remedy = f"{advise()} If the source has several splits, first annotate this video alone, with `--split`."
        where = f"is listed in the folder {name}" if is_outside and source_parent else f"lies in the folder {name}"
        return f"{files.printable(uri)}: {where}, which looks like a split but states none. {remedy}"
    return ""


def refuse_unstated_rates(
    entries: Iterator[Entry], options: SourceOptions, cut: Cut, find_stored: FindStored
) -> Iterator[Entry]:
    """Yields the entries, and raises InputError at a folder of frames or an npz file without a stated frame rate."""

    def may_lack_rate(entry: Entry) -> bool:
        return _needs_rate(entry, options, cut) and not ((stored := find_stored(entry)) and stored.fps)

    for first in entries:
        if not may_lack_rate(first):  # video files are not read ahead
            yield first
            continue

        group = [first, *itertools.islice(entries, _EXAMINED_AT_ONCE - 1)]
        _refuse_lacking_rates([entry.uri for entry in group if may_lack_rate(entry)], options, cut)
        yield from group


def find_rate(entry: Entry, options: SourceOptions, cut: Cut) -> float:
    """Returns the frame rate that the user gave for a folder of frames or an npz file, or raises InputError.

    The rate does not matter for a video that has its own, or is too short for a clip at any rate.
    """
    if _needs_rate(entry, options, cut):
        _refuse_lacking_rates([entry.uri], options, cut)
    return _given_rate(entry, options, cut) or FOLDER_FPS


def _refuse_lacking_rates(uris: list[str], options: SourceOptions, cut: Cut) -> None:
    if uri := next(itertools.compress(uris, files.for_each(functools.partial(lacks_rate, cut=cut), uris)), None):
        is_npz_source = isinstance(options, NpzFolder)
        remedy = "`--set source.fps=RATE`" if is_npz_source else "`--set cut.folder_fps=RATE`, or a list's column `fps`"
        raise InputError(
            f"{files.printable(uri)}: these frames state no frame rate, but the speeds in their labels depend on it. "
            f"Give it with {remedy}."
        )


def _given_rate(entry: Entry, options: SourceOptions, cut: Cut) -> float | None:
    return options.fps if isinstance(options, NpzFolder) else entry.fps or cut.folder_fps


def _needs_rate(entry: Entry, options: SourceOptions, cut: Cut) -> bool:
    is_video_file = entry.uri.lower().endswith(VIDEO_SUFFIXES)
    return entry.dataset == "video" and not is_video_file and not _given_rate(entry, options, cut)


def lacks_rate(uri: str, cut: Cut) -> bool:
    """Tells whether a video is an npz file without a frame rate, or a folder with enough frames for a clip."""
    with left_to_worker():
        if npz_frames.is_npz(uri):
            with open_npz(uri) as arrays:
                return bool(npz_frames.find_frames(arrays)) and npz_frames.read_fps(arrays) is None
        is_folder = not files.is_web(uri) and is_frame_folder(uri)
        return is_folder and len(frame_folder.list_frames(uri)) >= min(cut.min_frames, cut.frames)
    return False
