"""Decides which clips are duplicates.

A clip is a duplicate if better clips show more than half of it. Candidates are proposed by perceptual hashes, sketches
and embeddings, and verified on their frames where those are stored.
"""

import itertools
from collections.abc import Callable

import numpy as np
from jaxtyping import Bool, Float64, Int64

from ..similar import Embeddings
from . import proposals
from .evidence import Evidence
from .hashes import follow_to_roots, group_alike
from .proposals import Pairs, SketchIndex
from .stored import COMPARISON, StoredClips

Indices = Int64[np.ndarray, " _"]

_MAX_ROUNDS = 8
_PAIRS_PER_CLIP = 4
_EMBEDDING_CANDIDATES = 3
"""How many of the best clips with a similar embedding a clip is compared with. There may be thousands of them."""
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

    def __init__(self, stored: StoredClips, order_by: Callable[[np.ndarray], Indices], source: np.ndarray) -> None:
        """Prepares the search for duplicates.

        Args:
            stored: Reads and compares the clips' frames.
            order_by: Takes the pixel count of each clip's video, and returns the clips to search, the best first.
            source: Usually identifies each clip's video. Clips with the same value are not compared.
        """
        self._stored = stored
        self._order_by = order_by
        self._source = source
        self._rank = np.zeros(len(source), np.int32)
        self._set_ranks(stored.source_pixels)
        self._is_excluded = np.zeros(len(source), bool)
        self._comparisons = np.zeros(0, COMPARISON)
        """The result of comparing each pair in `overlaps`."""
        self.overlaps = np.zeros((0, 2), np.int64)
        """The pairs of clips that share footage."""
        self.original = np.full(len(source), -1, np.int32)
        """For each duplicate the clip that shows most of it, which is never a duplicate itself; otherwise -1."""

    def search(self, max_distance_bits: int, among: Bool[np.ndarray, " N"]) -> None:
        """Finds the duplicates `among` these clips that have similar perceptual hashes or sketches."""
        clips = self._list_remaining(among & self._stored.has_phash)
        groups = group_alike(self._stored.phash[clips], max_distance_bits)
        pairs = clips[proposals.pair_with_group_leaders(groups, 1)]
        self._examine(pairs[[self._stored.weigh(*pair) > Evidence.OTHER_EVENT for pair in pairs.tolist()]])
        self._search_sketches(among & self._stored.has_sketch & self._stored.has_frames)

    def search_embeddings(self, embeddings: Embeddings, positions: np.ndarray, min_similarity: float) -> None:
        """Finds the duplicates that have similar embeddings. `positions` has each clip's place in them, or -1."""
        clips = self._list_remaining(positions >= 0)
        alike = embeddings.find_originals(positions[clips].astype(np.int64), self._source[clips], min_similarity)
        parent = np.where(alike >= 0, alike, np.arange(len(clips)))
        leaders = proposals.pair_with_group_leaders(follow_to_roots(parent), _EMBEDDING_CANDIDATES)
        self._examine(np.r_[clips[leaders], np.c_[clips, clips[parent]]], may_be_cropped=True)

    def exclude(self, clips: Indices, max_distance_bits: int) -> None:
        """Lets no clip be a duplicate of these clips, which are dropped for another reason."""
        was_duplicate = self.original >= 0
        self._is_excluded[clips] = True
        self._mark_duplicates()
        # The former duplicates of an excluded clip may have been compared with that one alone.
        self.search(max_distance_bits, was_duplicate)

    def measure_shares(self) -> Float64[np.ndarray, "P 2"]:
        """Returns for each pair in `overlaps` the share of each clip that the other shows, or 1 if it is edited."""
        lengths = np.diff(self._comparisons["spans"])[..., 0]
        return np.where(lengths > 0, lengths, 1.0)

    def _list_remaining(self, among: np.ndarray) -> Indices:
        """Returns the clips in the mask `among` that are neither known duplicates nor excluded, the best first."""
        return self._ranked[(among & (self.original < 0) & ~self._is_excluded)[self._ranked]]

    def _search_sketches(self, among: np.ndarray) -> None:
        """Finds duplicate clips in two steps: their sketches suggest pairs, whose frames are then compared.

        Each round pairs a clip with only a few others. So it repeats while new duplicates turn up, for at most
        `_MAX_ROUNDS` rounds.
        """
        clips = self._list_remaining(among)
        for _ in range(_MAX_ROUNDS):
            if len(np.unique(self._source[clips])) < 2:
                return
            for aspect in (proposals.MOTION, proposals.WHOLE_IMAGE):
                self._examine(self._propose(clips, aspect))
            remaining = self._list_remaining(among)
            if np.isin(clips, remaining).all():
                return
            clips = remaining[np.isin(remaining, self.overlaps)]

    def _examine(self, pairs: Pairs, *, may_be_cropped: bool = False) -> None:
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

    def _propose(self, clips: Indices, aspect: proposals.Aspect) -> Pairs:
        """Pairs each clip with those of its nearest look-alikes whose frames are worth comparing."""
        index = SketchIndex(aspect, clips, self._stored)
        least_evidence = dict[tuple[int, int], Evidence]()
        for clip in index.clips.tolist():
            found = index.find_look_alikes(clip, proposals.NUM_LOOK_ALIKES)
            others = [other for other in found if self._source[other.clip] != self._source[clip]]
            for other, least in zip(others[:_PAIRS_PER_CLIP], proposals.list_least_evidence(others)):
                pair = (clip, other.clip) if self._rank[clip] < self._rank[other.clip] else (other.clip, clip)
                least_evidence[pair] = min(least, least_evidence.get(pair, least))
        pairs = [pair for pair, least in least_evidence.items() if self._stored.weigh(*pair) >= least]
        return np.array(pairs, np.int64).reshape(-1, 2)

    def _mark_duplicates(self) -> None:
        """Decides which clips to drop as duplicates: those of which over half is also in higher-ranked clips that stay.

        For each duplicate, `original` is set to the clip that overlaps it most.
        """
        self.original[:] = -1

        is_worse = self._rank[self.overlaps] > self._rank[self.overlaps[:, ::-1]]
        worse = self.overlaps[is_worse]
        better = self.overlaps[~is_worse]
        worse_spans = self._comparisons["spans"][is_worse]

        # Go from the best clip to the worst, so that all better clips are already decided.
        order = np.lexsort((self._rank[better], self._rank[worse]))
        for clip, indices in itertools.groupby(order, key=lambda index: worse[index]):
            staying = [index for index in indices if self._stays(int(better[index]))]
            spans = worse_spans[staying]
            if _covered_share(spans) > 0.5:
                self.original[clip] = better[staying[np.diff(spans).argmax()]]

    def _stays(self, clip: int) -> bool:
        return bool(self.original[clip] < 0 and not self._is_excluded[clip])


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
