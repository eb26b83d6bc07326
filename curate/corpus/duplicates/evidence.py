"""Weighs what two sketches say about whether their clips show the same event.

The thumbnails tell whether it is the same place, and the motion signatures whether the same happens there. Sketches of
earlier releases have no signature, and a very short one says too little. The thumbnails then judge the motion too.
"""

from dataclasses import dataclass, replace
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

import numpy as np

from ....shared.shards import motion_signature
from ....shared.shards.motion_signature import Signature
from ....shared.shards.sketch import CELLS, HEIGHT, WIDTH, Sketch, Thumbnails
from .alignment import MIN_SIGNATURE_FRAMES, align_motion, compare_signatures
from .views import UNEDITED, View

_BLANK_LEVELS = 1.5
"""Nothing can be seen in a still clip whose cells have at most this standard deviation, in gray levels."""
_STILL_SPREAD = 100.0
"""Nothing moves in a clip whose `measure_motion` is at most this."""
_DRIFT_SPREAD = 200.0
"""Strong compression of a noisy still scene may make its copy vary by up to this."""
_STILL_LEVELS = 0.5
"""Without a signature, a clip is still if its cells have at most this standard deviation over time."""
_EVENT_LEVELS = 1.0
"""A larger change of a cell is an event, such as a distant person."""
_SMALL_EVENT_CELLS = 5
"""An event before a fixed camera is small if at most this many cells of a typical frame differ from their median."""
_LOCAL_EVENT_CELLS = 12
"""Up to this many, a fan may fill most of the signature, while another person walks by in each take."""
_PLACE_LEVELS = 3.0
"""A cell shows the same place in two frames if it differs by at most this."""
_SAMPLED_FRAMES = 16
_TAKE_MISMATCH = 0.08
"""The largest mismatch of the signatures before one fixed camera. It allows for a crop of a few pixels."""
_EXACT_MISMATCH = 0.01
"""The same for a small event before an unchanged background. In another take, a person may walk nearly that path."""
_LOCAL_MISMATCH = 0.03
"""The same for a local event."""
_CROP_MISMATCH = 0.03
"""With this mismatch in a cropped view, the motion alone shows a crop."""
_TAKE_SHARE = 0.75
"""The share of the frames that must fit that well. A subtitle that appears spoils the others."""
_IDLE_SHARE = 0.3
"""Before and after a brief event, noise may change a signature by this share of what the event does."""
_SAME_RATE = 0.05
"""Frame rates that differ by less, such as 24 and 25 fps, may be the same frames at another speed."""
_FAINT_SPREAD = 400.0
"""Strong compression can spoil a signature whose `measure_spread` is this small, so the threshold rises steeply toward
it. A person of 8x22 pixels in a frame of 640x360 gives about 900."""
_UNRELATED_MISMATCH = 0.7
_SAME_FRAME_DISTANCE = 0.1
_BRIEF_FRAMES = 10
"""Clips with frames this alike may share fewer frames than this, which their signatures do not show."""
_SCALE_ERRORS = (0.975, 1.0, 1.025)
"""A crop lies between the scales of the views."""


class Evidence(IntEnum):
    """How much speaks for a copy."""

    OTHER_EVENT = 0
    NONE = 1
    LIKELY = 2
    """The frames are worth reading."""
    CONVINCING = 3
    """This counts as a copy if either clip's frames cannot be read."""


class _Tolerance(NamedTuple):
    """How much two sketches may differ. Mismatches range from 0 for the same motion to 1 for an unrelated one."""

    signature_mismatch: float
    mismatch: float
    """The threshold for the motion in the thumbnails."""
    cropped_mismatch: float
    brief_mismatch: float
    """The threshold if less than half of the shorter clip overlaps, because a few frames easily agree by chance."""
    distance: float
    """The threshold for the mean distance of corresponding frames. Unrelated real clips that move alike have 0.44."""
    still_distance: float
    """The threshold for the distance of two clips in which nothing moves."""


_TO_READ_FRAMES = _Tolerance(0.5, 0.4, cropped_mismatch=0.4, brief_mismatch=0.1, distance=0.4, still_distance=0.2)
_WITHOUT_FRAMES = _Tolerance(0.3, 0.05, cropped_mismatch=0.2, brief_mismatch=0.02, distance=0.32, still_distance=0.03)
_BEFORE_ONE_BACKGROUND = _WITHOUT_FRAMES._replace(mismatch=0.01, brief_mismatch=0.002)


