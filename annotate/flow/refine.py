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
"""The largest change of a flow vector, in multiples of its forward-backward error.

On a repeated pattern, a jump to the next repetition fits the colors as well, so only this threshold prevents it.
"""
MAX_ERROR_RATIO = 1.5
"""The ratio of photometric errors that decides between two flow vectors.

A smaller ratio says little, because the error also depends on how much interpolation blurs a window.
"""
MAX_SIDE_PX = 640
"""Chained flow with a longer side is searched at half its size. Drift is smooth, so its correction is too."""

Frames = UInt8[np.ndarray, "2 H W 3"]
BothWays = list[Field]
"""The flow from the first of two frames to the second, and back."""
_PAIRS = np.array([(0, 1), (1, 0)])


class _Verdict(NamedTuple):
    """Masks of the pixels at which refined flow may replace the original flow."""

    is_harmless: Bool[np.ndarray, "H W"]
    """Neither the photometric error nor the forward-backward error is clearly worse."""
    is_better: Bool[np.ndarray, "H W"]
    """The photometric error is clearly lower."""


def refine_adjacent(rgb: Frames, original: BothWays, search: DisFlow) -> BothWays:
    """Refines a network's flow between two adjacent frames with DIS, wherever that does not make it clearly worse.

    DIS starts from scratch, because from the network's flow it could not recover a small object that was lost.
    """
    refined = list(search(rgb, _PAIRS).flow)
    accepted = [verdict.is_harmless | verdict.is_better for verdict in _compare_both_directions(rgb, original, refined)]
    return list(map(_merge, original, refined, accepted))


def refine_chained(rgb: Frames, original: BothWays, search: DisFlow) -> BothWays:
    """Removes the drift of flow that was chained over several frames, by a local DIS search between its end frames."""
    size = rgb.shape[1], rgb.shape[2]
    if max(size) <= MAX_SIDE_PX or min(size) < 2 * MIN_SIDE_PX:
        return _search_nearby(rgb, original, search)

    # Drift is smooth, so large frames are searched at half their size.
    half = size[0] // 2, size[1] // 2
    reduced = [resized_field(field, half) for field in original]
    refined = _search_nearby(warping.resized(rgb, half), reduced, search)
    return [field + resized_field(after - before, size) for field, before, after in zip(original, reduced, refined)]


def _search_nearby(rgb: Frames, original: BothWays, search: DisFlow) -> BothWays:
    refined = list(search(rgb, _PAIRS, original).flow)
    accepted = [verdict.is_harmless for verdict in _compare_both_directions(rgb, original, refined)]
    return list(map(_merge, original, refined, accepted))


def _compare_both_directions(rgb: Frames, original: BothWays, refined: BothWays) -> list[_Verdict]:
    first, second = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    return [
        _compare_flows(first, second, original, refined),
        _compare_flows(second, first, original[::-1], refined[::-1]),
    ]


def _compare_flows(
    first: photometric.Gray, second: photometric.Gray, original: BothWays, refined: BothWays
) -> _Verdict:
    """Decides for each pixel whether the refined flow from `first` to `second` may replace the original flow.

    It compares their photometric errors, and also their forward-backward errors, which rise where the refinement has
    lost a bending limb. A change that is far larger than the original's forward-backward error is never accepted.
    """
    error_before, error_after = (photometric.error(first, second, flow) for flow, _ in (original, refined))
    cycle_before, cycle_after = (_cycle_error(*flows) for flows in (original, refined))

    is_near = cv2.magnitude(*cv2.split(refined[0] - original[0])) < MAX_CHANGE * cycle_before
    # Within the tolerance the error may rise, because a chain that drifts is often more consistent than the true flow.
    is_consistent = cycle_after < np.maximum(cycle_before, CYCLE_TOLERANCE_PX)
    return _Verdict(
        is_harmless=is_near & is_consistent & (error_after < MAX_ERROR_RATIO * error_before),
        is_better=is_near & (MAX_ERROR_RATIO * error_after < error_before),
    )


def _merge(original: Field, refined: Field, is_accepted: Bool[np.ndarray, "H W"]) -> Field:
    return np.asarray(cv2.copyTo(refined, is_accepted.view(np.uint8), original.copy()), np.float32)


def _cycle_error(flow: Field, reverse: Field) -> np.ndarray:
    return cv2.magnitude(*cv2.split(flow + read_along(reverse, flow)))
