"""Instances through a clip, from masks in some of its frames.

SAM segments the keyframes. Flow carries a mask to the next keyframe, where it is matched with a mask that was found there, or else
prompts SAM with its box. The frames between take their masks from the keyframes on both sides. The video memory of SAM 2.1
is not used, because it costs a pass for each instance.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from ...shared.clip import Clip, Flow
from ...shared.geometry.nearest import box_of
from ...shared.geometry.solver import cauchy_weight
from ..flow import warping
from ..flow.fields import read
from .segmenter import Segment

NUM_PIXELS = 240 * 384
"""The approximate number of pixels of the grid on which masks are tracked."""
MAX_LOGIT = 6.0
"""Logits are clipped here, so that no mask outvotes another by its confidence alone."""
MIN_PIXELS = 20
"""The smallest area of a mask, in pixels of the tracking grid."""
MIN_QUALITY = 0.6
"""The least predicted IoU of a mask from SAM."""
MATCH_IOU, EXTEND_IOU = 0.2, 0.5
"""The least IoU with a track's warped mask that continues the track: for a detected mask, and for one that its box prompted."""
MIN_SIMILARITY = 0.7
"""The least similarity that re-identifies a lost track: the colors' Bhattacharyya coefficient less the distance in frame widths."""
STEADY_FRAMES = 2
"""The radius, in frames, within which other keyframes vote on a keyframe's masks."""
COLOR_NOISE = 8.0
"""The expected photometric error between a pixel and its origin in a keyframe, in gray levels."""

