"""A clip's frames, labels and intrinsics at another size."""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Float32, Float64, UInt8

from shared import camera
from shared.source_map import Size

_SAME_SURFACE = 0.03
"""Depth is interpolated only where that changes it by less than this share, so that no point lies between two surfaces."""


@dataclass(frozen=True)
class View:
    """Frames of the size `stored` are resized to `resized`, and then cropped to `size` at the center."""

    stored: Size
    resized: Size
    size: Size

    @classmethod
    def covering(cls, stored: Size, size: Size) -> "View":
        """The view that fills `size` without stretching."""
        scale = max(size[0] / stored[0], size[1] / stored[1])
        return cls(stored, (max(round(stored[0] * scale), size[0]), max(round(stored[1] * scale), size[1])), size)

    @property
    def corner(self) -> tuple[int, int]:
        """The top and left of the crop."""
        return (self.resized[0] - self.size[0]) // 2, (self.resized[1] - self.size[1]) // 2

    def intrinsics(self, stored: Float64[np.ndarray, "*batch 4"]) -> Float64[np.ndarray, "*batch 4"]:
        return camera.resized(stored, self.stored, self.resized) - (0, 0, *self.corner[::-1])

    def pixels(self, uv: Float64[np.ndarray, "N 2"]) -> Float64[np.ndarray, "N 2"]:
        """The pixel coordinates in the view of pixel coordinates in the stored frames."""
        return uv * self._zoom - self.corner[::-1]

    def rgb(self, image: UInt8[np.ndarray, "H W 3"]) -> UInt8[np.ndarray, "h w 3"]:
        return self._fit(image, cv2.INTER_AREA if len(image) > self.resized[0] else cv2.INTER_CUBIC)

    def depth(self, z: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "h w"]:
        nearest, smooth = self.nearest(z), self.linear(z)
        return np.where(np.abs(smooth - nearest) < _SAME_SURFACE * nearest, smooth, nearest)

    def flow(self, flow: Float32[np.ndarray, "H W 2"]) -> Float32[np.ndarray, "h w 2"]:
        return self.linear(flow) * self._zoom.astype(np.float32)

    def linear(self, image: np.ndarray) -> np.ndarray:
        return self._fit(image, cv2.INTER_LINEAR)

    def nearest(self, image: np.ndarray) -> np.ndarray:
        """For masks, IDs and everything else that must not be blended."""
        rows, columns = (
            ((first + np.arange(count) + camera.CENTER) * stored / resized).astype(int)
            for first, count, stored, resized in zip(self.corner, self.size, self.stored, self.resized)
        )
        return image.take(rows, 0).take(columns, 1)

    @property
    def _zoom(self) -> Float64[np.ndarray, " 2"]:
        return np.divide(self.resized, self.stored)[::-1]

    def _fit(self, image: np.ndarray, interpolation: int) -> np.ndarray:
        top, left = self.corner
        image = cv2.resize(image, self.resized[::-1], interpolation=interpolation)
        return np.ascontiguousarray(image[top : top + self.size[0], left : left + self.size[1]])
