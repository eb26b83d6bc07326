"""Decides which clips are duplicates.

A clip is a duplicate if better clips show more than half of it. A clip is *barred* if it shows any footage that is
forbidden for it, such as test footage in a training clip. `curate.corpus.withheld` has those rules.
"""

import itertools
from collections.abc import Callable

import numpy as np
from jaxtyping import Bool, Float64, Int64, UInt8

from . import proposals
from .proposals import Pairs
from .stored import COMPARISON, StoredClips

Indices = Int64[np.ndarray, " _"]

_MAX_ROUNDS = 8
_ENLARGED_DETAIL = 0.98
"""A duplicate was enlarged if its source is larger, but it has less than this share of the detail. Real duplicates of
twice the size have 0.89 to 0.95, and about 0.5 if they were shrunk to a third first."""
_ENLARGED_EDGE_LOSS = 0.2
"""Enlarging and encoding leave strong edges as they are, and sharpening does not. So if the larger source loses more
than this share as much in edges as in detail, the smaller one was sharpened."""
_BLURRED_DETAIL = 0.55
"""Sharpening does not explain a smaller share of the detail than this."""


class DuplicateFinder:
    """Finds clips that show the same footage, and decides which of them to drop as duplicates."""

    def __init__(
        self,
        stored: StoredClips,
        order_by: Callable[[np.ndarray], Indices],
        source: np.ndarray,
        fps: np.ndarray,
        withheld: UInt8[np.ndarray, " N"],
        barred_by: UInt8[np.ndarray, " N"],
    ) -> None:
        """Prepares the search for duplicates. Each array has one entry per clip.

        Args:
            stored: Reads and compares the clips' frames.
            order_by: Takes the pixel count of each clip's video, and returns the clips to search, the best first.
            source: Usually identifies each clip's video. Clips with the same value are not compared.
            fps: The frame rates.
            withheld: A bit mask of why a clip must stay out of training, such as being in the test split.
            barred_by: A mask of the same bits. A clip is rejected if it shares footage with one that has such a bit.
        """
        self._withheld = withheld
        self._barred_by = barred_by
        self._stored = stored
        self._order_by = order_by
        self._source = source
        self._fps = fps
        self._rank = np.zeros(len(source), np.int32)
        self._set_ranks(stored.source_pixels)
        self._comparisons = np.zeros(0, COMPARISON)
        """The result of comparing each pair in `overlaps`."""
        self.overlaps = np.zeros((0, 2), np.int64)
        """The pairs of clips that share footage."""
        self.original = np.full(len(source), -1, np.int32)
        """For each duplicate the clip that shows most of it, which is never a duplicate itself, or the clip that bars
        it; otherwise -1."""
        self.barred = np.zeros(len(source), np.uint8)
        """For each clip, the bits for which its `original` bars it."""

    def list_remaining(self, is_chosen: np.ndarray) -> Indices:
        """Returns the indices of the clips in the mask `is_chosen` that are not known duplicates, the best first.

        Duplicates that the user dropped or held out stay, if a match with them could still get other clips rejected.
        """
        may_bar = self._withheld & np.bitwise_or.reduce(self._barred_by) > 0
        return self._ranked[(is_chosen & ((self.original < 0) | may_bar))[self._ranked]]

    def search_sketches(self) -> None:
        """Finds duplicate clips in two steps: tiny thumbnails (sketches) suggest pairs, whose frames are then compared.

        Each round pairs a clip with only a few others. So it repeats while new duplicates turn up, for at most
        `_MAX_ROUNDS` rounds.
        """
        clips = self.list_remaining(self._stored.has_sketch)
        for _ in range(_MAX_ROUNDS):
            if len(np.unique(self._source[clips])) < 2:
                return
            self.examine(self._propose(clips))
            remaining = self.list_remaining(self._stored.has_sketch)
            if np.isin(clips, remaining).all():
                return
            clips = remaining[np.isin(remaining, self.overlaps)]

    def examine_withheld(self, clips: Indices, group: np.ndarray, *, may_be_cropped: bool = False) -> None:
        """Searches for clips that would leak footage that the user has dropped, or held out for evaluation.

        `clips` is sorted best first, and `group` has a cluster ID for each, which similar clips share. Only clips of
        the same cluster are compared.
        """
        # For each reason to withhold footage, compare a clip with the best clip of its cluster that has this reason.
        for bit in 1 << np.arange(8):
            is_withheld = self._withheld[clips] & bit > 0
            if not is_withheld.any():
                continue
            order = np.argsort(~is_withheld, kind="stable")
            pairs = clips[order][proposals.pair_with_group_leaders(group[order], 1)]
            may_bar = self._barred_by[pairs[:, 0]] & self._withheld[pairs[:, 1]] & bit > 0
            self.examine(pairs[may_bar], may_be_cropped=may_be_cropped)

    def examine(self, pairs: Pairs, *, may_be_cropped: bool = False) -> None:
        """Compares the frames of candidate pairs of clips, and updates which clips are duplicates."""
        pairs = pairs[self._source[pairs[:, 0]] != self._source[pairs[:, 1]]]
        ranks = np.unique(np.sort(self._rank[pairs]), axis=0)  # pairs with a common clip follow each other
        pairs = self._ranked[ranks[:, ::-1]]

        results = self._stored.compare(pairs, may_be_cropped=may_be_cropped)
        self.overlaps = np.concatenate([self.overlaps, pairs[results["is_shared"]]])
        self._comparisons = np.concatenate([self._comparisons, results[results["is_shared"]]])

        self._demote_upscaled()
        self._mark_duplicates()

    def _set_ranks(self, source_pixels: np.ndarray) -> None:
        self._ranked = self._order_by(source_pixels)
        self._rank[self._ranked] = np.arange(len(self._ranked))

    def _demote_upscaled(self) -> None:
        """Lowers the rank of clips that are upscaled copies of another clip.

        Deduplication prefers higher resolutions, so it could otherwise keep the copy and drop the original.
        """
        pixels = self._stored.source_pixels[self.overlaps]
        is_enlarged = (pixels > pixels[:, ::-1]) & _lacks_detail(self._comparisons["details"])
        if is_enlarged.any():
            effective_pixels = self._stored.source_pixels.copy()
            np.minimum.at(effective_pixels, self.overlaps[is_enlarged], pixels[:, ::-1][is_enlarged] - 1)
            self._set_ranks(effective_pixels)

    def _propose(self, clips: Indices) -> Pairs:
        def sketch_of(index: int) -> np.ndarray:
            return self._stored.sketch_of(int(clips[index]))

        return clips[proposals.propose_by_sketches(sketch_of, self._fps[clips], self._source[clips])]

    def _mark_duplicates(self) -> None:
        """Decides which clips to drop as duplicates: those of which over half is also in higher-ranked clips that stay.

        For each duplicate, `original` is set to the clip that overlaps it most.
        """
        self.original[:] = -1
        self._mark_withheld_footage()  # a match with a dropped or held-out clip takes precedence

        is_worse = self._rank[self.overlaps] > self._rank[self.overlaps[:, ::-1]]
        worse = self.overlaps[is_worse]
        better = self.overlaps[~is_worse]
        worse_spans = self._comparisons["spans"][is_worse]

        # Go from the best clip to the worst, so that all better clips are already decided.
        order = np.lexsort((self._rank[better], self._rank[worse]))
        for clip, indices in itertools.groupby(order, key=lambda index: worse[index]):
            if self.barred[clip]:
                continue
            staying = [index for index in indices if self.original[better[index]] < 0]
            spans = worse_spans[staying]
            if _covered_share(spans) > 0.5:
                self.original[clip] = better[staying[np.diff(spans).argmax()]]

    def _mark_withheld_footage(self) -> None:
        """Rejects the clips that would leak footage that the user has dropped, or held out for evaluation.

        For each of them, `original` is set to the highest-ranked clip whose footage it would leak.
        """
        pairs = np.concatenate([self.overlaps, self.overlaps[:, ::-1]])
        pairs = pairs[self._barred_by[pairs[:, 0]] & self._withheld[pairs[:, 1]] > 0]
        pairs = pairs[np.argsort(self._rank[pairs[:, 1]])]
        clips, first = np.unique(pairs[:, 0], return_index=True)
        self.original[clips] = pairs[first, 1]
        self.barred[clips] = self._barred_by[clips] & self._withheld[pairs[first, 1]]


def _lacks_detail(details: Float64[np.ndarray, "P 2 3"]) -> Bool[np.ndarray, "P 2"]:
    """Marks, in each pair of duplicates, the clip that is blurrier, unless the other one was merely sharpened."""
    above_noise, fine, edges = np.moveaxis((details + 1e-9) / (details[:, ::-1] + 1e-9), -1, 0)
    is_other_sharpened = (edges < fine**_ENLARGED_EDGE_LOSS) & (fine > _BLURRED_DETAIL)
    return (above_noise < _ENLARGED_DETAIL) & ~is_other_sharpened


def _covered_share(spans: Float64[np.ndarray, "P 2"]) -> float:
    """Returns the fraction of a clip that the union of these (start, end) intervals covers."""
    covered = reached = 0.0
    for start, end in sorted(spans.tolist()):
        covered += max(end - max(start, reached), 0)
        reached = max(reached, end)
    return covered
