"""Recognizes videos, and scenes of datasets, that were moved to another folder, if the dataset has no hash of them.

That holds for scenes without files of their own, and for what earlier releases labeled. Clip IDs confirm a match.
"""

import itertools
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from ...annotate.datasets.dataset import Dataset
from ...annotate.datasets.readers.capture import open_for_cutting
from ...annotate.ingest import cut as cutting
from ...annotate.ingest.cut import Cut
from ...shared import files, video
from ...shared.errors import InputError
from ...shared.source_map import SourceMap
from ..sources import datasets
from ..sources.lists import Entry
from .stored import DatasetContents, StoredVideo

_NUM_COMPARED = 3
"""This many videos are compared with their clips before the whole folder counts as moved."""
_MAX_SAME_NAME = 10_000
"""At most this many videos with matching names are examined."""


@dataclass(frozen=True, kw_only=True)
class FolderMove:
    """A suspected move of source videos from the folder `before` to the folder `now`, inferred from file names."""

    before: str
    now: str
    is_proven: bool
    """Whether the stored clips were shown to come from these videos. Names alone prove nothing."""

    def uri_before(self, uri: str) -> str:
        """The URI of a video before it was moved; the same URI if it was not."""
        return f"{self.before}{uri.removeprefix(self.now)}" if uri.startswith(f"{self.now}/") else uri


def detect_folder_move(
    new_uris: list[str], missing_videos: Iterable[StoredVideo], stored: DatasetContents
) -> FolderMove | None:
    """Detects whether the user has moved source videos to another folder, by finding their names among new files.

    Returns the most likely old and new folder, or None if there is no sign of a move. The result's `is_proven` says
    whether a few of the dataset's clips were verified to come from the new files.
    """
    by_name = _index_by_name(new_uris)
    depth = next(iter(by_name)).count("/")
    named_videos = ((missing, _path_tail(missing.entry.uri, depth)) for missing in missing_videos)
    pairs = ((missing, by_name[name]) for missing, name in named_videos if name in by_name)
    same_name = list(itertools.islice(pairs, _MAX_SAME_NAME))
    if not same_name:
        return None

    folder_pairs = Counter(strip_common_suffix(missing.entry.uri, uri) for missing, uri in same_name)
    (before, now), _ = folder_pairs.most_common(1)[0]
    moved = [
        (missing, uri) for missing, uri in same_name if strip_common_suffix(missing.entry.uri, uri) == (before, now)
    ]

    # A video that is still in the old folder has not been moved.
    if files.exists(moved[0][0].entry.uri):
        return None

    clips = ((stored.find_clip(missing), missing.entry, uri) for missing, uri in moved)
    compared = itertools.islice(((clip, entry, uri) for clip, entry, uri in clips if clip is not None), _NUM_COMPARED)
    matches = [is_clip_from(clip, entry, uri, stored.recipes) for clip, entry, uri in compared]
    return FolderMove(before=before, now=now, is_proven=bool(matches) and all(matches))


def is_clip_from(clip: dict[str, Any], entry: Entry, uri: str, recipes: list[dict[str, Any]]) -> bool:
    """Checks whether a stored clip was cut from the video or scene at `uri`, with one of these recipes."""
    names = {entry.known_as or entry.uri, clip["source"]}
    return any(
        _reproduces_clip_id(clip, replace(entry, known_as=name), uri, recipe) for recipe in recipes for name in names
    )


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
            source_video = video.probe(uri, known_as=known_as)
        mapping = SourceMap.from_json(clip["source_map"]) if "source_map" in clip else None
        return clip["id"].startswith(cutting.clip_id(source_video, clip["frames"], clip["fps"], cut, mapping))
    except InputError:
        return False


def _index_by_name(uris: list[str]) -> dict[str, str]:
    """Maps file names to URIs. If names repeat, they include up to two parent folders to tell them apart."""
    return max(({_path_tail(uri, depth): uri for uri in uris} for depth in range(3)), key=len)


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
