"""Refines flow by DIS. A network's flow is robust but imprecise, and chained flow drifts."""

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared.geometry.flow import Field, cycle_error, resized_field
from ...shared.geometry.warp import CYCLE_TOLERANCE_PX
from . import photometric, warping
from .dis import MIN_SIDE_PX, DisFlow
from .photometric import Gray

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


def refine_adjacent(rgb: Frames, original: BothWays, search: DisFlow) -> BothWays:
    """Refines a network's flow between two adjacent frames with DIS, wherever that does not make it clearly worse.

    DIS starts from scratch, because from the network's flow it could not recover a small object that was lost.
    """
    return _search_and_merge(rgb, original, search, from_scratch=True)


def refine_chained(rgb: Frames, original: BothWays, search: DisFlow) -> BothWays:
    """Removes the drift of flow that was chained over several frames, by a local DIS search between its end frames."""
    size = rgb.shape[1], rgb.shape[2]
    if max(size) <= MAX_SIDE_PX or min(size) < 2 * MIN_SIDE_PX:
        return _search_and_merge(rgb, original, search, from_scratch=False)

    # Drift is smooth, so large frames are searched at half their size.
    half = size[0] // 2, size[1] // 2
    reduced = [resized_field(field, half) for field in original]
    refined = _search_and_merge(warping.resized(rgb, half), reduced, search, from_scratch=False)
    return [field + resized_field(after - before, size) for field, before, after in zip(original, reduced, refined)]


def _search_and_merge(rgb: Frames, original: BothWays, search: DisFlow, *, from_scratch: bool) -> BothWays:
    refined = list(search(rgb, _PAIRS, None if from_scratch else original).flow)
    first, second = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    return [
        _merge(first, second, original, refined, from_scratch),
        _merge(second, first, original[::-1], refined[::-1], from_scratch),
    ]


def _merge(first: Gray, second: Gray, original: BothWays, refined: BothWays, from_scratch: bool) -> Field:
    """Returns the flow from `first` to `second`: the refined flow where it is not clearly worse, and else the original.

    It compares their photometric errors, and also their forward-backward errors, which rise where the refinement has
    lost a bending limb. A change that is far larger than the original's forward-backward error is never accepted.
    """
    error_before, error_after = (photometric.error(first, second, flow) for flow, _ in (original, refined))
    cycle_before, cycle_after = (cycle_error(*flows) for flows in (original, refined))

    is_near = cv2.magnitude(*cv2.split(refined[0] - original[0])) < MAX_CHANGE * cycle_before
    # Within the tolerance the error may rise, because a chain that drifts is often more consistent than the true flow.
    is_consistent = cycle_after < np.maximum(cycle_before, CYCLE_TOLERANCE_PX)
    is_accepted = is_near & is_consistent & (error_after < MAX_ERROR_RATIO * error_before)
    if from_scratch:  # a clearly lower photometric error is then enough
        is_accepted |= is_near & (MAX_ERROR_RATIO * error_after < error_before)
    return np.asarray(cv2.copyTo(refined[0], is_accepted.view(np.uint8), original[0].copy()), np.float32)
