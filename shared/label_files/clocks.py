"""Recognizes the unit of the timestamps in a trajectory, and in the names of frames."""

import numpy as np
from jaxtyping import Float64

_MIN_STEP_SECONDS = 0.0039
"""Poses are assumed to come at no more than about 250 Hz, unless they have Unix times."""
_UNIX_SECONDS = (1e9, 3e9)
"""The Unix times of the years 2001 to 2065."""


def find_ticks_per_second(timestamps: Float64[np.ndarray, " N"]) -> float:
    """Tells nanoseconds and microseconds from seconds by their steps, and any Unix time by its size.

    Other milliseconds are not recognized, because they look like the numbers of keyframes.
    """
    if usual_step(timestamps) < 1:
        return 1.0
    for ticks in (1e9, 1e6, 1e3):
        is_unix_time = _UNIX_SECONDS[0] <= timestamps[0] / ticks <= _UNIX_SECONDS[1]
        if is_unix_time and usual_step(timestamps) / ticks < 10:
            return ticks
    return next((ticks for ticks in (1e9, 1e6) if usual_step(timestamps) / ticks >= _MIN_STEP_SECONDS), 1.0)


def may_be_counter(timestamps: Float64[np.ndarray, " N"]) -> bool:
    """Tells whether timestamps are ascending whole numbers, which some tools use to count frames."""
    if _UNIX_SECONDS[0] <= timestamps[0] <= _UNIX_SECONDS[1]:
        return False
    return bool((timestamps % 1 == 0).all() and (np.diff(timestamps) > 0).all())


def usual_step(values: np.ndarray) -> float:
    return float(np.median(np.diff(values))) if len(values) > 1 else 0.0
