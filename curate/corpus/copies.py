"""Finds the true copies among clips that look alike. Only the frames of such clips are read."""

import logging
from collections.abc import Callable
from functools import lru_cache, partial
from typing import Any

import numpy as np
from jaxtyping import Int64

from ...shared import shards
from ...shared.errors import InputError
from .same_footage import SIGNATURE_SIZE, Footage, is_same
from .sorted_rows import Hashes, hash_texts

log = logging.getLogger(__name__)

NUM_CANDIDATES = 3
"""The number of better clips, nearest by signature, that a clip is compared with. One camera may have thousands of takes."""
CACHED_CLIPS = 64
"""The number of clips whose downscaled frames stay in memory, about 1 MB each."""


Indices = Int64[np.ndarray, " N"]


def find_originals(
    out_uri: str,
    clip: Hashes,
    source: Hashes,
    group: Indices,
    *,
    may_be_cropped: bool = False,
    needs_frames: bool = False,
) -> Indices:
    """For each clip the index of the earlier one that it is a copy of, or -1. The clips are ordered best first.

    Clips are compared if they are in one `group` and differ in `source`. An original is never a copy itself. A clip whose frames
    cannot be read is no copy; for one that was stored without frames, its group decides, unless `needs_frames`.
    """
    original = np.full(len(clip), -1)
    groups = _mixed_groups(group, source)
    if not groups:
        return original
    reader = _Reader(out_uri, clip[np.concatenate(groups)])
    for members in groups:
        members = members[[reader.has_frames(each) or not needs_frames for each in clip[members].tolist()]]
        found = _find_in_group(reader, clip[members].tolist(), source[members], may_be_cropped)
        original[members] = np.where(found >= 0, members[found], -1)
    if reader.errors and not needs_frames:  # the search with `needs_frames` comes second, and would repeat this
        first = next(iter(reader.errors.values()))
        log.warning("%d clips look like others, but stay because they cannot be read: %s", len(reader.errors), first)
    return original


def _mixed_groups(group: Indices, source: Hashes) -> list[np.ndarray]:
    """The members of each group that has several sources, in their order."""
    some_source = np.zeros(int(group.max(initial=0)) + 1, source.dtype)
    some_source[group] = source
    rows = np.flatnonzero(np.isin(group, group[source != some_source[group]]))
    rows = rows[np.argsort(group[rows], kind="stable")]
    return np.split(rows, np.flatnonzero(np.diff(group[rows])) + 1) if len(rows) else []


class _Reader:
    """Reads the footage of some clips by the hashes of their IDs."""

    def __init__(self, out_uri: str, wanted: Hashes) -> None:
        self._folder = shards.folder_of(out_uri)
        self._rows = dict[int, dict[str, Any]]()
        self.errors: dict[int, InputError] = {}
        self.read: Callable[[int], Footage | None] = lru_cache(CACHED_CLIPS)(self._read)
        wanted = np.sort(wanted)
        for table in shards.iter_index(out_uri, ["clip_id", "shard", "parts"]):
            hashes = hash_texts(table["clip_id"])
            rows = np.flatnonzero(wanted.searchsorted(hashes, "right") > wanted.searchsorted(hashes))
            for clip, row in zip(hashes[rows].tolist(), table.take(rows).to_pylist()):
                parts = [part for part in row["parts"] or () if part["name"].partition(".")[0] in ("json", "rgb")]
                if len(parts) > 1:
                    self._rows[clip] = row | {"parts": parts}

    def has_frames(self, clip: int) -> bool:
        return clip in self._rows

    def _read(self, clip: int) -> Footage | None:
        """A clip's footage. None if it was stored without frames, or if they cannot be read; `errors` then says why."""
        if clip not in self._rows:
            return None
        try:
            stored = shards.read_clip(self._folder, self._rows[clip], ["rgb"])
        except InputError as error:
            self.errors[clip] = error
            return None
        return Footage.of(stored.rgb, stored.fps)


def _find_in_group(reader: _Reader, clips: list[int], source: Hashes, may_be_cropped: bool) -> Indices:
    same = partial(is_same, may_be_cropped=may_be_cropped)
    original = np.full(len(clips), -1)
    stays = np.zeros(len(clips), bool)
    signatures = np.zeros((len(clips), SIGNATURE_SIZE), np.float32)
    for index, clip in enumerate(clips):
        footage = reader.read(clip)
        if clip in reader.errors:
            continue
        better = np.flatnonzero(stays[:index] & (source[:index] != source[index]))
        if footage is not None:
            signatures[index] = footage.signature
            similarity = signatures[:index] @ signatures[index]
            better = better[np.argsort(-similarity[better], kind="stable")]
        for candidate in better[:NUM_CANDIDATES]:
            other = reader.read(clips[candidate])
            if clips[candidate] not in reader.errors and (footage is None or other is None or same(footage, other)):
                original[index] = candidate
                break
        stays[index] = original[index] < 0
    return original
