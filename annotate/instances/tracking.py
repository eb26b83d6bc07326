"""Tracks object instances through a clip, from masks in some of its frames.

SAM segments the keyframes. Flow carries a mask to the next keyframe, where it is matched with a mask that was found
there, or else prompts SAM with its box. The frames between take their masks from the keyframes on both sides. The video
memory of SAM 2.1 is not used, because it costs a pass for each instance.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int32, UInt8

from ...shared.geometry import filters, stacks
from ...shared.geometry.flow import pixel_grid, read, upsample_coordinates
from ..flow import photometric
from ..flow.grid import FlowGrid
from .segmenter import Masks, Prompts, Segment, predict_in_few_calls

NUM_PIXELS = 240 * 384
"""The approximate number of pixels of the grid on which masks are tracked."""
MAX_LOGIT = 6.0
"""Logits are clipped here, so that no mask outvotes another by its confidence alone."""
MIN_PIXELS = 20
"""The smallest area of a mask, in pixels of the tracking grid."""
MIN_QUALITY = 0.6
"""The least predicted IoU of a mask from SAM."""
MATCH_IOU, EXTEND_IOU = 0.2, 0.5
"""The least IoU with a track's warped mask that continues the track: for a detected and for a box-prompted mask."""
MIN_SIMILARITY = 0.7
"""The least similarity that re-identifies a lost track.

The similarity is the Bhattacharyya coefficient of the colors, minus the distance as a share of the long side.
"""
STEADY_FRAMES = 2
"""The radius, in frames, within which other keyframes vote on a keyframe's masks."""
COLOR_NOISE = 8.0
"""The expected photometric error between a pixel and its origin in a keyframe, in gray levels."""

Logits = Float32[np.ndarray, "h w"]
Mask = Bool[np.ndarray, "h w"]
ScoredMask = tuple[Logits, float]
"""The logits of a mask from SAM, and its predicted IoU."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Proposal:
    """A candidate object mask in one keyframe, which the tracker may assign to a track."""

    logits: Logits
    name: str = ""
    """The detector's class name."""
    is_sure: bool = True
    """Whether the mask may begin a track. Otherwise it can only continue one."""


@dataclass(eq=False)
class Track:
    """One tracked object: its mask in each keyframe that shows it, and the class names that the detector gave it."""

    logits: dict[int, Logits] = field(default_factory=dict)
    """The logits of the instance's mask, by the frame number of the keyframe."""
    names: Counter[str] = field(default_factory=Counter)

    @property
    def name(self) -> str:
        """The class that the instance was given most often."""
        return max(self.names, key=self.names.__getitem__, default="")


