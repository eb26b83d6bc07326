"""Pairs the videos that a dataset has lost with the new files of its source, so that moved videos keep their clips.

A file's stamp or hash shows a move. Scenes without files of their own have neither, and nor do the videos that early
releases labeled. For those, clip IDs confirm a match.
"""

import functools
import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

from ...annotate.datasets.dataset import Dataset
from ...annotate.datasets.readers.capture import open_for_cutting
from ...annotate.ingest import cut as cutting
from ...annotate.ingest.cut import Cut
from ...shared import files
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.source_map import SourceMap
from ...shared.video import probe
from ..sources import datasets
from ..sources.lists import Entry
from .hashes import VideoHashCache
from .stored import DatasetContents, StoredVideo

_NUM_COMPARED = 3
"""This many videos are compared with their clips before the whole folder counts as moved."""
_MAX_PAIRS = 100
"""Videos without hash and size are compared with every new file only up to this many pairs. Each reads a file."""

Pairs = dict[StoredVideo, Entry]
"""The new file of each moved video."""


def pair_moved_videos(
    new_files: list[Entry], lost_videos: list[StoredVideo], stored: DatasetContents, hashes: VideoHashCache
) -> Pairs:
    """Finds out which of the lost videos were only moved or renamed. No video and no file is paired twice."""
    methods = (
        _pair_by_stamp,
        functools.partial(_pair_by_hash, stored=stored, hashes=hashes),
        functools.partial(_pair_by_clips, stored=stored),
        functools.partial(_pair_by_name, stored=stored),
    )
    moved: Pairs = {}
    for pair in methods:
        matched_keys = {entry.key for entry in moved.values()}
        files_left = [entry for entry in new_files if entry.key not in matched_keys and stamps.size(entry.stamp)]
        moved |= pair(files_left, [video for video in lost_videos if video not in moved])
    return moved


def size_and_range(entry: Entry) -> tuple[int | None, str]:
    """The size and time range of an entry. Only entries that agree in both can be the same video."""
    return stamps.size(entry.stamp), entry.tag


def _pair_by_stamp(new_files: list[Entry], lost_videos: list[StoredVideo]) -> Pairs:
    """Matches moved videos to their new files by name, size and change time, without reading them.

    All three survive the renaming of a parent folder. Remote files, and times in whole seconds, are not matched.
    """

    def identify(entry: Entry) -> tuple[str, str, str]:
        return entry.uri.rpartition("/")[2], entry.stamp, entry.tag

    by_stamp = {identify(video.entry): video for video in lost_videos}
    exact = (entry for entry in new_files if "://" not in entry.uri and not entry.stamp.endswith("0" * 9))
    return {by_stamp.pop(identify(entry)): entry for entry in exact if identify(entry) in by_stamp}


def _pair_by_hash(
    new_files: list[Entry], lost_videos: list[StoredVideo], stored: DatasetContents, hashes: VideoHashCache
) -> Pairs:
    identical = find_identical(new_files, lost_videos, stored.sha256, hashes)
    return {videos.pop(0): entry for entry, videos in identical if videos}


def find_identical(
    new_files: list[Entry],
    videos: Iterable[StoredVideo],
    read_hash: Callable[[StoredVideo], str | None],
    hashes: VideoHashCache,
) -> list[tuple[Entry, list[StoredVideo]]]:
    """Returns each file with the videos that have its SHA-256 and time range. Only files of their sizes are read."""
    by_hash: dict[tuple[str | None, str], list[StoredVideo]] = defaultdict(list)
    sizes = {size_and_range(entry) for entry in new_files if stamps.size(entry.stamp)}
    for video in videos if sizes else ():
        if size_and_range(video.entry) in sizes and (sha256 := read_hash(video)):
            by_hash[sha256, video.entry.tag].append(video)

    sizes = {size_and_range(video.entry) for same in by_hash.values() for video in same}
    candidates = [entry for entry in new_files if size_and_range(entry) in sizes]
    return [(entry, by_hash[sha256, entry.tag]) for entry, sha256 in zip(candidates, hashes.read_all(candidates))]


def _pair_by_clips(new_files: list[Entry], lost_videos: list[StoredVideo], stored: DatasetContents) -> Pairs:
    """Finds the new files of moved videos that an earlier release labeled without saving their SHA-256.

    A clip's ID is a hash that depends on its source video. So a file matches if recomputing the ID of one of the
    video's clips from that file gives the same ID.
    """
    by_size: dict[tuple[int | None, str], list[Entry]] = defaultdict(list)
    for entry in new_files:
        by_size[size_and_range(entry)].append(entry)
    can_try_all_pairs = len(new_files) * sum(not video.entry.stamp for video in lost_videos) <= _MAX_PAIRS

    moved: Pairs = {}
    matched_keys: set[str] = set()
    for video in lost_videos:
        old_entry = video.entry
        candidates = new_files if can_try_all_pairs and not old_entry.stamp else by_size[size_and_range(old_entry)]
        if not candidates or not old_entry.is_change_tracked or stored.sha256(video):
            continue
        for entry in candidates:
            is_eligible = entry.tag == old_entry.tag and entry.key not in matched_keys
            if is_eligible and gives_same_ids(stored, video, entry.uri):
                moved[video] = entry
                matched_keys.add(entry.key)
                break
    return moved