@dataclass(frozen=True)
class SketchPair:
    """The sketches and frame rates of a clip and of a look-alike that may be its copy."""

    sketch: Sketch
    fps: float
    copy: Sketch
    copy_fps: float
    view: View = UNEDITED
    """The part of the clip that the copy seems to show."""

    def weigh(self) -> Evidence:
        if self._is_still_scene():
            return max(self._weigh_stills(), self._weigh_motion())
        take = self._weigh_takes()
        return self._weigh_motion() if take is None else take

    @cached_property
    def _signatures(self) -> tuple[Signature, Signature] | None:
        """The signatures of the clip and of its copy, if both exist and are long enough to be compared."""
        seconds = min(len(self.sketch.thumbnails) / self.fps, len(self.copy.thumbnails) / self.copy_fps)
        is_long_enough = seconds * min(self.fps, self.copy_fps) > MIN_SIGNATURE_FRAMES - 0.5
        if not is_long_enough or self.sketch.signature is None or self.copy.signature is None:
            return None
        return self.sketch.signature, self.copy.signature

    @cached_property
    def _distance(self) -> float:
        """The distance between the descriptors of the clips' most similar frames."""
        own, other = self.view.describe(self.sketch.thumbnails), UNEDITED.describe(self.copy.thumbnails)
        return float(np.linalg.norm(own[:, None] - other, axis=2).min())

    def _is_still_scene(self) -> bool:
        """Whether nothing happens in either clip. What covers a cell all the time, such as a clock, is no event."""
        if self._signatures is None:
            return _has_still_cells(self.sketch) and _has_still_cells(self.copy)
        least, most = sorted(map(motion_signature.measure_motion, self._signatures))
        if least > _STILL_SPREAD:
            return False
        return most <= _DRIFT_SPREAD or _count_other_cells(self.sketch.thumbnails, self.copy.thumbnails) > 0

    def _weigh_motion(self) -> Evidence:
        mismatch = self._compare_signatures(self.view)  # NaN if unknown, so every comparison is False
        if mismatch > _UNRELATED_MISMATCH and self.view.scale == 1 and self._distance > _SAME_FRAME_DISTANCE:
            return Evidence.OTHER_EVENT
        if self._has_same_signature(mismatch, _WITHOUT_FRAMES):
            return Evidence.CONVINCING
        if self._count_common_frames(_TO_READ_FRAMES):
            num_frames = self._count_common_frames(_WITHOUT_FRAMES)
            is_brief_copy = num_frames < _BRIEF_FRAMES and self._distance <= _SAME_FRAME_DISTANCE
            is_convincing = num_frames and (is_brief_copy or not mismatch > _UNRELATED_MISMATCH)
            return Evidence.CONVINCING if is_convincing else Evidence.LIKELY
        if self._has_same_signature(mismatch, _TO_READ_FRAMES):
            return Evidence.LIKELY
        return Evidence.OTHER_EVENT if mismatch > _UNRELATED_MISMATCH else Evidence.NONE

    def _weigh_stills(self) -> Evidence:
        """Judges two clips in which nothing moves by their image, unless that is blank."""
        thumbnails, copy = self.sketch.thumbnails, self.copy.thumbnails
        if self._distance > _TO_READ_FRAMES.still_distance or thumbnails.std() <= _BLANK_LEVELS:
            return Evidence.NONE
        changes = _mirror(thumbnails, self.view.is_mirrored).std(axis=0) - copy.std(axis=0)
        if np.abs(changes).max() > _EVENT_LEVELS:
            return Evidence.NONE
        return Evidence.CONVINCING if self._distance <= _WITHOUT_FRAMES.still_distance else Evidence.LIKELY

    def _weigh_takes(self) -> Evidence | None:
        """Judges events before the same fixed camera, which must agree closely. Returns None for any other pair."""
        if self._signatures is None or not (has_fixed_camera(self.sketch) and has_fixed_camera(self.copy)):
            return None
        for is_mirrored in filter(self._is_same_place, (self.view.is_mirrored, not self.view.is_mirrored)):
            uncropped = replace(self, view=View(is_mirrored=is_mirrored))
            if not np.isnan(mismatch := uncropped._compare_best_frames(*self._signatures)):
                return uncropped._weigh_take(self._signatures[0], mismatch, proposed=self)
        return None

    def _weigh_take(self, signature: Signature, mismatch: float, proposed: "SketchPair") -> Evidence | None:
        """Judges two clips of one place by the mismatch of their signatures, unless a crop must be tried instead."""
        num_cells = max(_count_changed_cells(sketch, _EVENT_LEVELS) for sketch in (self.sketch, self.copy))
        is_small = num_cells <= _SMALL_EVENT_CELLS
        max_mismatch = _TAKE_MISMATCH
        if self._has_same_background and num_cells <= _LOCAL_EVENT_CELLS:
            max_mismatch = _EXACT_MISMATCH if is_small else _LOCAL_MISMATCH
        noise = (_FAINT_SPREAD / (motion_signature.measure_spread(signature) + 1)) ** 3
        if mismatch <= min(max_mismatch + noise, _WITHOUT_FRAMES.signature_mismatch):
            return Evidence.CONVINCING

        if proposed._fits_better_than(self):
            return None
        if is_small:
            return Evidence.OTHER_EVENT  # a comparison of frames would take a parallel walk for a copy

        # Subtitles spoil a signature, but the thumbnails are sampled above them.
        if self._count_common_frames(_BEFORE_ONE_BACKGROUND if self._has_same_background else _WITHOUT_FRAMES):
            return Evidence.CONVINCING
        return min(self._weigh_motion(), Evidence.LIKELY)

    def _fits_better_than(self, uncropped: "SketchPair") -> bool:
        """Whether this view explains the copy. A plain wall or a large event can hide that it was cropped."""
        if not uncropped._has_same_background:
            return self._distance < uncropped._distance
        return self.view.scale != 1 and self._compare_signatures(self.view) <= _CROP_MISMATCH

    def _compare_best_frames(self, signature: Signature, copy: Signature) -> float:
        """Returns the mismatch of the signatures without spoiled or idle frames, or NaN if they say too little."""
        own = motion_signature.edit(signature, 1.0, is_mirrored=self.view.is_mirrored)
        rates = {self.copy_fps, self.fps} if abs(self.copy_fps / self.fps - 1) < _SAME_RATE else {self.copy_fps}
        ways = ({"share": _TAKE_SHARE}, {"noise": _IDLE_SHARE})
        return min(compare_signatures(own, self.fps, copy, rate, **way) for rate in sorted(rates) for way in ways)

    @cached_property
    def _has_same_background(self) -> bool:
        """Whether most cells have the same median, so that nothing can have been cropped."""
        own = _mirror(self.sketch.thumbnails, self.view.is_mirrored)
        return bool(np.median(np.abs(np.median(own, axis=0) - np.median(self.copy.thumbnails, axis=0))) < 1)

    def _is_same_place(self, is_mirrored: bool) -> bool:
        """Whether the clips differ only in the few cells in which somebody may stand."""
        thumbnails = _mirror(self.sketch.thumbnails, is_mirrored)
        return _count_other_cells(thumbnails, self.copy.thumbnails) < _SMALL_EVENT_CELLS

    def _compare_signatures(self, view: View) -> float:
        """Returns their mismatch, or NaN if they are missing or say too little, or the crop is not central."""
        if self._signatures is None or not view.is_central:
            return np.nan
        signature, copy = self._signatures
        scales = [view.scale * error for error in _SCALE_ERRORS] if view.scale != 1 else [1.0]
        edited = (motion_signature.edit(signature, scale, is_mirrored=view.is_mirrored) for scale in scales)
        return min(compare_signatures(own, self.fps, copy, self.copy_fps) for own in edited)

    def _has_same_signature(self, mismatch: float, tolerance: _Tolerance) -> bool:
        return mismatch <= tolerance.signature_mismatch and self._distance <= tolerance.distance

    def _count_common_frames(self, tolerance: _Tolerance) -> int:
        """Returns in how many frames the thumbnails both move and look alike at some shift in time, or 0."""
        view, thumbnails, copy = self.view, self.sketch.thumbnails, self.copy.thumbnails
        step = self.copy_fps / self.fps
        max_mismatch = tolerance.mismatch if view.scale == 1 else tolerance.cropped_mismatch
        alignment = align_motion(view.sample(thumbnails), UNEDITED.sample(copy), step, max_mismatch)
        if alignment is None and view == UNEDITED and has_fixed_camera(self.sketch):
            # All motion may lie outside the sampled part.
            alignment = align_motion(thumbnails.astype(np.float32), copy.astype(np.float32), step, max_mismatch)
        if alignment is None:
            return 0

        is_brief = 2 * len(alignment.own) < min(len(thumbnails), len(copy) / step)
        if is_brief and alignment.mismatch > tolerance.brief_mismatch:
            return 0
        differences = view.describe(thumbnails[alignment.own]) - UNEDITED.describe(copy[alignment.matched])
        return len(differences) if np.linalg.norm(differences, axis=1).mean() <= tolerance.distance else 0


