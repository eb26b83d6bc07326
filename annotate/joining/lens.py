"""Converts between the pixels of a shot's frames and those of the centered pinhole camera of bundle adjustment."""

import math
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float, Float64
from torch import Tensor

MAX_DISTORTION = 0.08
"""The largest displacement of a frame's corner, relative to its radius. Stronger lenses need more coefficients."""
_MAX_SQUARED_RADIUS = 1.4
"""Outside the frame, the distortion stays constant from here on, because its polynomial would fold back."""


@dataclass(frozen=True, kw_only=True)
class Lens:
    """A camera's principal point, pixel aspect and radial distortion. The focal length is in `bundle.State`."""

    size: tuple[int, int]
    principal_point: tuple[float, float]
    aspect: float = 1.0
    """fy over fx."""
    distortion: float = 0.0
    """The radial coefficient for radii in half diagonals. Unlike k1, it does not depend on the focal length."""

    @property
    def half_diagonal(self) -> float:
        return math.hypot(*self.size) / 2

    def k1(self, focal_px: float) -> float:
        """Returns the distortion as OpenCV's first radial coefficient."""
        return self.distortion * (focal_px / self.half_diagonal) ** 2

    def intrinsics(self, focal_px: float) -> Float64[np.ndarray, " 4"]:
        return np.array([focal_px, focal_px * self.aspect, *self.principal_point])

    def to_pinhole(self, uv: Float[Tensor, "*batch 2"]) -> Float[Tensor, "*batch 2"]:
        """Undistorts pixel coordinates into a pinhole camera with square pixels and a centered principal point."""
        offset = (uv - uv.new_tensor(self.principal_point)) / uv.new_tensor((1, self.aspect))
        if self.distortion:
            # Newton's method finds the factor s on the radius, for which s + bend * s³ = 1.
            bend = self.distortion * self._squared_radius(offset)
            factor = 1 - bend
            for _ in range(2):
                factor = (1 + 2 * bend * factor**3) / (1 + 3 * bend * factor**2)
            offset = offset * factor[..., None]
        return offset + self._center(uv)

    def from_pinhole(self, uv: Float[Tensor, "*batch 2"]) -> Float[Tensor, "*batch 2"]:
        """Distorts pixel coordinates of the centered pinhole camera into those of the real frames."""
        offset = uv - self._center(uv)
        offset = offset * (1 + self.distortion * self._squared_radius(offset))[..., None]
        return offset * uv.new_tensor((1, self.aspect)) + uv.new_tensor(self.principal_point)

    def zoom_per_distortion(self, pinhole_uv: Float[Tensor, "*batch 2"]) -> Float[Tensor, "*batch"]:
        """Returns the change of ln f that moves each of these pixels as far as a unit change of `distortion` does."""
        squared_radius = self._squared_radius(pinhole_uv - self._center(pinhole_uv))
        return squared_radius / (1 + 3 * self.distortion * squared_radius)

    def _center(self, like: Tensor) -> Float[Tensor, " 2"]:
        return like.new_tensor(self.size[::-1]) / 2

    def _squared_radius(self, offset: Float[Tensor, "*batch 2"]) -> Float[Tensor, "*batch"]:
        squared_px = offset[..., 0] ** 2 + offset[..., 1] ** 2
        return (squared_px / self.half_diagonal**2).clamp(max=_MAX_SQUARED_RADIUS)
