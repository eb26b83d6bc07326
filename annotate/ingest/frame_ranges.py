"""Divides a shot by the times of its frames: phones change their rate with the light, and recorders drop frames."""

from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from jaxtyping import Float64
from numpy.lib.stride_tricks import sliding_window_view

from ...shared.video.frame_folder import JITTER

Seconds = Float64[np.ndarray, " N"]

_NEIGHBORS = 3
"""The number of time steps on each side whose median a step is compared with."""
_MAX_OFFSET, _MAX_DRIFT = 0.75, 0.005
"""The frame rate has changed if a timestamp deviates from even spacing by more than both of these thresholds.

The first is a share of a time step, and the second a share of the time to the nearer end of the frame range.
"""
_GAP_RATIO = 2.5
"""At a variable frame rate, a gap is a time step above this multiple of the usual one.

It must also be longer than the time step of a clip.
"""
MAX_DROP_SECONDS = 0.335
"""A longer time step is a pause, and not a burst of dropped frames. It is a third of a second, plus rounding.

That is about three steps of a default clip. Beyond it, optical flow often loses a handheld camera.
"""


@dataclass(frozen=True, kw_only=True)
class FrameRange:
    """Frames `first` to `end - 1`, without a gap in time."""

    first: int
    end: int
    is_constant: bool
    """Whether the frames have one rate."""


def find_pauses(seconds: Seconds, longest_step: float) -> list[int]:
    """Returns the frames before which the recording pauses. A step of up to `longest_step` seconds is never a pause."""
    limits = np.maximum(_GAP_RATIO * local_median_steps(seconds), max(longest_step, MAX_DROP_SECONDS))
    return (np.flatnonzero(np.diff(seconds) > limits) + 1).tolist()


def split_at_pauses(seconds: Seconds, longest_step: float) -> list[FrameRange]:
    """Splits a shot into frame ranges only where its recording pauses. See `find_pauses`."""
    return [
        FrameRange(first=first, end=end, is_constant=len(split(seconds[first:end], 1, longest_step)) == 1)
        for first, end in pairwise([0, *find_pauses(seconds, longest_step), len(seconds)])
    ]


def usual_fps(seconds: Seconds) -> float:
    """Returns the rate at which at least two frames were recorded, regardless of frames that were dropped."""
    steps = np.diff(seconds)
    return 1 / float(steps[steps <= JITTER * np.median(steps)].mean())


def split(seconds: Seconds, min_frames: int, longest_step: float) -> list[FrameRange]:
    """Splits a video shot into frame ranges wherever its frame rate changes or its timestamps have a gap.

    Args:
        seconds: The timestamp of each frame.
        min_frames: Adjacent ranges that are shorter than this are merged, though never across a gap.
        longest_step: Frames that are at most this many seconds apart never count as a gap when merging.
    """
    steps = np.diff(seconds)
    typical_steps = local_median_steps(seconds)
    is_irregular = (steps > JITTER * typical_steps) | (steps < typical_steps / JITTER)
    edges = [0, *(np.flatnonzero(is_irregular) + 1).tolist(), len(seconds)]
    runs = [run for first, end in pairwise(edges) for run in _split_at_rate_changes(seconds, first, end)]

    is_gap = steps > np.maximum(_GAP_RATIO * typical_steps, longest_step)
    frame_ranges: list[FrameRange] = []
    follows_short = False
    for first, end in runs:
        is_short = end - first < min_frames
        if is_short and follows_short and not is_gap[first - 1]:
            frame_ranges[-1] = FrameRange(first=frame_ranges[-1].first, end=end, is_constant=False)
        else:
            frame_ranges.append(FrameRange(first=first, end=end, is_constant=True))
        follows_short = is_short
    return frame_ranges


def durations(seconds: Seconds, default: float) -> tuple[Seconds, Seconds]:
    """Returns the duration of each frame and of the gap after it, in seconds. A single frame lasts `default`."""
    if len(seconds) < 2:
        return np.full(len(seconds), default), np.zeros(len(seconds))
    steps = np.diff(seconds)
    typical_steps = local_median_steps(seconds)
    gaps = np.where(steps > JITTER * typical_steps, steps - typical_steps, 0)
    return np.append(steps - gaps, typical_steps[-1]), np.append(gaps, 0)


def local_median_steps(seconds: Seconds) -> Float64[np.ndarray, " S"]:
    steps = np.diff(seconds)
    if len(steps) <= 2 * _NEIGHBORS:
        return np.full_like(steps, np.quantile(steps, 0.5, method="lower")) if len(steps) else steps
    return np.pad(np.median(sliding_window_view(steps, 2 * _NEIGHBORS + 1), axis=1), _NEIGHBORS, mode="edge")


def _split_at_rate_changes(seconds: Seconds, first: int, end: int) -> list[tuple[int, int]]:
    """Splits the frames `first` to `end - 1` into ranges `(first, end)` that each have a constant frame rate.

    A range is split again and again at the frame whose timestamp is furthest from even spacing.
    """
    runs = []
    pending = [(first, end)]
    while pending:
        first, end = pending.pop()
        times = seconds[first:end]
        offsets = np.abs(times - np.linspace(times[0], times[-1], len(times)))
        worst = int(offsets.argmax())

        step = (times[-1] - times[0]) / max(len(times) - 1, 1)
        to_end = min(times[worst] - times[0], times[-1] - times[worst])
        if offsets[worst] > max(_MAX_OFFSET * step, _MAX_DRIFT * to_end):
            pending += [(first + worst + 1, end), (first, first + worst + 1)]
        else:
            runs.append((first, end))
    return runs
