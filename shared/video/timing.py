"""Tells from the timestamps of a clip's frames whether they are evenly spaced, and where time jumps.

`seconds` has the time of each frame, and `frames` its number in the source video.
"""

import numpy as np
from jaxtyping import Float64, Int64

Seconds = Float64[np.ndarray, " T"]

_JUMP_RATIO = 1.75
"""A jump lasts more than this many median steps of its clip."""
_SAME_STEPS = 0.2
"""Steps that differ by less than this share of their mean count as equal."""
_MAX_JITTER = 0.4
"""How far a timestamp may be off, in frame intervals. A dropped frame puts its neighbors off by about 0.5 or more."""


def find_jumps(seconds: Seconds, frames: Int64[np.ndarray, " T"]) -> list[int]:
    """Returns the indices of the frames before which time jumps, as after a burst of dropped frames.

    A step that is longer by only one frame of the source is no jump, because conversions of the rate have such steps.
    """
    steps = np.diff(seconds)
    usual_step, source_step = (np.quantile(values, 0.5, method="lower") for values in (steps, steps / np.diff(frames)))
    return (np.flatnonzero(steps > max(_JUMP_RATIO * usual_step, usual_step + 1.5 * source_step)) + 1).tolist()


def is_even(seconds: Seconds, frames: Int64[np.ndarray, " T"]) -> bool:
    """Tells whether frames are evenly spaced, apart from the clock's jitter and the rounding of a rate conversion."""
    steps = np.diff(seconds)
    if len(steps) < 2 or steps.min() <= 0:  # a damaged file may repeat times, which then say nothing
        return True
    if np.ptp(steps) <= _SAME_STEPS * steps.mean():
        return True
    expected_frames = np.interp(seconds, seconds[[0, -1]], frames[[0, -1]])
    return bool(np.abs(frames - expected_frames).max() <= _MAX_JITTER) and not find_jumps(seconds, frames)


def mean_fps(seconds: Float64[np.ndarray, " N"], default: float) -> float:
    """Returns the mean rate of a clip's frames. It is rounded within 1 %, so that most clips of a video share one."""
    if len(seconds) < 2:
        return default
    fps = (len(seconds) - 1) / float(seconds[-1] - seconds[0])
    return float(round(fps)) if abs(round(fps) / fps - 1) < 0.01 else round(fps, 3)
