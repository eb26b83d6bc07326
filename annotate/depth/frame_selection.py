"""Chooses the frames that a depth network sees."""

from itertools import pairwise

import numpy as np

from ...shared.clip import AnnotatedClip, Flow
from ..flow import warping
from ..flow.warping import MIN_TRUST

EVERY_ON_CPU = 16
"""The default stride of a depth network on a CPU, in frames. A small network takes 4 to 10 seconds a frame on one core."""
MIN_COVERED, MIN_GAP = 0.8, 4
"""A gap between seen frames is halved if flow tracks less than `MIN_COVERED` of its middle frame, down to `MIN_GAP` frames."""


def seen_frames(clip: AnnotatedClip, every: int | None, gpus: float = 0) -> list[int]:
    """Evenly spaced frames, at most `every` apart. None: all on a GPU; on a CPU 16 apart, closer where the view changes fast."""
    frames = warping.evenly_spaced(len(clip.rgb), every or (1 if gpus else EVERY_ON_CPU))
    while not every and clip.flow is not None:
        gaps = [(first, last) for first, last in pairwise(frames) if last - first > MIN_GAP]
        more = [(first + last) // 2 for first, last in gaps if _covered(clip.flow, first, last) < MIN_COVERED]
        if not more:
            break
        frames = sorted(frames + more)
    return frames


def _covered(flow: Flow, first: int, last: int) -> float:
    """The share of the frame in the middle that flow can follow to the first frame or to the last."""
    middle = (first + last) // 2
    covered = np.zeros(1, bool)
    for end, sign in ((first, -1), (last, 1)):
        u, v = warping.pixel_grid(flow.forward.shape[1:3])
        at = (u[4::8, 4::8].copy(), v[4::8, 4::8].copy())
        is_followed = np.ones(1, bool)
        for t in range(middle, end, sign):
            at, trust = warping.followed(flow, t, sign, at)
            is_followed = is_followed & (trust > MIN_TRUST)
        covered = covered | is_followed
    return float(covered.mean())