def _pair_by_name(new_files: list[Entry], lost_videos: list[StoredVideo], stored: DatasetContents) -> Pairs:
    """Finds the new files of moved videos by file name and size alone, as a last resort.

    It applies only to videos whose shard has lost its tar or index file, so that their SHA-256 cannot be looked up.
    A weak match is enough, because they must be labeled again anyway.
    """

    def identify(entry: Entry) -> tuple[str, tuple[int | None, str]]:
        return entry.uri.rpartition("/")[2], size_and_range(entry)

    without_hash = (video for video in lost_videos if stored.find_incomplete(video.batch) and not stored.rows(video))
    by_name = {identify(video.entry): video for video in without_hash}
    return {by_name.pop(identify(entry)): entry for entry in new_files if identify(entry) in by_name}


def pair_by_folder(new_files: list[Entry], lost_videos: list[StoredVideo], stored: DatasetContents) -> Pairs:
    """Finds the videos without a stamp by their paths below a folder that was moved.

    Names alone prove nothing, so a few of the stored clips must be shown to come from the new files.
    """
    lost_videos = [video for video in lost_videos if not video.entry.stamp]
    if not lost_videos or not new_files:
        return {}

    # If file names repeat, up to two parent folders tell them apart.
    indexes = [{_path_tail(entry.uri, depth): entry.uri for entry in new_files} for depth in range(3)]
    depth, by_name = max(enumerate(indexes), key=lambda pair: len(pair[1]))
    namesakes = ((video.entry.uri, by_name.get(_path_tail(video.entry.uri, depth))) for video in lost_videos)
    folders = Counter(strip_common_suffix(old_uri, new_uri) for old_uri, new_uri in namesakes if new_uri)
    if not folders:
        return {}

    before, now = max(folders, key=folders.__getitem__)
    by_old_key = {before + entry.key.removeprefix(now): entry for entry in new_files if entry.uri.startswith(f"{now}/")}
    moved = {video: by_old_key[video.entry.key] for video in lost_videos if video.entry.key in by_old_key}
    compared = list(itertools.islice(filter(stored.find_clip, moved), _NUM_COMPARED))
    if not compared or files.exists(compared[0].entry.uri):  # a video that is still there has not been moved
        return {}
    return moved if all(gives_same_ids(stored, video, moved[video].uri) for video in compared) else {}


def gives_same_ids(stored: DatasetContents, video: StoredVideo, uri: str) -> bool:
    """Checks whether a video has a clip, and that clip was cut from the video or scene at `uri`."""
    clip = stored.find_clip(video)
    if clip is None:
        return False
    names = {video.entry.known_as or video.entry.uri, clip["source"]}
    entries = (replace(video.entry, known_as=name) for name in names)
    return any(_reproduces_clip_id(clip, entry, uri, recipe) for entry in entries for recipe in stored.recipes)


def _reproduces_clip_id(clip: dict[str, Any], entry: Entry, uri: str, recipe: dict[str, Any]) -> bool:
    """Checks whether a stored clip came from the video at `uri`, by computing the clip's ID again.

    The ID is a hash of the source video, the clip's frames and the recipe's cutting options.
    """
    cut = Cut.model_validate(recipe["cut"])
    known_as = entry.known_as
    dataset = datasets.with_options(entry.dataset, recipe.get("source"))
    try:
        if isinstance(dataset, Dataset):
            from ...annotate.datasets.importing import clips as importing  # it imports torch

            source_video = importing.as_video(open_for_cutting(dataset, uri, cut).facts, cut.fps, known_as)
        else:
            source_video = probe(uri, known_as=known_as)
        mapping = SourceMap.from_json(clip["source_map"]) if "source_map" in clip else None
        return clip["id"].startswith(cutting.clip_id(source_video, clip["frames"], clip["fps"], cut, mapping))
    except InputError:
        return False


def _path_tail(uri: str, folders: int) -> str:
    """Returns the file name of a URI together with this number of parent folders."""
    return "/".join(uri.split("/")[-1 - folders :])


def strip_common_suffix(old_uri: str, new_uri: str) -> tuple[str, str]:
    """Removes the trailing components that two paths share: `/a/x/1.mp4` and `/b/x/1.mp4` give `/a` and `/b`."""
    old_parts = old_uri.split("/")
    new_parts = new_uri.split("/")
    while old_parts and new_parts and old_parts[-1] == new_parts[-1]:
        old_parts.pop()
        new_parts.pop()
    return "/".join(old_parts), "/".join(new_parts)