class Tracker:
    """Tracks object masks through a clip, by running SAM on every n-th frame and linking its masks by optical flow.

    Those frames are the `keyframes`. Masks have the reduced resolution `size`.
    """

    def __init__(self, flow: FlowGrid, segment: Segment, every: int) -> None:
        self._frames = frames = flow.frames
        self.size = stacks.shrink_by_integer(frames.size, NUM_PIXELS)
        self.keyframes = stacks.evenly_spaced(len(frames.rgb), every)
        self._rgb = frames.at(self.size)
        self._flow = flow.reduced()
        self._ask = segment(frames.rgb[self.keyframes])

    def predict_masks(self, prompts: Mapping[int, Prompts]) -> Iterator[tuple[int, list[ScoredMask]]]:
        """Prompts SAM with the points or boxes of some keyframes. Yields each keyframe's number with its masks."""
        by_index = {self.keyframes.index(t): frame_prompts for t, frame_prompts in prompts.items()}
        for t, output in zip(prompts, predict_in_few_calls(self._ask, by_index)):
            yield t, [] if output is None else self._resize_masks(output)

    def _resize_masks(self, output: Masks) -> list[ScoredMask]:
        logits = output.logits.reshape(-1, *output.logits.shape[2:]).clip(-MAX_LOGIT, MAX_LOGIT)
        return list(zip(stacks.resized(logits, self.size, cv2.INTER_LINEAR), output.quality.ravel().tolist()))

    def track(self, proposed: Mapping[int, Sequence[Proposal]], occupied: Callable[[int], Mask]) -> list[Track]:
        """Links the candidate masks of all keyframes into object tracks, by their overlap after warping along the flow.

        Args:
            proposed: The candidate masks of each keyframe.
            occupied: Returns the pixels of a keyframe into which no track may be extended.
        """
        tracks: list[Track] = []
        for before, t in pairwise([-1, *self.keyframes]):
            expected = self._warp_masks([track for track in tracks if before in track.logits], before, t)
            proposals = [proposal for proposal in proposed[t] if _is_large(proposal.logits > 0)]
            for proposal, track in _match_by_iou(proposals, expected):
                if track is None and proposal.is_sure:
                    track = self._reidentify(tracks, proposal, t)
                    if track not in tracks:
                        tracks.append(track)
                if track is not None:
                    track.logits[t] = proposal.logits
                    if proposal.name:
                        track.names[proposal.name] += 1
            self._extend_tracks(tracks, expected, t, occupied(t))

        # Extend the tracks backwards, to the keyframes in which they were missed.
        for after, t in pairwise(reversed(self.keyframes)):
            missing = [track for track in tracks if after in track.logits and t not in track.logits]
            self._extend_tracks(tracks, self._warp_masks(missing, after, t), t, occupied(t))
        return tracks

    def ids(self, tracks: Sequence[Track], size: Sequence[int]) -> Int32[np.ndarray, "T H W"]:
        """Renders the tracks as an instance ID map for every frame. IDs count from 1, and 0 is the background."""
        background = np.zeros((len(self._rgb), *size), np.int32)
        if not tracks:
            return background
        upload = partial(filters.upload, device=self._frames.device)
        ids = upload(background)

        # The logits are upsampled before they are compared, so that boundaries are smooth.
        for t in self.keyframes:
            filters.mark_highest(ids[t], {k: upload(logits) for k, logits in self._stabilize_masks(tracks, t).items()})

        # The other frames blend the warped logits of the keyframes before and after them.
        images = self._frames.on_device(self.size)
        logits = [{key: upload(values)[None, ..., None] for key, values in track.logits.items()} for track in tracks]
        for t, sides in self._flow.from_both_sides(self.keyframes, self.size):
            keys = np.array([side.frame for side in sides])
            uv = upload(np.array([side.coordinates for side in sides]))
            early, late = photometric.color_consistency(photometric.color_error(images, t, keys, uv), COLOR_NOISE)
            early, late = sides[0].share * early, sides[1].share * late
            earlier_weight = early / (early + late)

            blended = {}
            for k, by_key in enumerate(logits, 1):
                if any(key in by_key for key in keys):
                    before, after = (
                        filters.sample(by_key[key], np.array(0), at)[..., 0] if key in by_key else -1
                        for key, at in zip(keys, uv)
                    )
                    blended[k] = earlier_weight * (before - after) + after
            filters.mark_highest(ids[t], blended)
        return filters.download(ids)

    def _stabilize_masks(self, tracks: Sequence[Track], t: int) -> dict[int, Logits]:
        """Returns the mask logits of keyframe t by instance ID, after a majority vote among the nearby keyframes.

        The vote restores parts that a mask has lost, and drops masks that appear only for a moment. It is skipped
        unless two other keyframes lie within `STEADY_FRAMES` frames.
        """
        origins = {t: pixel_grid(self.size)}
        for other in self.keyframes:
            if 0 < abs(other - t) <= STEADY_FRAMES:
                origins[other] = upsample_coordinates(self._flow.trace(other, t), self.size)
        if len(origins) < 3:
            return {k: track.logits[t] for k, track in enumerate(tracks, 1) if t in track.logits}

        stabilized = {}
        majority = len(origins) // 2 + 1
        for k, track in enumerate(tracks, 1):
            voters = [key for key in origins if key in track.logits]
            if len(voters) >= majority:
                votes = sum((read(track.logits[key], *origins[key]) > 0).view(np.uint8) for key in voters)
                logits = track.logits.get(t, np.float32(-MAX_LOGIT))
                stabilized[k] = np.where(votes >= majority, np.maximum(logits, 1), logits)
        return stabilized

    def _warp_masks(self, tracks: Sequence[Track], start: int, t: int) -> dict[Track, Mask]:
        """Warps the masks of keyframe `start` into keyframe t along the flow."""
        if not tracks:
            return {}
        at = upsample_coordinates(self._flow.trace(start, t), self.size)
        return {track: read(track.logits[start], *at) > 0 for track in tracks}

    def _extend_tracks(self, tracks: Sequence[Track], expected: dict[Track, Mask], t: int, occupied: Mask) -> None:
        """Tries to continue the object tracks that have no mask in keyframe t, by prompting SAM with a box.

        The box is that of the track's `expected` mask, which optical flow has predicted. SAM's mask is added to the
        track if it is confident, overlaps the expected one, and is mostly free of other objects.
        """
        for track in tracks:
            if t in track.logits:
                occupied = occupied | (track.logits[t] > 0)

        missing = [
            track for track, mask in expected.items() if t not in track.logits and is_mostly_free(mask, occupied)
        ]
        boxes = np.array([_box(expected[track]) for track in missing], np.float32).reshape(-1, 4)
        ((_, masks),) = self.predict_masks({t: boxes})  # alone, since the next keyframe's boxes depend on the answer
        for track, (logits, quality) in zip(missing, masks):
            mask = logits > 0
            if quality > MIN_QUALITY and iou(mask, expected[track]) > EXTEND_IOU and is_mostly_free(mask, occupied):
                track.logits[t] = logits
                occupied = occupied | mask

    def _reidentify(self, tracks: Sequence[Track], proposal: Proposal, t: int) -> Track:
        """Matches a new mask to a lost track by class, color and position. Returns a new track if none matches."""
        mask = proposal.logits > 0
        colors = _histogram(self._rgb[t], mask)
        center = _center(mask)

        def similarity(track: Track) -> float:
            last = max(track.logits)
            last_mask = track.logits[last] > 0
            color_overlap = np.sqrt(colors * _histogram(self._rgb[last], last_mask)).sum()
            return float(color_overlap - np.linalg.norm(center - _center(last_mask)))

        scores = {track: similarity(track) for track in tracks if t not in track.logits and track.name == proposal.name}
        best = max(scores, key=scores.__getitem__, default=None)
        return best if best is not None and scores[best] > MIN_SIMILARITY else Track()


