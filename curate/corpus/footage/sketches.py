"""Finds and compares clips by their sketches, even if one of them is mirrored, cropped or subtitled."""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from jaxtyping import Float32, Int64

from ....shared.shards.sketch import HEIGHT, WIDTH, Sketch
from ..duplicates.alignment import align_motion
from ..duplicates.proposals import PROBES, choose_probes, find_lowest_per_key
from .views import SAMPLES, UNEDITED, VIEWS, View

_MAX_DISTANCE = 0.3
"""The largest distance between the descriptors of frames that may show the same moment. A crop to 80 % is typically
0.12 from its original, and unrelated frames are about 1.4 apart."""
_SAME_IMAGE_DISTANCE = 0.05
_QUERY_STEP = 0.1
"""A frame is searched for only if its descriptor has traveled this far since the last frame that was."""
_STILL_LEVELS = 0.5
"""Little moves in a clip whose cells have at most this standard deviation over time, in gray levels."""
_EVENT_LEVELS = 1.0
"""Still clips show different events if that deviation differs by more in any cell, as it does for a distant person."""


class _Tolerance(NamedTuple):
    """How much two sketches may differ. Mismatches range from 0 for the same motion to 1 for an unrelated one."""

    mismatch: float
    cropped_mismatch: float
    brief_mismatch: float
    """The limit if less than half of the shorter clip overlaps, because a few frames easily agree by chance."""
    distance: float
    """The limit on the mean distance of corresponding frames. Unrelated real clips that move alike are 0.44 apart."""
    still_distance: float
    """The limit on the distance of two clips in which nothing moves."""


_TO_READ_FRAMES = _Tolerance(mismatch=0.4, cropped_mismatch=0.4, brief_mismatch=0.1, distance=0.4, still_distance=0.2)
_WITHOUT_FRAMES = _Tolerance(
    mismatch=0.05, cropped_mismatch=0.2, brief_mismatch=0.02, distance=0.32, still_distance=0.03
)


class LookAlike(NamedTuple):
    """A clip that has a frame like one of the clip that was searched for."""

    clip: int
    view: View
    """The part of the searched clip that this one seems to show."""
    distance: float


class SketchIndex:
    """A k-d tree of a few frames of each clip, in which another clip looks for its copies."""

    def __init__(self, clips: Int64[np.ndarray, " N"], sketches: Iterable[Sketch]) -> None:
        from scipy.spatial import KDTree

        self._clips = clips
        probes = np.concatenate([UNEDITED.sample(choose_probes(sketch)) for sketch in sketches])
        self._tree = KDTree(_compute_descriptors(probes), leafsize=32)

    def find_look_alikes(self, sketch: Sketch, num_neighbors: int) -> list[LookAlike]:
        """Returns the clips that are among the nearest neighbors of a frame in any view, the most similar first."""
        frames = _skip_similar_frames(sketch)
        queries = _compute_descriptors(np.concatenate([view.sample(frames) for view in VIEWS]))
        # An approximate search (`eps`) visits few leaves, so its time hardly grows with the tree.
        distances, probes = self._tree.query(queries, num_neighbors, eps=3, distance_upper_bound=_MAX_DISTANCE)

        is_hit = np.isfinite(distances)
        views = np.nonzero(is_hit)[0] // len(frames)
        clips = self._clips[np.asarray(probes)[is_hit] // PROBES]
        distances = np.asarray(distances)[is_hit]

        nearest = find_lowest_per_key(clips, distances, 1)
        nearest = nearest[np.argsort(distances[nearest], kind="stable")]
        return [LookAlike(int(clips[hit]), VIEWS[views[hit]], float(distances[hit])) for hit in nearest]


class SketchPair(NamedTuple):
    """The sketches of a clip and of a look-alike that may be its copy."""

    sketch: Sketch
    copy: Sketch
    look_alike: LookAlike
    step: float
    """The copy's frame rate divided by that of the clip."""

    def is_worth_reading(self, *, is_nearest: bool) -> bool:
        """Whether to compare the frames. Without a common motion, only a clip's nearest look-alike is compared."""
        shows_same_image = self.look_alike.distance <= _SAME_IMAGE_DISTANCE or self._is_same_still(_TO_READ_FRAMES)
        return (is_nearest and shows_same_image) or self._is_same_event() or self._has_same_motion(_TO_READ_FRAMES)

    def is_convincing(self) -> bool:
        """Whether the sketches alone show the same footage. This decides if either clip's frames cannot be read."""
        return self._is_same_event() or self._has_same_motion(_WITHOUT_FRAMES)

    def _is_same_event(self) -> bool:
        """Whether two clips show the same still scene, and the little that moves in them is in the same cells."""
        if not self._is_same_still(_WITHOUT_FRAMES):
            return False
        changes, copy_changes = (cells.std(axis=0).reshape(HEIGHT, WIDTH) for cells in (self.sketch, self.copy))
        if self.look_alike.view.is_mirrored:
            changes = changes[:, ::-1]
        return bool(np.abs(changes - copy_changes).max() <= _EVENT_LEVELS)

    def _is_same_still(self, tolerance: _Tolerance) -> bool:
        is_still = all(np.sqrt(cells.var(axis=0).mean()) <= _STILL_LEVELS for cells in (self.sketch, self.copy))
        return is_still and self.look_alike.distance <= tolerance.still_distance

    def _has_same_motion(self, tolerance: _Tolerance) -> bool:
        """Whether the clips move alike at some shift in time, and their corresponding frames look alike."""
        view = self.look_alike.view
        samples, copy_samples = view.sample(self.sketch), UNEDITED.sample(self.copy)
        max_mismatch = tolerance.mismatch if view.scale == 1 else tolerance.cropped_mismatch
        alignment = align_motion(samples, copy_samples, self.step, max_mismatch)
        if alignment is None and view == UNEDITED:  # all motion may lie outside the sampled part
            cells, copy_cells = self.sketch.astype(np.float32), self.copy.astype(np.float32)
            alignment = align_motion(cells, copy_cells, self.step, max_mismatch)
        if alignment is None:
            return False

        is_brief = 2 * len(alignment.own) < min(len(samples), len(copy_samples) / self.step)
        if is_brief and alignment.mismatch > tolerance.brief_mismatch:
            return False
        differences = _compute_descriptors(samples[alignment.own]) - _compute_descriptors(
            copy_samples[alignment.matched]
        )
        return bool(np.linalg.norm(differences, axis=1).mean() <= tolerance.distance)


def _skip_similar_frames(sketch: Sketch) -> Sketch:
    steps = np.linalg.norm(np.diff(_compute_descriptors(UNEDITED.sample(sketch)), axis=0), axis=1)
    traveled = np.r_[0, steps.cumsum()]
    return sketch[np.unique(traveled // _QUERY_STEP, return_index=True)[1]]


def _compute_descriptors(samples: Float32[np.ndarray, "N D"]) -> Float32[np.ndarray, "N E"]:
    """Describes each frame by the lowest DCT frequencies of its samples, ignoring brightness and contrast."""
    from scipy.fft import dctn

    spectrum = np.asarray(dctn(samples.reshape(len(samples), *SAMPLES), axes=(1, 2), norm="ortho"))
    low = spectrum[:, :3, :5].reshape(len(samples), -1)[:, 1:]
    return low / np.maximum(np.linalg.norm(low, axis=1, keepdims=True), 1)
