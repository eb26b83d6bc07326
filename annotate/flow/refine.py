"""Refines flow by DIS. A network's flow is robust but imprecise, and chained flow drifts."""

from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

from ...shared.geometry.warp import CYCLE_TOLERANCE_PX
from . import photometric, warping
from .dis import MIN_SIDE_PX, DisFlow
from .fields import Field, read_along, resized_field

MAX_CHANGE = 20
"""The largest change of a vector, in multiples of its forward-backward error. On a repeated pattern, a jump to the next
repetition raises no error, so only this threshold keeps precise flow in place."""
MAX_ERROR_RATIO = 1.5
"""The ratio of photometric errors that decides between two vectors. A smaller one says little: the error also depends
on how much interpolation blurs a window."""
MAX_SIDE_PX = 640
"""Chained flow with a longer side is searched at half its size. Drift is smooth, so its correction is too."""

Frames = UInt8[np.ndarray, "2 H W 3"]
BothWays = list[Field]
"""The flow from the first of two frames to the second, and back."""
_PAIRS = np.array([(0, 1), (1, 0)])


class _Verdict(NamedTuple):
    """Where the vectors that a search found may replace the given ones."""

    is_harmless: Bool[np.ndarray, "H W"]
    """Neither the frames nor the other direction object."""
    is_better: Bool[np.ndarray, "H W"]
    """The frames refute the given vector."""


def refine_adjacent(rgb: Frames, given: BothWays, search: DisFlow) -> BothWays:
    """Refines a network's flow. The search does not start from it, because it could not recover a small object that was lost."""
    found = list(search(rgb, _PAIRS).flow)
    taken = [verdict.is_harmless | verdict.is_better for verdict in _judge_both(rgb, given, found)]
    return list(map(_merge, given, found, taken))


def refine_chained(rgb: Frames, given: BothWays, search: DisFlow) -> BothWays:
    """Removes the drift of chained flow by a local search."""
    size = rgb.shape[1], rgb.shape[2]
    if max(size) <= MAX_SIDE_PX or min(size) < 2 * MIN_SIDE_PX:
        return _search_nearby(rgb, given, search)
    half = size[0] // 2, size[1] // 2
    reduced = [resized_field(field, half) for field in given]
    found = _search_nearby(warping.resized(rgb, half), reduced, search)
    return [field + resized_field(after - before, size) for field, before, after in zip(given, reduced, found)]


def _search_nearby(rgb: Frames, given: BothWays, search: DisFlow) -> BothWays:
    found = list(search(rgb, _PAIRS, given).flow)
    taken = [verdict.is_harmless for verdict in _judge_both(rgb, given, found)]
    return list(map(_merge, given, found, taken))


def _judge_both(rgb: Frames, given: BothWays, found: BothWays) -> list[_Verdict]:
    first, second = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    return [_judge(first, second, given, found), _judge(second, first, given[::-1], found[::-1])]


def _judge(first: photometric.Gray, second: photometric.Gray, given: BothWays, found: BothWays) -> _Verdict:
    """Judges the flow from `first` to `second`. The search loses limbs that bend, which raises the forward-backward error."""
    before, after = (photometric.error(first, second, flow) for flow, _ in (given, found))
    cycle_before, cycle_after = (_cycle_error(*flows) for flows in (given, found))
    is_near = cv2.magnitude(*cv2.split(found[0] - given[0])) < MAX_CHANGE * cycle_before
    # within the tolerance the error may rise, because a chain that drifts is often more consistent than the true flow
    is_consistent = cycle_after < np.maximum(cycle_before, CYCLE_TOLERANCE_PX)
    return _Verdict(
        is_harmless=is_near & is_consistent & (after < MAX_ERROR_RATIO * before),
        is_better=is_near & (MAX_ERROR_RATIO * after < before),
    )


def _merge(given: Field, found: Field, is_taken: Bool[np.ndarray, "H W"]) -> Field:
    return np.asarray(cv2.copyTo(found, is_taken.view(np.uint8), given.copy()), np.float32)


def _cycle_error(flow: Field, reverse: Field) -> np.ndarray:
    return cv2.magnitude(*cv2.split(flow + read_along(reverse, flow)))
