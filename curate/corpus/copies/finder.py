"""Decides which clips are copies: those of which better clips show more than half."""

import itertools

import numpy as np
from jaxtyping import Float64, Int64

from . import proposals
from .proposals import Pairs
from .stored import StoredClips

Indices = Int64[np.ndarray, " _"]

_MAX_ROUNDS = 8


class Finder:
    """Collects the copies and the shared footage among clips. Clips of one `source` are not compared."""

    def __init__(self, stored: StoredClips, ranked: Indices, source: np.ndarray, fps: np.ndarray) -> None:
        """`ranked` has the clips that take part, the best first."""
        self._stored = stored
        self._ranked = ranked
        self._source = source
        self._fps = fps
        self._rank = np.zeros(len(source), np.int32)
        self._rank[ranked] = np.arange(len(ranked))
        self._stretches = np.zeros((0, 2))
        """For each of `overlaps`, the stretch of the worse clip; see `StoredClips.compare`."""
        self.overlaps = np.zeros((0, 2), np.int64)
        """The pairs of clips that share footage, the worse one first."""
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
        is_shared, stretches = self._stored.compare(pairs, may_be_cropped=may_be_cropped)
        self.overlaps = np.concatenate([self.overlaps, pairs[is_shared]])
        self._stretches = np.concatenate([self._stretches, stretches[is_shared]])
        self._decide()

    def _propose(self, clips: Indices) -> Pairs:
        def sketch_of(index: int) -> np.ndarray:
            return self._stored.sketch_of(int(clips[index]))

        return clips[proposals.by_sketches(sketch_of, self._fps[clips], self._source[clips])]

    def _decide(self) -> None:
        self.original[:] = -1
        worse, better = self.overlaps.T
        order = np.lexsort((self._rank[better], self._rank[worse]))
        for clip, indices in itertools.groupby(order, key=lambda index: worse[index]):
            staying = [index for index in indices if self.original[better[index]] < 0]
            stretches = self._stretches[staying]
            if _covered_share(stretches) > 0.5:
                self.original[clip] = better[staying[np.diff(stretches).argmax()]]


def _covered_share(stretches: Float64[np.ndarray, "P 2"]) -> float:
    """The length of the union of stretches."""
    covered = reached = 0.0
    for start, end in sorted(stretches.tolist()):
        covered += max(end - max(start, reached), 0)
        reached = max(reached, end)
    return covered
