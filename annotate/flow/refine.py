"""Refines flow by DIS. A network's flow is robust but imprecise, and chained flow drifts."""

import numpy as np
from jaxtyping import Float32, Int64
from torch import Tensor

from ...shared.geometry import filters
from ...shared.geometry.round_trip import TOLERANCE_PX, RoundTrip
from . import photometric
from .dis import MIN_SIDE_PX, DisFlow
from .frames import ClipFrames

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

BothWays = Float32[Tensor, "B H W 2"]
"""The flow of some pairs of frames, followed by the flow of the same pairs in reverse."""
Pairs = Int64[np.ndarray, "B 2"]
"""The first and the second frame of each of those fields."""


def refine_adjacent(frames: ClipFrames, pairs: Pairs, original: BothWays, search: DisFlow) -> BothWays:
    """Refines a network's flow between adjacent frames with DIS, wherever that does not make it clearly worse.

    DIS starts from scratch, because from the network's flow it could not recover a small object that was lost.
    """
    return _search_and_merge(frames, pairs, original, search, from_scratch=True)


def refine_chained(frames: ClipFrames, pairs: Pairs, original: BothWays, search: DisFlow) -> BothWays:
    """Removes the drift of flow that was chained over several frames, by a local DIS search between its end frames."""
    size = original.shape[1], original.shape[2]
    if max(size) <= MAX_SIDE_PX or min(size) < 2 * MIN_SIDE_PX:
        return _search_and_merge(frames, pairs, original, search, from_scratch=False)

    # Drift is smooth, so large frames are searched at half their size.
    reduced = filters.resize_flow(original, (size[0] // 2, size[1] // 2))
    refined = _search_and_merge(frames, pairs, reduced, search, from_scratch=False)
    return filters.resize_flow(refined - reduced, size).add_(original)


def _search_and_merge(
    frames: ClipFrames, pairs: Pairs, original: BothWays, search: DisFlow, *, from_scratch: bool
) -> BothWays:
    """Returns the flow that DIS finds where it is not clearly worse, and else the original.

    It compares their photometric errors, and also their forward-backward errors, which rise where the search has lost a
    bending limb. A change that is far larger than the original's forward-backward error is never accepted.
    """
    size = original.shape[1:3]
    start = None if from_scratch else list(filters.download(original))
    refined = filters.upload(search(frames.at(size), pairs, start).flow, frames.device)

    opposite = np.roll(np.arange(len(pairs)), len(pairs) // 2)
    gray = filters.gray(filters.take(frames.on_device(size), pairs[:, 0]))[..., None]

    def measure_errors(flow: Tensor) -> tuple[Tensor, Tensor]:
        warped, back = filters.sample_along(flow, opposite, gray, flow)
        return photometric.contrast(warped.sub_(gray)[..., 0]), filters.length(RoundTrip(flow, back).gap)

    (error_before, cycle_before), (error_after, cycle_after) = map(measure_errors, (original, refined))
    is_near = filters.length(refined - original) < MAX_CHANGE * cycle_before
    # Within the tolerance the error may rise, because a chain that drifts is often more consistent than the true flow.
    is_consistent = cycle_after < cycle_before.clamp(min=TOLERANCE_PX)
    is_accepted = is_consistent & (error_after < MAX_ERROR_RATIO * error_before)
    if from_scratch:  # a clearly lower photometric error is then enough
        is_accepted |= MAX_ERROR_RATIO * error_after < error_before
    return filters.select(is_near & is_accepted, refined, original)
