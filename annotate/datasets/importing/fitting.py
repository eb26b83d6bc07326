"""Resizes the exact labels of a dataset to a clip's size, with an interpolation that keeps planes planar."""

import functools
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt8

from ....shared.geometry.resize import Resize, Size, covering_size
from ....shared.source_map import SourceMap
from ..dataset import Field

_SAME_SURFACE = 1.05
"""Neighboring depths whose ratio is below this are on one surface and can be interpolated."""


@functools.lru_cache(maxsize=4)
def _resampler(source_size: tuple[int, int], size: tuple[int, int]) -> Callable[[np.ndarray], np.ndarray]:
    return SourceMap.centered(source_size, size).resampler(size)


@dataclass(frozen=True)
class LabelResizer(Resize):
    """Resizes and center-crops a dataset's images, depth and flow to a clip's size, without blurring depth edges."""

    layer: Size | None = None
    """Height and width of the labels, if they cover the same image at another resolution."""

    @classmethod
    def between(cls, source: Size, size: Size) -> "LabelResizer":
        return cls(source, covering_size(source, size), size)

    @property
    def _unchanged(self) -> bool:
        return self._size == self.size == self.source

    @property
    def _size(self) -> Size:
        return self.layer or self.source

    def rgb(self, image: UInt8[np.ndarray, "H W 3"]) -> UInt8[np.ndarray, "h w 3"]:
        """Resamples a frame exactly as frames of videos are."""
        return _resampler(image.shape[:2], self.size)(image)

    def depth(self, z: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "h w"]:
        """Resizes a depth map without mixing the depths of different surfaces.

        Where the four source pixels lie on one surface, 1/z is interpolated bilinearly, which is exact on planes.
        Elsewhere, the nearest pixel is taken.
        """
        if self._unchanged:
            return z
        inverse = 1 / np.where(z > 0, z, 1)
        smooth = 1 / self._bilinear(inverse)
        return np.where(self._find_smooth_pixels(z), smooth, self.nearest(z)).astype(np.float32)

    def field(self, field: Field, z: Float32[np.ndarray, "H W"] | None, *, pixels: bool) -> Field:
        """Resizes optical flow or scene flow: bilinearly within a surface, and by nearest neighbor at the edges of `z`.

        Without `z`, the nearest neighbor is used everywhere. Set `pixels` for optical flow, whose vectors must be
        scaled with the image.
        """
        if self._unchanged:
            return field

        valid = self.nearest(field.valid)
        values = self.nearest(field.values)
        if z is not None:
            smooth = self._find_smooth_pixels(z) & (self._bilinear(field.valid.astype(np.float32)) > 0.999)
            values = np.where(smooth[..., None], self._bilinear(field.values), values)
        if pixels:
            values = values * self.scale.astype(np.float32)
        hidden = None if field.hidden is None else self.nearest(field.hidden)
        return Field.masked(values, valid, hidden)

    def source_coordinates(self) -> tuple[Float64[np.ndarray, " w"], Float64[np.ndarray, " h"]]:
        """Returns the coordinates u and v of the clip's pixel centers in the dataset's label maps."""
        u, v = super().source_coordinates()
        height, width = self._size
        u, v = u * (width / self.source[1]), v * (height / self.source[0])
        return np.clip(u, 0, width - 1e-6), np.clip(v, 0, height - 1e-6)

    def _bilinear(self, values: np.ndarray) -> np.ndarray:
        from ....shared.geometry.flow import read  # it imports OpenCV, which a recipe does not need

        u, v = np.meshgrid(*self.source_coordinates())
        return read(values, u, v)

    def _find_smooth_pixels(self, z: Float32[np.ndarray, "H W"]) -> Bool[np.ndarray, "h w"]:
        """Marks the output pixels whose four source pixels have similar depth, so that interpolating them is safe."""
        u, v = self.source_coordinates()
        left, top = np.floor(u - 0.5).astype(int), np.floor(v - 0.5).astype(int)
        columns = np.clip(np.stack((left, left + 1)), 0, self._size[1] - 1)
        rows = np.clip(np.stack((top, top + 1)), 0, self._size[0] - 1)
        neighbor_depths = np.stack([z[row[:, None], column] for row in rows for column in columns])
        near = neighbor_depths.min(0)
        far = neighbor_depths.max(0)
        return (near > 0) & (far < _SAME_SURFACE * near)
