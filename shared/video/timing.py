"""Tells from the timestamps of a clip's frames whether they are evenly spaced, and where time jumps.

`seconds` has the time at which each frame was recorded, and `frames` its number among the recorded frames.
"""

import numpy as np
from jaxtyping import Float64, Int64

Seconds = Float64[np.ndarray, " T"]

_JUMP_RATIO = 1.72
"""A jump lasts more than this many median steps of its neighborhood. At a ratio like 7/4, rounding would decide."""
_NEIGHBORS = 4
"""The number of steps on either side with which a step is compared."""
_MAX_JITTER = 0.3
"""The range within which a clock errs, in frames of the source."""


def find_jumps(seconds: Seconds, frames: Int64[np.ndarray, " T"]) -> list[int]:
    """Returns the indices of the frames before which time jumps, as after a burst of dropped frames.

    A step that is longer by only one frame of the source is no jump, because conversions of the rate have such steps.
    """
    steps, strides = np.diff(seconds), np.diff(frames)
    usual_step, source_step = _median_of_neighbors(steps), _median_of_neighbors(steps / strides)
    is_long = steps > np.maximum(_JUMP_RATIO * usual_step, usual_step + 1.5 * source_step)

    # A clock's jitter may stretch a conversion's long step, but not by more than a frame.
    skips_frames = strides > _median_of_neighbors(strides) + 1
    has_lost_frames = steps > (strides + 1.25) * source_step
    return (np.flatnonzero(is_long & (skips_frames | has_lost_frames)) + 1).tolist()


def _median_of_neighbors(values: np.ndarray) -> np.ndarray:
    windows = np.lib.stride_tricks.sliding_window_view(np.pad(values, _NEIGHBORS, "reflect"), 2 * _NEIGHBORS + 1)
    return np.quantile(np.delete(windows, _NEIGHBORS, axis=1), 0.5, axis=1, method="lower")


def is_even(seconds: Seconds, frames: Int64[np.ndarray, " T"], slack_frames: int = 0) -> bool:
    """Tells whether frames are evenly spaced, apart from the clock's jitter and `slack_frames` frames of the source."""
    if len(seconds) < 3 or np.diff(seconds).min() <= 0:  # a damaged file may repeat times, which then say nothing
        return True
    indices = np.arange(len(seconds))
    offsets = seconds - np.polyfit(indices, seconds, 1)[0] * indices
    return bool(np.ptp(offsets) <= (_MAX_JITTER + slack_frames) * np.ptp(seconds) / np.ptp(frames))


def mean_fps(seconds: Float64[np.ndarray, " N"], default: float) -> float:
    """Returns the mean rate of a clip's frames. It is rounded within 1 %, so that most clips of a video share one."""
    if len(seconds) < 2:
        return default
    fps = (len(seconds) - 1) / float(seconds[-1] - seconds[0])
    return float(round(fps)) if abs(round(fps) / fps - 1) < 0.01 else round(fps, 3)