Logits = Float32[np.ndarray, "h w"]
Mask = Bool[np.ndarray, "h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Proposal:
    """A mask in one keyframe."""

    logits: Logits
    name: str = ""
    """The detector's class name."""
    is_sure: bool = True
    """Whether the mask may begin a track. Otherwise it can only continue one."""


@dataclass(eq=False)
class Track:
    """The masks and class names of one instance in the keyframes."""

    logits: dict[int, Logits] = field(default_factory=dict)
    """The logits of the instance's mask, by the frame number of the keyframe."""
    names: Counter[str] = field(default_factory=Counter)

    @property
    def name(self) -> str:
        """The class that the instance was given most often."""
        return max(self.names, key=self.names.__getitem__, default="")


class Tracker:
    """Links SAM's masks in the keyframes of one clip into tracks. Masks have the size `size`."""

    def __init__(self, clip: Clip, flow: Flow, segment: Segment, every: int) -> None:
        self.size = warping.divided(clip.shape[1:], NUM_PIXELS)
        self.keyframes = warping.evenly_spaced(len(clip.rgb), every)
        self._rgb = warping.resized(clip.rgb, self.size)
        self._flow = warping.reduced(flow)
        self._ask = segment(clip.rgb[self.keyframes])

    def masks(self, t: int, prompts: Float32[np.ndarray, "N C"]) -> list[tuple[Logits, float]]:
        """SAM's masks in a keyframe for points or boxes, with the IoU that it expects of each."""
        if not len(prompts):
            return []
        found = self._ask(self.keyframes.index(t), prompts)
        logits = found.logits.reshape(-1, *found.logits.shape[2:]).clip(-MAX_LOGIT, MAX_LOGIT)
        return list(zip(warping.resized(logits, self.size, cv2.INTER_LINEAR), found.quality.ravel().tolist()))

    def track(self, propose: Callable[[int], Sequence[Proposal]], taken: Callable[[int], Mask]) -> list[Track]:
        """Tracks of the masks that are proposed in each keyframe. They do not grow into what is `taken` there."""
        tracks: list[Track] = []
        for before, t in pairwise([-1, *self.keyframes]):
            expected = self._carried([one for one in tracks if before in one.logits], before, t)
            for proposal, track in _matched([one for one in propose(t) if _is_large(one.logits > 0)], expected):
                if track is None and proposal.is_sure:
                    track = self._lost(tracks, expected, proposal, t)
                    if track not in tracks:
                        tracks.append(track)
                if track is not None:
                    track.logits[t] = proposal.logits
                    track.names.update(filter(None, [proposal.name]))
            self._extend(tracks, expected, t, taken(t))
        for after, t in pairwise(reversed(self.keyframes)):
            missing = [one for one in tracks if after in one.logits and t not in one.logits]
            self._extend(tracks, self._carried(missing, after, t), t, taken(t))
        return tracks

    def ids(self, tracks: Sequence[Track], size: Sequence[int]) -> Int32[np.ndarray, "T H W"]:
        """The ID of every pixel of every frame at this size: 1 for the first track, and so on; 0 for none."""
        ids = np.zeros((len(self._rgb), *size), np.int32)
        if not tracks:
            return ids
        for t in self.keyframes:
            ids[t] = _strongest(self._steady(tracks, t), size)
        for t, sides in warping.from_both_sides(self._flow, self.keyframes, self.size):
            weights = [share * self._agreement(t, key, at) for key, share, at, _ in sides]
            early = weights[0] / (weights[0] + weights[1])
            blended = dict[int, Logits]()
            for k, one in enumerate(tracks, 1):
                if any(key in one.logits for key, *_ in sides):
                    logits = [read(one.logits[key], *at) if key in one.logits else -1 for key, _, at, _ in sides]
                    blended[k] = logits[1] + early * (logits[0] - logits[1])
            ids[t] = _strongest(blended, size)
        return ids

    def _steady(self, tracks: Sequence[Track], t: int) -> dict[int, Logits]:
        """The masks of a keyframe by ID, after a majority vote of nearby keyframes against lost parts and flicker."""
        origins = {t: warping.pixel_grid(self.size)}
        for other in self.keyframes:
            if 0 < abs(other - t) <= STEADY_FRAMES:
                at = warping.trace(self._flow, other, t).coordinates
                origins[other] = warping.enlarged(at, self.size)
        if len(origins) < 3:
            return {k: one.logits[t] for k, one in enumerate(tracks, 1) if t in one.logits}
        steady = {}
        majority = len(origins) // 2 + 1
        for k, one in enumerate(tracks, 1):
            if len(seen := [key for key in origins if key in one.logits]) >= majority:
                votes = sum((read(one.logits[key], *origins[key]) > 0).view(np.uint8) for key in seen)
                own = one.logits.get(t, np.float32(-MAX_LOGIT))
                steady[k] = np.where(votes >= majority, np.maximum(own, 1), own)
        return steady

    def _agreement(self, t: int, key: int, at: warping.Coordinates) -> Float32[np.ndarray, "h w"]:
        """The photometric consistency, from 0 to 1, of the pixels of frame t with their origins in a keyframe."""
        difference = cv2.cvtColor(cv2.absdiff(self._rgb[t], read(self._rgb[key], *at)), cv2.COLOR_RGB2GRAY)
        return cauchy_weight(cv2.blur(difference.astype(np.float32), (3, 3)) ** 2, COLOR_NOISE)

    def _carried(self, tracks: Sequence[Track], start: int, t: int) -> dict[Track, Mask]:
        """Warps the masks of keyframe `start` into keyframe t along the flow."""
        if not tracks:
            return {}
        at = warping.trace(self._flow, start, t).coordinates
        at = warping.enlarged(at, self.size)
        return {one: read(one.logits[start], *at) > 0 for one in tracks}

    def _extend(self, tracks: Sequence[Track], expected: dict[Track, Mask], t: int, taken: Mask) -> None:
        """Gives the expected tracks that have no mask in keyframe t the one that SAM finds in their box."""
        for one in tracks:
            taken = taken | (one.logits[t] > 0) if t in one.logits else taken
        asked = [one for one, mask in expected.items() if t not in one.logits and is_mostly_free(mask, taken)]
        boxes = np.array([_box(expected[one]) for one in asked], np.float32).reshape(-1, 4)
        for one, (logits, quality) in zip(asked, self.masks(t, boxes)):
            mask = logits > 0
            if quality > MIN_QUALITY and iou(mask, expected[one]) > EXTEND_IOU and is_mostly_free(mask, taken):
                one.logits[t] = logits
                taken = taken | mask

    def _lost(self, tracks: Sequence[Track], expected: dict[Track, Mask], proposal: Proposal, t: int) -> Track:
        """Re-identifies a mask with a track that was occluded or that flow lost; returns a new track if none is similar."""
        mask = proposal.logits > 0
        colors = _histogram(self._rgb[t], mask)
        center = _center(mask)

        def likeness(one: Track) -> float:
            last = max(one.logits)
            before = one.logits[last] > 0
            shared = np.sqrt(colors * _histogram(self._rgb[last], before)).sum()
            return float(shared - np.linalg.norm(center - _center(before)))

        scores = {one: likeness(one) for one in tracks if t not in one.logits and one.name == proposal.name}
        best = max(scores, key=scores.__getitem__, default=None)
        return best if best is not None and scores[best] > MIN_SIMILARITY else Track()


def iou(a: np.ndarray, b: np.ndarray) -> float:
    return float(np.count_nonzero(a & b) / max(np.count_nonzero(a | b), 1))


def is_mostly_free(mask: Mask, taken: Mask) -> bool:
    """Whether a mask is large enough, and most of it is not taken by others."""
    return _is_large(mask) and bool(2 * np.count_nonzero(mask & taken) < np.count_nonzero(mask))


def _is_large(mask: Mask) -> bool:
    return bool(np.count_nonzero(mask) >= MIN_PIXELS)


def _matched(proposals: Sequence[Proposal], expected: dict[Track, Mask]) -> list[tuple[Proposal, Track | None]]:
    """Each proposal with the track whose expected mask it overlaps, the best pairs first; those without a track last."""
    masks = {one: one.logits > 0 for one in proposals}
    overlaps = {(one, track): iou(masks[one], mask) for one in proposals for track, mask in expected.items()}
    matches: dict[Proposal, Track | None] = {}
    for one, track in sorted(overlaps, key=overlaps.__getitem__, reverse=True):
        if overlaps[one, track] > MATCH_IOU and one not in matches and track not in matches.values():
            matches[one] = track
    return [*matches.items(), *((one, None) for one in proposals if one not in matches)]


def _strongest(logits: dict[int, Logits], size: Sequence[int]) -> Int32[np.ndarray, "H W"]:
    """The ID with the highest positive logit. Logits are enlarged before they are compared, so that boundaries are smooth."""
    ids = np.zeros(size, np.int32)
    best = np.zeros(size, np.float32)
    for k, values in logits.items():
        values = cv2.resize(values, (size[1], size[0]))
        box = box_of(values > 0)
        ids[box][values[box] > best[box]] = k
        best[box] = np.maximum(best[box], values[box])
    return ids


def _box(mask: Mask) -> Float32[np.ndarray, " 4"]:
    """The bounding box of a mask without its stray pixels, as shares of width and height."""
    rows, columns = np.nonzero(mask)
    (left, right), (top, bottom) = (np.percentile(indices, (0.5, 99.5)) for indices in (columns, rows))
    return (np.array((left, top, right + 1, bottom + 1)) / np.tile(mask.shape[::-1], 2)).astype(np.float32)


def _center(mask: Mask) -> np.ndarray:
    return np.argwhere(mask).mean(0) / max(mask.shape)


def _histogram(rgb: UInt8[np.ndarray, "h w 3"], mask: Mask) -> np.ndarray:
    counts = cv2.calcHist([rgb], [0, 1, 2], mask.view(np.uint8), [8, 8, 8], [0, 256] * 3).ravel()
    return counts / counts.sum()
