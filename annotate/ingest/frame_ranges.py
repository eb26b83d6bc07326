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
"""A rate has changed if a frame is off it by this share of a step, and by this share of the time to the nearer end."""
_GAP_RATIO = 2.5
"""The multiple of the usual time step above which a step is a gap, where the rate varies, unless clips have longer steps."""


@dataclass(frozen=True, kw_only=True)
class FrameRange:
    """Frames `first` to `end - 1`, without a gap in time."""

    first: int
    end: int
    is_constant: bool
    """Whether the frames have one rate."""


def split(seconds: Seconds, min_frames: int, longest_step: float) -> list[FrameRange]:
    """All frames in order: frame ranges of one rate with at least `min_frames`, and what lies between them, divided at its gaps."""
    steps = np.diff(seconds)
    usual = _usual_steps(seconds)
    is_odd = (steps > JITTER * usual) | (steps < usual / JITTER)
    edges = [0, *(np.flatnonzero(is_odd) + 1).tolist(), len(seconds)]
    runs = [run for first, end in pairwise(edges) for run in _constant_runs(seconds, first, end)]
    is_gap = steps > np.maximum(_GAP_RATIO * usual, longest_step)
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
    """How long each frame lasts, and the gap in time that follows it. A single frame lasts `default`."""
    if len(seconds) < 2:
        return np.full(len(seconds), default), np.zeros(len(seconds))
    steps = np.diff(seconds)
    usual = _usual_steps(seconds)
    gaps = np.where(steps > JITTER * usual, steps - usual, 0)
    return np.append(steps - gaps, usual[-1]), np.append(gaps, 0)


def _usual_steps(seconds: Seconds) -> Float64[np.ndarray, " S"]:
    steps = np.diff(seconds)
    if len(steps) <= 2 * _NEIGHBORS:
        return np.full_like(steps, np.quantile(steps, 0.5, method="lower")) if len(steps) else steps
    return np.pad(np.median(sliding_window_view(steps, 2 * _NEIGHBORS + 1), axis=1), _NEIGHBORS, mode="edge")


def _constant_runs(seconds: Seconds, first: int, end: int) -> list[tuple[int, int]]:
    """Divides frames where they are furthest from one rate, until each part has one."""
    runs = []
    waiting = [(first, end)]
    while waiting:
        first, end = waiting.pop()
        times = seconds[first:end]
        offsets = np.abs(times - np.linspace(times[0], times[-1], len(times)))
        at = int(offsets.argmax())
        step = (times[-1] - times[0]) / max(len(times) - 1, 1)
        to_end = min(times[at] - times[0], times[-1] - times[at])
        if offsets[at] > max(_MAX_OFFSET * step, _MAX_DRIFT * to_end):
            waiting += [(first + at + 1, end), (first, first + at + 1)]
        else:
            runs.append((first, end))
    return runs
