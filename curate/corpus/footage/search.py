"""The one search for withheld footage, which every command uses.

Clips of one video share footage if their frame numbers overlap. Clips of different videos are proposed by their
sketches or perceptual hashes, and compared frame by frame. If frames are lacking, the sketches decide, and without
sketches the hashes do. A clip that is barred is compared again only for a more important reason.
"""

import itertools
from typing import NamedTuple

import numpy as np
from jaxtyping import Int64, UInt8

from ..duplicates import proposals
from ..duplicates.evidence import Evidence
from ..duplicates.hashes import group_alike
from ..duplicates.proposals import NUM_LOOK_ALIKES, Aspect, Pairs, SketchIndex, pair_with_group_leaders
from ..duplicates.stored import StoredClips
from ..duplicates.views import UNEDITED, View
from ..lookup import label_components

Masks = UInt8[np.ndarray, " N"]
Clips = Int64[np.ndarray, " _"]

NO_PAIRS = np.zeros((0, 2), np.int64)


class _Candidate(NamedTuple):
    """Two clips whose frames are worth comparing, of which the second may show this view of the first."""

    clip: int
    copy: int
    view: View = UNEDITED
    evidence: Evidence = Evidence.CONVINCING


class FootageSearch:
    """Finds the clips that show footage which is forbidden for them."""

    def __init__(self, stored: StoredClips, withheld: Masks, barred_by: Masks) -> None:
        """Prepares a search among the `stored` clips, for each of which both arrays have a bit mask.

        `withheld` says why a clip's footage is withheld, such as being in the test split. A clip must not show the
        footage of a clip that has one of its bits in `barred_by`. Lower bits are the more important reasons.
        """
        self._stored = stored
        self._withheld = withheld
        self._barred_by = barred_by & np.bitwise_or.reduce(withheld)
        """The reasons that are still searched for each clip."""
        self._examined = set[tuple[int, int, View]]()
        self._first, self._last = stored.place_on_timeline()
        self._pairs = NO_PAIRS

    def run(self, max_distance_bits: int, overlaps: Pairs = NO_PAIRS) -> Pairs:
        """Returns pairs of a barred clip and a withheld clip whose footage it shows. A clip may have several.

        `max_distance_bits` limits the difference between the perceptual hashes of copies. `overlaps` has the pairs of
        clips that are already known to share footage.
        """
        bits = [bit for bit in (1 << np.arange(8)).tolist() if (self._barred_by & bit).any()]
        if not bits:
            return NO_PAIRS

        self._record(overlaps)
        for bit in bits:
            self._record(self._find_overlapping_ranges(bit))

        # A copy of a copy may have been compared with that one alone.
        linked = self._list_clips(np.isin(np.arange(len(self._stored)), overlaps))
        groups = label_components(linked, overlaps)
        for bit in bits:
            self._verify(self._pair_within_groups(linked, groups, bit))

        self._stored.add_missing_sketches((self._withheld | self._barred_by) > 0)
        for aspect in (proposals.EDITED_MOTION, proposals.PLACE, proposals.EDITED_IMAGE):
            self._search_sketches(aspect)
        self._search_hashes(bits, max_distance_bits)
        return self._pairs

    def _list_clips(self, mask: np.ndarray) -> Clips:
        """Returns the clips of a mask by video and time, so that no result depends on the order of the index."""
        clips = np.flatnonzero(mask)
        return clips[np.argsort(self._first[clips], kind="stable")]

    def _record(self, shared: Pairs) -> None:
        """Notes which of these pairs of clips with common footage bar one of their clips."""
        pairs = np.concatenate([shared, shared[:, ::-1]])
        pairs = pairs[self._bars(pairs[:, 1], pairs[:, 0])]
        self._pairs = np.concatenate([self._pairs, pairs])
        reasons = self._withheld[pairs[:, 1]] & self._barred_by[pairs[:, 0]]
        np.bitwise_and.at(self._barred_by, pairs[:, 0], ~reasons & (reasons - 1))  # the bits below the lowest

    def _bars(self, withheld: Clips | int, clips: Clips | int) -> np.ndarray:
        return np.asarray(self._withheld[withheld] & self._barred_by[clips] > 0)

    def _find_overlapping_ranges(self, bit: int) -> Pairs:
        """Pairs clips with withheld clips of the same video, if they share more than a boundary frame."""
        first, last = self._first, self._last
        withheld = self._list_clips(self._withheld & bit)
        reached = np.maximum.accumulate(last[withheld])

        # Take the first withheld clip that ends after a clip begins. If it begins too late, so do all later ones.
        clips = np.flatnonzero(self._barred_by & bit)
        following = np.searchsorted(reached, first[clips], "right").clip(max=len(withheld) - 1)
        others = withheld[following]
        return np.c_[clips, others][(first[clips] < last[others]) & (first[others] < last[clips])]

    def _search_sketches(self, aspect: Aspect) -> None:
        """Searches for each clip of the smaller side, withheld or not, among the clips of the other side.

        The number of look-alikes that are examined for a clip grows for as long as copies turn up.
        """
        stored = self._stored
        is_withheld = self._withheld & np.bitwise_or.reduce(self._barred_by) > 0
        sides = (self._list_clips(side & stored.has_sketch) for side in (is_withheld, self._barred_by > 0))
        queries, indexed = sorted(sides, key=len)
        if not len(queries):
            return

        index = SketchIndex(aspect, indexed, stored)
        count = NUM_LOOK_ALIKES
        while len(queries):
            shared = self._compare([found for clip in queries.tolist() for found in self._propose(index, clip, count)])
            queries = np.unique(shared[:, 0])
            count *= 4

    def _propose(self, index: SketchIndex, clip: int, count: int) -> list[_Candidate]:
        """Returns those of a clip's `count` most similar clips that may be its copies, and were not examined yet."""
        look_alikes = index.find_look_alikes(clip, count)
        pairs = np.array([(clip, look_alike.clip) for look_alike in look_alikes], np.int64).reshape(-1, 2)
        is_apart = (self._stored.video[pairs[:, 1]] != self._stored.video[clip]) & ~self._stored.is_ruled_out(pairs)
        others = list(itertools.compress(look_alikes, self._matters(pairs) & is_apart))

        proposed = []
        least_evidence = proposals.list_least_evidence(others, count // NUM_LOOK_ALIKES)
        for (other, view, _), least in zip(others[:count], least_evidence):
            if (clip, other, view) not in self._examined and (found := self._stored.weigh(clip, other, view)) >= least:
                proposed.append(_Candidate(clip, other, view, found))
        return proposed

    def _matters(self, pairs: Pairs) -> np.ndarray:
        """Marks the pairs in which one clip could still bar the other."""
        return self._bars(pairs[:, 0], pairs[:, 1]) | self._bars(pairs[:, 1], pairs[:, 0])

    def _compare(self, candidates: list[_Candidate]) -> Pairs:
        """Records and returns the candidates that show the same footage, by their frames or else their evidence.

        Each round compares a clip with only its most likely original, so that a true one ends its search.
        """
        candidates = sorted(candidates, key=lambda candidate: -candidate.evidence)
        pairs = np.array([candidate[:2] for candidate in candidates], np.int64).reshape(-1, 2)
        is_shared = np.zeros(len(pairs), bool)
        waiting = np.arange(len(pairs))
        while len(waiting := waiting[self._matters(pairs[waiting])]):
            clips, copies = pairs[waiting].T
            at_stake = np.where(self._bars(clips, copies), copies, clips)
            turn = np.sort(waiting[np.unique(at_stake, return_index=True)[1]])
            chosen = [candidates[position] for position in turn]

            transforms = [candidate.view.frame_from_copy() for candidate in chosen]
            by_sketches = np.array([candidate.evidence == Evidence.CONVINCING for candidate in chosen])
            is_shared[turn] = self._stored.compare_edited(pairs[turn], transforms, by_sketches)
            self._record(pairs[turn[is_shared[turn]]])
            self._examined.update(candidate[:3] for candidate in chosen)
            waiting = np.setdiff1d(waiting, turn)
        return pairs[is_shared]

    def _search_hashes(self, bits: list[int], max_distance_bits: int) -> None:
        """Compares clips that have similar perceptual hashes, if either of them has no sketch."""
        has_sketch = self._stored.has_sketch
        clips = self._list_clips(self._stored.has_phash & ((self._withheld | self._barred_by) > 0))
        if has_sketch[clips].all():
            return

        clips = clips[np.argsort(has_sketch[clips], kind="stable")]
        groups = group_alike(self._stored.phash[clips], max_distance_bits)
        for bit in bits:
            pairs = self._pair_within_groups(clips, groups, bit)
            self._verify(pairs[~has_sketch[pairs].all(axis=1)])

    def _pair_within_groups(self, clips: Clips, groups: np.ndarray, bit: int) -> Pairs:
        """Pairs each clip that is not barred yet with the first clip of its group that is withheld for this reason."""
        order = np.argsort(self._withheld[clips] & bit == 0, kind="stable")
        pairs = clips[order][pair_with_group_leaders(groups[order], 1)]
        may_bar = self._barred_by[pairs[:, 0]] & self._withheld[pairs[:, 1]] & bit > 0
        is_apart = self._stored.video[pairs[:, 0]] != self._stored.video[pairs[:, 1]]
        return pairs[may_bar & is_apart]

    def _verify(self, pairs: Pairs) -> None:
        """Records the pairs whose frames show the same footage, and those whose frames cannot be compared."""
        self._compare([_Candidate(*pair) for pair in pairs.tolist()])
