"""Recognizes videos, and scenes of datasets, that were moved to another folder, if the dataset has no hash of them.

That holds for datasets, and for videos that earlier releases labeled. The IDs of their clips confirm a match.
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
class Move:
    """Videos that are gone from one folder, and others of the same names in another."""

    before: str
    now: str
    is_proven: bool
    """Whether the stored clips were shown to come from these videos. Names alone prove nothing."""

    def uri_before(self, uri: str) -> str:
        """The URI of a video before it was moved; the same URI if it was not."""
        return f"{self.before}{uri.removeprefix(self.now)}" if uri.startswith(f"{self.now}/") else uri


def find(unknown: list[str], known: Iterable[StoredVideo], stored: DatasetContents) -> Move | None:
    """Looks for earlier videos with the names of unknown ones."""
    by_name = _by_name(unknown)
    depth = next(iter(by_name)).count("/")
    pairs = ((each, by_name[name]) for each in known if (name := _end(each.entry.uri, depth)) in by_name)
    same_name = list(itertools.islice(pairs, _MAX_SAME_NAME))
    if not same_name:
        return None
    (before, now), _ = Counter(folders(each.entry.uri, uri) for each, uri in same_name).most_common(1)[0]
    moved = [(each, uri) for each, uri in same_name if folders(each.entry.uri, uri) == (before, now)]
    if files.exists(moved[0][0].entry.uri):
        return None
    clips = ((stored.find_clip(each), each.entry, uri) for each, uri in moved)
    compared = itertools.islice(((clip, entry, uri) for clip, entry, uri in clips if clip is not None), _NUM_COMPARED)
    matches = [is_from(clip, entry, uri, stored.recipes) for clip, entry, uri in compared]
    return Move(before=before, now=now, is_proven=bool(matches) and all(matches))


def is_from(clip: dict[str, Any], entry: Entry, uri: str, recipes: list[dict[str, Any]]) -> bool:
    """Whether the video or scene at this URI would give the clip under one of the recipes."""
    names = {entry.known_as or entry.uri, clip["source"]}
    return any(_has_id(clip, replace(entry, known_as=name), uri, recipe) for recipe in recipes for name in names)


def _has_id(clip: dict[str, Any], entry: Entry, uri: str, recipe: dict[str, Any]) -> bool:
    """Whether cutting the video at `uri` by this recipe gives the clip's ID, which hashes what is cut, and how."""
    cut = Cut.model_validate(recipe["cut"])
    known_as = entry.known_as
    dataset = datasets.with_options(entry.dataset, recipe.get("source"))
    try:
        if isinstance(dataset, Dataset):
            from ...annotate.datasets.importing import clips as importing  # it imports torch

            whole = importing.as_video(open_for_cutting(dataset, uri, cut).facts, cut.fps, known_as)
        else:
            whole = video.probe(uri, known_as=known_as)
        mapping = SourceMap.from_json(clip["source_map"]) if "source_map" in clip else None
        return clip["id"].startswith(cutting.clip_id(whole, clip["frames"], clip["fps"], cut, mapping))
    except InputError:
        return False


def _by_name(uris: list[str]) -> dict[str, str]:
    """URIs by name; if names repeat, with as many of their folders as tell most of them apart."""
    return max(({_end(uri, depth): uri for uri in uris} for depth in range(3)), key=len)


def _end(uri: str, folders: int) -> str:
    """The end of a URI: its name, and this number of folders before it."""
    return "/".join(uri.split("/")[-1 - folders :])


def folders(before: str, now: str) -> tuple[str, str]:
    """Both URIs without their common ending."""
    parts = before.split("/")
    other = now.split("/")
    while parts and other and parts[-1] == other[-1]:
        parts.pop()
        other.pop()
    return "/".join(parts), "/".join(other)
