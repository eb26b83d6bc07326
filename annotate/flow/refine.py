"""Refines flow by a local search. A network's flow is robust but imprecise, and chained flow drifts."""

import cv2
import numpy as np
from jaxtyping import UInt8

from ...shared.geometry.warp import CYCLE_TOLERANCE_PX
from . import photometric
from .dis import DisFlow
from .fields import Field, read_along

MAX_CHANGE = 20
"""The largest change of a vector, in multiples of its forward-backward error. On a repeated pattern, a jump to the next
repetition raises no error, so only this bound keeps precise flow in place."""
MAX_ERROR_RATIO = 1.5
"""The rise of the photometric error that refutes a change. A smaller rise says little: the error also depends on how much
interpolation blurs a window."""


def refine(rgb: UInt8[np.ndarray, "2 H W 3"], forward: Field, backward: Field, search: DisFlow) -> list[Field]:
    """Returns the forward and backward flow of two frames, changed where neither the frames nor the other direction object."""
    first, second = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    given = forward, backward
    found = tuple(search(rgb, np.array([(0, 1), (1, 0)]), given).flow)
    return [_choose(first, second, given, found), _choose(second, first, given[::-1], found[::-1])]


def _choose(
    first: photometric.Gray, second: photometric.Gray, given: tuple[Field, ...], found: tuple[Field, ...]
) -> Field:
    """The flow from `first` to `second`. `given` and `found` each hold that direction and then the reverse one.

    The search loses limbs that bend, which raises the forward-backward error.
    """
    before, after = (photometric.error(first, second, flow) for flow, _ in (given, found))
    cycle_before, cycle_after = (_cycle_error(*flows) for flows in (given, found))
    is_near = cv2.magnitude(*cv2.split(found[0] - given[0])) < MAX_CHANGE * cycle_before
    # within the tolerance the error may rise, because a chain that drifts is often more consistent than the true flow
    is_consistent = cycle_after < np.maximum(cycle_before, CYCLE_TOLERANCE_PX)
    is_taken = is_near & is_consistent & (after < MAX_ERROR_RATIO * before)
    return np.asarray(cv2.copyTo(found[0], is_taken.view(np.uint8), given[0].copy()), np.float32)


def _cycle_error(flow: Field, reverse: Field) -> np.ndarray:
    return cv2.magnitude(*cv2.split(flow + read_along(reverse, flow)))
