"""Finds the frames that show another scene than the frame before, also at the end of a video or beside another cut.

PySceneDetect compares a change with the two changes on either side. So it is blind at the end of a video, and two cuts
close together hide each other. This detector needs neighbors on only one side, and skips those that are cuts too.
In return, it demands more evidence: the two frames must have no details in common, and optical flow must not link them.
"""

from collections import deque
from collections.abc import Iterable
from functools import cached_property
from typing import Any

import numpy as np
from jaxtyping import UInt8

from ..geometry.round_trip import RoundTrip
from . import transitions

Gray = UInt8[np.ndarray, "H W"]

REACH = 3
"""The number of steps on each side that a step can be compared with. A cut is reported that many frames late."""
MIN_RATIO = 2.0
"""By default, a cut changes the frame this many times as much as the steps beside it."""
MIN_CHANGE = 0.3
"""By default, a cut makes this share of the change that shuffling the pixels would cause."""
_MAX_SIMILARITY = 0.25
"""The largest correlation between the details of two scenes, at any shift. A flash, blur or a pan leaves more."""
_MIN_DETAIL, _MAX_DETAIL = 1.0, 4.0
"""In gray levels. A frame with fainter details is blank. Stronger ones are clipped, so that no single edge decides."""
_WHITE, _MAX_WHITE_SHARE = 245, 0.5
"""A frame with a larger share of such bright pixels may be a flash, which hides the scene."""
_MAX_REPEAT_CHANGE = 0.005
_FLOW_SIZE = (128, 96)
_MIN_MATCHED, _MIN_CORRELATION = 1 / 3, 0.6
"""Two frames show one scene if this share of their pixels has consistent flow, and they then correlate this well.

Unrelated frames of real videos match in up to a fifth of their pixels. The correlation tells flat frames apart.
"""


class _Step:
    """Compares two consecutive frames."""

    def __init__(self, index: int, earlier: Gray, later: Gray) -> None:
        self.index = index
        """The index of the later frame."""
        self._frames = earlier, later
        self._small = [transitions.shrink(frame) for frame in self._frames]

        first, second = ((frame - frame.mean()) / max(frame.std(), _MIN_DETAIL) for frame in self._small)
        self.change = float(np.abs(first - second).mean() * np.sqrt(np.pi) / 2)
        """The change at equal exposure and contrast, as a share of what shuffling the pixels would cause."""

    @cached_property
    def replaces_scene(self) -> bool:
        """Whether both frames show something, but nothing in common."""
        import cv2

        first, second = ((frame - cv2.blur(frame, (5, 5))).clip(-_MAX_DETAIL, _MAX_DETAIL) for frame in self._small)
        is_white = any((frame > _WHITE).mean() > _MAX_WHITE_SHARE for frame in self._small)
        if is_white or min(first.std(), second.std()) < _MIN_DETAIL:
            return False

        covariance_by_shift = np.fft.irfft2(np.fft.rfft2(first) * np.fft.rfft2(second).conj()) / first.size
        is_similar = covariance_by_shift.max() > _MAX_SIMILARITY * first.std() * second.std()
        return not is_similar and not show_same_scene(*self._frames)


class SceneChangeDetector:
    """Detects hard cuts in a stream of gray frames, which are counted from 0."""

    def __init__(self, min_ratio: float = MIN_RATIO, min_change: float = MIN_CHANGE) -> None:
        self._min_ratio = min_ratio
        self._min_change = min_change
        self._previous: Gray | None = None
        self._steps: deque[_Step] = deque(maxlen=2 * REACH + 1)
        self._num_frames = 0

    def add(self, gray: Gray) -> list[int]:
        """Processes the next frame. If a new scene began `REACH` frames before it, the result has that index."""
        if self._previous is not None:
            self._steps.append(_Step(self._num_frames, self._previous, gray))
        self._previous = gray
        self._num_frames += 1
        return self._find_cuts(list(self._steps)[-REACH - 1 : -REACH])

    def finish(self) -> list[int]:
        """Returns the cuts among the last frames, after all frames were added."""
        return self._find_cuts(list(self._steps)[-REACH:])

    def _find_cuts(self, steps: Iterable[_Step]) -> list[int]:
        return [step.index for step in steps if step.change >= self._min_change and self._is_cut(step)]

    def _is_cut(self, step: _Step) -> bool:
        """Whether a step replaces the scene, and stands out from the nearest motion on either side."""
        # Beside repeated frames, ordinary motion would stand out too.
        moving = [other for other in self._steps if other is not step and other.change > _MAX_REPEAT_CHANGE]
        largest_change = step.change / self._min_ratio
        if moving and min(other.change for other in moving) > largest_change:
            return False  # this saves the optical flow in fast motion
        if not step.replaces_scene:
            return False

        before = [other for other in reversed(moving) if other.index < step.index]
        after = [other for other in moving if other.index > step.index]
        nearest = (next((other for other in side if not other.replaces_scene), None) for side in (before, after))
        return all(other is None or other.change <= largest_change for other in nearest)


def find(frames: Iterable[Gray]) -> list[int]:
    """Returns the indices of the frames that begin another scene."""
    detector = SceneChangeDetector()
    return [index for gray in frames for index in detector.add(gray)] + detector.finish()


def show_same_scene(first_gray: Gray, second_gray: Gray) -> bool:
    """Returns whether optical flow explains the difference between two frames."""
    import cv2

    first, second = (cv2.resize(gray, _FLOW_SIZE, interpolation=cv2.INTER_AREA) for gray in (first_gray, second_gray))
    dis: Any = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    forward, backward = dis.calc(first, second, None), dis.calc(second, first, None)
    rows, columns = np.indices(first.shape, np.float32)
    ends = columns + forward[..., 0], rows + forward[..., 1]

    way_back = cv2.remap(backward, *ends, cv2.INTER_LINEAR)
    is_matched = RoundTrip(forward, way_back).error_px < 1
    warped = cv2.remap(second, *ends, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)
    covariance = np.mean((first - first.mean()) * (warped - warped.mean()))
    return bool(is_matched.mean() > _MIN_MATCHED and covariance > _MIN_CORRELATION * first.std() * warped.std())
