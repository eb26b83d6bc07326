"""Chooses the frames on which a depth network runs."""

from itertools import pairwise

import numpy as np

from ...shared.clip import AnnotatedClip, Flow
from ...shared.geometry import stacks
from ...shared.geometry.flow import MIN_TRUST, pixel_grid, track_points

EVERY_ON_CPU = 16
"""The default stride of a depth network on a CPU, in frames.

A small network takes 4 to 10 seconds a frame on one core.
"""
MIN_COVERED, MIN_GAP = 0.8, 4
"""A gap of over `MIN_GAP` frames is halved if flow tracks less than the share `MIN_COVERED` of its middle frame."""


def choose_depth_frames(clip: AnnotatedClip, every: int | None, gpus: float = 0) -> list[int]:
    """Chooses the frames on which the depth network runs: evenly spaced, and at most `every` frames apart.

    If `every` is None, a GPU takes all frames. A CPU takes every 16th, and more where the view changes fast.
    """
    frames = stacks.evenly_spaced(len(clip.rgb), every or (1 if gpus else EVERY_ON_CPU))
    if every or clip.flow is None:
        return frames

    # Halve each gap until optical flow can bridge it.
    while True:
        gaps = [(first, last) for first, last in pairwise(frames) if last - first > MIN_GAP]
        midpoints = [
            (first + last) // 2 for first, last in gaps if _measure_flow_coverage(clip.flow, first, last) < MIN_COVERED
        ]
        if not midpoints:
            return frames
        frames = sorted(frames + midpoints)


def _measure_flow_coverage(flow: Flow, first: int, last: int) -> float:
    """Measures how well optical flow can propagate depth from the frames `first` and `last` to those between them.

    The result is the share of the middle frame's pixels that can be tracked to at least one of the two.
    """
    middle = (first + last) // 2
    covered = np.zeros(1, bool)
    for end, sign in ((first, -1), (last, 1)):
        u, v = pixel_grid(flow.forward.shape[1:3])
        at = (u[4::8, 4::8].copy(), v[4::8, 4::8].copy())
        is_followed = np.ones(1, bool)
        for t in range(middle, end, sign):
            at, trust = track_points(flow, t, sign, at)
            is_followed = is_followed & (trust > MIN_TRUST)
        covered = covered | is_followed
    return float(covered.mean())
