"""Divides a clip into frame ranges that are judged separately, so that one bad frame does not cost the whole clip.

A score that is measured for each range is stored as `NAME@0`, `NAME@1` and so on, and `NAME` is the worst of these.
Neighboring ranges share a frame, so each step from one frame to the next belongs to exactly one range.
"""

import functools
import math
from collections.abc import Callable, Iterable

import numpy as np
from jaxtyping import Float

from ..shared.labels.exclusions import Frames, other_frames

STEPS = 8
"""The usual length of a frame range, in steps between frames. That is 9 frames, the fewest that can be trained on."""
MAX_RANGES = 12
"""The maximum number of ranges in a clip, because each is a column of the index. Long clips get longer ranges."""
SEPARATOR = "@"
ALL = 2**MAX_RANGES - 1
"""The set of all frame ranges of a clip. A set of frame ranges is an integer with one bit for each."""
ABSENT = -1
"""The value that replaces a bit mask of frame ranges if the clip lacks the label."""


def split(num_frames: int) -> list[Frames]:
    """Divides a clip into frame ranges of equal length. The last one also takes the frames that are left over."""
    steps = max(num_frames - 1, 0)
    length = STEPS * max(1, math.ceil(steps // STEPS / MAX_RANGES))
    firsts = [length * number for number in range(max(1, steps // length))]
    return [Frames(first, last) for first, last in zip(firsts, [*firsts[1:], steps])]


def score_names(score: str) -> list[str]:
    return [f"{score}{SEPARATOR}{number}" for number in range(MAX_RANGES)]


def reduce_by_frame_range(
    score: str, pair_values: Float[np.ndarray, " P"], worst: Callable[[Iterable[float]], float] = max
) -> dict[str, float]:
    """Reduces per-frame-pair measurements to the worst value of the clip, and of each segment of about 8 frames.

    The keys of the result are `score` for the whole clip, and `score@0`, `score@1` and so on for the segments, which
    are longer in long clips. Values that are not finite count as not measured.
    """
    scores = {}
    for name, (first, last) in zip(score_names(score), split(len(pair_values) + 1)):
        if measured := [value for value in pair_values[first:last].tolist() if math.isfinite(value)]:
            scores[name] = worst(measured)
    return {score: worst(scores.values()), **scores} if scores else {}


@functools.lru_cache(maxsize=1 << 16)
def lost_frames(failed: int, num_frames: int) -> tuple[Frames, ...]:
    """Returns the frame ranges of a clip to exclude from training because they failed a quality check.

    A clip is checked in short segments, and bit i of `failed` is set if segment i failed. If most segments failed, the
    whole clip is excluded, because the others may have passed by luck.
    """
    ranges = split(num_frames)
    good = [frame_range for number, frame_range in enumerate(ranges) if not failed >> number & 1]
    return tuple(other_frames(good if 2 * len(good) >= len(ranges) else (), num_frames))
