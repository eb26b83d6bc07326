"""Refines flow by a local search. A network's flow is robust but imprecise, and chained flow drifts."""

import cv2
import numpy as np
from jaxtyping import UInt8

from . import photometric
from .dis import DisFlow
from .fields import Field, read_along

MAX_ERROR_RATIO = 1.5
"""The rise of an error that refutes a change. A smaller rise says little: errors also depend on the blur of interpolation."""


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

    The search also fits the noise of the frames, and loses limbs that bend. Both raise the forward-backward error.
    """
    before, after = (photometric.error(first, second, flow) for flow, _ in (given, found))
    cycle_before, cycle_after = (_cycle_error(*flows) for flows in (given, found))
    is_taken = (after < MAX_ERROR_RATIO * before) & (cycle_after < MAX_ERROR_RATIO * cycle_before)
    return np.asarray(cv2.copyTo(found[0], is_taken.view(np.uint8), given[0].copy()), np.float32)


def _cycle_error(flow: Field, reverse: Field) -> np.ndarray:
    return cv2.magnitude(*cv2.split(flow + read_along(reverse, flow)))
