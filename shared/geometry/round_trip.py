"""The forward-backward test of optical flow. Like `camera`, it takes NumPy arrays or tensors, and loads no torch."""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
from jaxtyping import Bool, Float

from .. import camera

if TYPE_CHECKING:
    from torch import Tensor
else:
    Tensor = Any

TOLERANCE_PX = math.sqrt(0.5)
"""The forward-backward error that is always tolerated, because interpolation alone may cause it."""
_SQUARED_SHARE = 0.01
"""The squared error that is tolerated in addition, as a share of the flow's squared length."""


@dataclass(frozen=True, eq=False)
class RoundTrip[Array: (np.ndarray, Tensor)]:
    """Flow vectors F, and the backward flow B at their ends. Where both are right, F + B is zero."""

    forward: Float[Array, "*#points 2"]
    back: Float[Array, "*#points 2"]

    @cached_property
    def gap(self) -> Float[Array, "*points 2"]:
        """The vector from each point to where it returns."""
        return self.forward + self.back

    @cached_property
    def error_px(self) -> Float[Array, " *points"]:
        return camera.length(self.gap)

    def is_consistent(self) -> Bool[Array, " *points"]:
        """Tests |F + B|² < 0.01 (|F|² + |B|²) + 0.5, after Sundaram, Brox and Keutzer (2010)."""
        squared_lengths = camera.squared_length(self.forward) + camera.squared_length(self.back)
        return camera.squared_length(self.gap) < _SQUARED_SHARE * squared_lengths + TOLERANCE_PX**2

    def trust(self) -> Float[Array, " *points"]:
        """A soft form of `is_consistent`, from 0 to 1."""
        tolerated = TOLERANCE_PX**2 + _SQUARED_SHARE * camera.squared_length(self.forward)
        return camera.library(self.gap).exp(-camera.squared_length(self.gap) / tolerated)

    def is_accurate(self, scale: float) -> Bool[Array, " *points"]:
        """A stricter test that ignores the resolution: |F + B| < max(1, 0.5 + 0.01 |F|), in pixels times `scale`."""
        return scale * self.error_px < (0.01 * scale * camera.length(self.forward) + 0.5).clip(min=1)