def has_fixed_camera(sketch: Sketch) -> bool:
    return _count_changed_cells(sketch, _PLACE_LEVELS) < CELLS / 2


def _count_changed_cells(sketch: Sketch, levels: float) -> float:
    """Returns how many cells of a typical frame differ from their median by more than this, apart from flicker."""
    cells = sketch.thumbnails[:: len(sketch.thumbnails) // _SAMPLED_FRAMES + 1].astype(np.int16)
    deviations = cells - np.sort(cells, axis=0)[len(cells) // 2]  # several times as fast as np.median
    deviations -= np.sort(deviations, axis=1)[:, CELLS // 2, None]
    return int(np.count_nonzero(np.abs(deviations) > levels)) / len(cells)


def _has_still_cells(sketch: Sketch) -> bool:
    return bool(np.sqrt(sketch.thumbnails.var(axis=0).mean()) <= _STILL_LEVELS)


def _count_other_cells(thumbnails: Thumbnails, other: Thumbnails) -> int:
    """Counts the cells that are at no time equal in two clips."""
    gaps = np.maximum(thumbnails.min(0).astype(int) - other.max(0), other.min(0).astype(int) - thumbnails.max(0))
    return int((gaps > _PLACE_LEVELS).sum())


def _mirror(thumbnails: Thumbnails, is_mirrored: bool) -> Thumbnails:
    return thumbnails.reshape(-1, HEIGHT, WIDTH)[..., ::-1].reshape(thumbnails.shape) if is_mirrored else thumbnails