def iou(a: np.ndarray, b: np.ndarray) -> float:
    return float(np.count_nonzero(a & b) / max(np.count_nonzero(a | b), 1))


def is_mostly_free(mask: Mask, occupied: Mask) -> bool:
    """Returns whether a mask is large enough, and less than half of it is `occupied`."""
    return _is_large(mask) and bool(2 * np.count_nonzero(mask & occupied) < np.count_nonzero(mask))


def _is_large(mask: Mask) -> bool:
    return bool(np.count_nonzero(mask) >= MIN_PIXELS)


def _match_by_iou(proposals: Sequence[Proposal], expected: dict[Track, Mask]) -> list[tuple[Proposal, Track | None]]:
    """Greedily matches candidate masks to tracks, by their IoU with each track's `expected` mask.

    Returns (candidate, track) pairs, the best first. Unmatched candidates come last, with None as their track.
    """
    masks = {proposal: proposal.logits > 0 for proposal in proposals}
    overlaps = {
        (proposal, track): iou(masks[proposal], mask) for proposal in proposals for track, mask in expected.items()
    }
    matches: dict[Proposal, Track | None] = {}
    for proposal, track in sorted(overlaps, key=overlaps.__getitem__, reverse=True):
        if overlaps[proposal, track] > MATCH_IOU and proposal not in matches and track not in matches.values():
            matches[proposal] = track

    unmatched = [(proposal, None) for proposal in proposals if proposal not in matches]
    return [*matches.items(), *unmatched]


def _box(mask: Mask) -> Float32[np.ndarray, " 4"]:
    """Returns the bounding box of a mask without its stray pixels, normalized to 0..1."""
    rows, columns = np.nonzero(mask)
    (left, right), (top, bottom) = (np.percentile(indices, (0.5, 99.5)) for indices in (columns, rows))
    return (np.array((left, top, right + 1, bottom + 1)) / np.tile(mask.shape[::-1], 2)).astype(np.float32)


def _center(mask: Mask) -> np.ndarray:
    return np.argwhere(mask).mean(0) / max(mask.shape)


def _histogram(rgb: UInt8[np.ndarray, "h w 3"], mask: Mask) -> np.ndarray:
    counts = cv2.calcHist([rgb], [0, 1, 2], mask.view(np.uint8), [8, 8, 8], [0, 256] * 3).ravel()
    return counts / counts.sum()
