"""Refines flow by a local search. A network's flow is robust but imprecise, and chained flow drifts."""

import cv2
import numpy as np
from jaxtyping import UInt8

from . import photometric
from .dis import DisFlow
from .fields import Field, read_along

MAX_CHANGE = 20
"""The largest change of a vector, in multiples of its forward-backward error. The search also fits the noise of the frames,
so without this bound it would spoil exact flow."""
MAX_ERROR_RATIO = 1.5
"""The rise of the photometric error that refutes a change. A smaller rise says little: the error also depends on how much
interpolation blurs a window."""


def refine(rgb: UInt8[np.ndarray, "2 H W 3"], forward: Field, backward: Field, search: DisFlow) -> list[Field]:
    """Returns the forward and backward flow of two frames, changed where it is imprecise and the frames agree."""
    first, second = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb)
    found = search(rgb, np.array([(0, 1), (1, 0)]), (forward, backward)).flow
    return [_choose(first, second, forward, backward, found[0]), _choose(second, first, backward, forward, found[1])]


def _choose(first: photometric.Gray, second: photometric.Gray, given: Field, reverse: Field, found: Field) -> Field:
    cycle_px = cv2.magnitude(*cv2.split(given + read_along(reverse, given)))
    change_px = cv2.magnitude(*cv2.split(found - given))
    before, after = (photometric.error(first, second, flow) for flow in (given, found))
    is_taken = (after < MAX_ERROR_RATIO * before) & (change_px < MAX_CHANGE * cycle_px)
    return np.asarray(cv2.copyTo(found, is_taken.view(np.uint8), given.copy()), np.float32)
