"""Decides which clips are copies: those of which better clips show more than half."""

import itertools
from collections.abc import Callable

import numpy as np
from jaxtyping import Float64, Int64

from . import proposals
from .proposals import Pairs
from .stored import COMPARISON, StoredClips

Indices = Int64[np.ndarray, " _"]

_MAX_ROUNDS = 8
_ENLARGED_DETAIL = 0.98
"""A copy was enlarged if its source is larger, but it has less than this share of the detail. Filmed copies of twice the size
have 0.89 to 0.95, and about 0.5 if they were shrunk to a third first."""


class Finder:
    """Collects the copies and the shared footage among clips. Clips of one `source` are not compared."""

    def __init__(
        self, stored: StoredClips, order_by: Callable[[np.ndarray], Indices], source: np.ndarray, fps: np.ndarray
    ) -> None:
        """`order_by` takes the pixels of each clip's source, and returns the clips that take part, the best first."""
        self._stored = stored
        self._order_by = order_by
        self._source = source
        self._fps = fps
        self._rank = np.zeros(len(source), np.int32)
        self._set_ranks(stored.source_pixels)
        self._comparisons = np.zeros(0, COMPARISON)
        """One for each of `overlaps`."""
        self.overlaps = np.zeros((0, 2), np.int64)
        """The pairs of clips that share footage."""
        self.original = np.full(len(source), -1, np.int32)
        """For each copy the clip that shows most of it, which is never a copy itself; -1 for other clips."""

    def remaining(self, is_chosen: np.ndarray) -> Indices:
        """Those of the chosen clips that are not known to be copies, the best first."""
        return self._ranked[(is_chosen & (self.original < 0))[self._ranked]]

    def search_sketches(self) -> None:
        """Examines the clips whose sketches overlap.

        A clip is paired with a few others only. So of many copies of one video several may remain, which meet in the next round.
        """
        clips = self.remaining(self._stored.has_sketch)
        for _ in range(_MAX_ROUNDS):
            if len(np.unique(self._source[clips])) < 2:
                return
            self.examine(self._propose(clips))
            if (self.original[clips] < 0).all():
                return
            clips = self.remaining(self._stored.has_sketch)
            clips = clips[np.isin(clips, self.overlaps)]

    def examine(self, pairs: Pairs, *, may_be_cropped: bool = False) -> None:
        """Compares the frames of these pairs, and decides anew which clips are copies."""
        pairs = pairs[self._source[pairs[:, 0]] != self._source[pairs[:, 1]]]
        ranks = np.unique(np.sort(self._rank[pairs]), axis=0)  # pairs with a common clip follow each other
        pairs = self._ranked[ranks[:, ::-1]]
        found = self._stored.compare(pairs, may_be_cropped=may_be_cropped)
        self.overlaps = np.concatenate([self.overlaps, pairs[found["is_shared"]]])
        self._comparisons = np.concatenate([self._comparisons, found[found["is_shared"]]])
        self._demote_enlarged()
        self._decide()

    def _set_ranks(self, source_pixels: np.ndarray) -> None:
        self._ranked = self._order_by(source_pixels)
        self._rank[self._ranked] = np.arange(len(self._ranked))

    def _demote_enlarged(self) -> None:
        """Ranks each enlarged copy as if its source were just smaller than that of its original."""
        pixels = self._stored.source_pixels[self.overlaps]
        details = self._comparisons["details"]
        is_enlarged = (pixels > pixels[:, ::-1]) & (details < _ENLARGED_DETAIL * details[:, ::-1])
        if is_enlarged.any():
            counted = self._stored.source_pixels.copy()
            np.minimum.at(counted, self.overlaps[is_enlarged], pixels[:, ::-1][is_enlarged] - 1)
            self._set_ranks(counted)

    def _propose(self, clips: Indices) -> Pairs:
        def sketch_of(index: int) -> np.ndarray:
            return self._stored.sketch_of(int(clips[index]))

        return clips[proposals.by_sketches(sketch_of, self._fps[clips], self._source[clips])]

    def _decide(self) -> None:
        self.original[:] = -1
        is_worse = self._rank[self.overlaps] > self._rank[self.overlaps[:, ::-1]]
        worse = self.overlaps[is_worse]
        better = self.overlaps[~is_worse]
        of_worse = self._comparisons["stretches"][is_worse]
        order = np.lexsort((self._rank[better], self._rank[worse]))
        for clip, indices in itertools.groupby(order, key=lambda index: worse[index]):
            staying = [index for index in indices if self.original[better[index]] < 0]
            stretches = of_worse[staying]
            if _covered_share(stretches) > 0.5:
                self.original[clip] = better[staying[np.diff(stretches).argmax()]]


def _covered_share(stretches: Float64[np.ndarray, "P 2"]) -> float:
    """The length of the union of stretches."""
    covered = reached = 0.0
    for start, end in sorted(stretches.tolist()):
        covered += max(end - max(start, reached), 0)
        reached = max(reached, end)
    return covered
