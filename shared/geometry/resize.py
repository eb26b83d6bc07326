"""Resizes a clip or its ground truth and crops it at the center: frames, labels and intrinsics alike.

Convention: corner origin. A pixel coordinate (u, v) becomes (u * scale_x - left, v * scale_y - top).
"""

import math
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float, Float32, Float64, UInt8

Size = tuple[int, int]
"""Height and width."""

_SAME_SURFACE = 0.03
"""The largest relative change that interpolation may make to a depth, so that no point floats between two surfaces."""


def covering_size(source: tuple[int, int | float], size: Size) -> Size:
    """Returns the smallest size in whole pixels that has the aspect ratio of `source` and covers `size`."""
    scale = max(size[0] / source[0], size[1] / source[1])
    return max(round(source[0] * scale), size[0]), max(round(source[1] * scale), size[1])


def compare_shapes(source: Size, size: Size) -> tuple[float, float]:
    """Returns how far apart two sizes are in their aspect ratio and in their area, as logarithms."""
    aspect = abs(math.log(size[1] / size[0]) - math.log(source[1] / source[0]))
    area = abs(math.log(size[0] * size[1]) - math.log(source[0] * source[1]))
    return round(aspect, 6), area


@dataclass(frozen=True)
class Resize:
    """Applies the same resize and center crop to frames, labels and intrinsics.

    Images of the size `source` are resized to `resized`, and then cropped to `size`.
    """

    source: Size
    resized: Size
    size: Size

    @classmethod
    def covering(cls, source: Size, size: Size) -> "Resize":
        """Creates the resize and center crop that fill `size` without stretching."""
        return cls(source, covering_size(source, size), size)

    @property
    def scale(self) -> Float64[np.ndarray, " 2"]:
        """The scale factors of u and v. They may differ slightly, because frames are resized to whole pixels."""
        return np.divide(self.resized, self.source)[::-1]

    @property
    def corner(self) -> tuple[int, int]:
        """The top and left of the crop in the resized frame."""
        return (self.resized[0] - self.size[0]) // 2, (self.resized[1] - self.size[1]) // 2

    @property
    def window(self) -> tuple[slice, slice]:
        """The rows and columns of the crop in the resized frame."""
        top, left = self.corner
        return slice(top, top + self.size[0]), slice(left, left + self.size[1])

    def source_coordinates(self) -> tuple[Float64[np.ndarray, " w"], Float64[np.ndarray, " h"]]:
        """Returns where the centers of the output's columns (u) and rows (v) lie in the source frame."""
        v, u = (first + np.arange(count) + 0.5 for first, count in zip(self.corner, self.size))
        # Dividing last keeps a tie between two source pixels exact, so that `nearest` always takes the second.
        return u * self.source[1] / self.resized[1], v * self.source[0] / self.resized[0]

    def intrinsics(self, intrinsics: Float[np.ndarray, "*batch 4"]) -> Float64[np.ndarray, "*batch 4"]:
        """Converts the intrinsics (fx, fy, cx, cy) of the source frame to those of the crop."""
        return intrinsics * np.tile(self.scale, 2) - (0, 0, *self.corner[::-1])

    def pixels(self, uv: Float64[np.ndarray, "N 2"]) -> Float64[np.ndarray, "N 2"]:
        """Converts pixel coordinates of the source frame to those of the crop."""
        return uv * self.scale - self.corner[::-1]

    def rgb(self, image: UInt8[np.ndarray, "H W 3"]) -> UInt8[np.ndarray, "h w 3"]:
        import cv2

        return self._interpolate(image, cv2.INTER_AREA if len(image) > self.resized[0] else cv2.INTER_CUBIC)

    def depth(self, z: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "h w"]:
        """Resizes a depth map bilinearly within surfaces, and by nearest neighbor at depth edges."""
        nearest = self.nearest(z)
        smooth = self.linear(z)
        return np.where(np.abs(smooth - nearest) < _SAME_SURFACE * nearest, smooth, nearest)

    def flow(self, flow: Float32[np.ndarray, "H W 2"]) -> Float32[np.ndarray, "h w 2"]:
        return self.linear(flow) * self.scale.astype(np.float32)

    def linear(self, image: np.ndarray) -> np.ndarray:
        import cv2

        return self._interpolate(image, cv2.INTER_LINEAR)

    def nearest(self, image: np.ndarray) -> np.ndarray:
        """Resamples one map `H W ...` by nearest neighbor, for values that must not be blended, such as IDs."""
        return self.nearest_frames(image[None])[0]

    def nearest_frames(self, maps: np.ndarray) -> np.ndarray:
        """Resizes a stack of maps `N H W ...` by nearest neighbor, and crops it at the center.

        The result is contiguous and writable, and may share memory with `maps`.
        """
        if maps.shape[1:3] == self.source == self.resized:
            return np.require(maps[:, *self.window], requirements=["C", "W"])
        u, v = self.source_coordinates()
        return maps.take(v.astype(int), axis=1).take(u.astype(int), axis=2)

    def nearest_flow(self, flow: Float32[np.ndarray, "N H W 2"]) -> Float32[np.ndarray, "N h w 2"]:
        """Resamples flow by nearest neighbor, and scales its vectors."""
        flow = self.nearest_frames(flow)
        return flow if self.resized == self.source else flow * self.scale.astype(np.float32)

    def _interpolate(self, image: np.ndarray, interpolation: int) -> np.ndarray:
        import cv2

        return np.ascontiguousarray(cv2.resize(image, self.resized[::-1], interpolation=interpolation)[self.window])
