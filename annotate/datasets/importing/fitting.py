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
class Fit(Resize):
    """A `Resize` for the frames and labels of a dataset."""

    layer: Size | None = None
    """Height and width of the labels, if they cover the same image at another resolution."""

    @classmethod
    def between(cls, source: Size, size: Size) -> "Fit":
        return cls(source, covering_size(source, size), size, exact_ties=False)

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
        """Interpolates 1/z bilinearly (exact on planes) where the four source pixels are on one surface; else takes the
        nearest."""
        if self._unchanged:
            return z
        inverse = 1 / np.where(z > 0, z, 1)
        smooth = 1 / self._bilinear(inverse)
        return np.where(self._one_surface(z), smooth, self.nearest(z)).astype(np.float32)

    def field(self, field: Field, z: Float32[np.ndarray, "H W"] | None, *, pixels: bool) -> Field:
        """Interpolates bilinearly within a surface; else takes the nearest. With `pixels`, the vectors are rescaled too."""
        if self._unchanged:
            return field
        valid = self.nearest(field.valid)
        values = self.nearest(field.values)
        if z is not None:
            smooth = self._one_surface(z) & (self._bilinear(field.valid.astype(np.float32)) > 0.999)
            values = np.where(smooth[..., None], self._bilinear(field.values), values)
        if pixels:
            values = values * self.scale.astype(np.float32)
        hidden = None if field.hidden is None else self.nearest(field.hidden)
        return Field.masked(values, valid, hidden)

    def source_coordinates(self) -> tuple[Float64[np.ndarray, " w"], Float64[np.ndarray, " h"]]:
        """The u and v of the clip's pixel centers in the labels."""
        u, v = super().source_coordinates()
        height, width = self._size
        u, v = u * (width / self.source[1]), v * (height / self.source[0])
        return np.clip(u, 0, width - 1e-6), np.clip(v, 0, height - 1e-6)

    def _bilinear(self, values: np.ndarray) -> np.ndarray:
        import cv2

        u, v = (np.float32(coordinate - 0.5) for coordinate in self.source_coordinates())
        map_u, map_v = np.meshgrid(u, v)
        return cv2.remap(values, map_u, map_v, cv2.INTER_LINEAR, borderMode=cv2.BORDER_REPLICATE)

    def _one_surface(self, z: Float32[np.ndarray, "H W"]) -> Bool[np.ndarray, "h w"]:
        u, v = self.source_coordinates()
        left, top = np.floor(u - 0.5).astype(int), np.floor(v - 0.5).astype(int)
        columns = np.clip(np.stack((left, left + 1)), 0, self._size[1] - 1)
        rows = np.clip(np.stack((top, top + 1)), 0, self._size[0] - 1)
        around = np.stack([z[row[:, None], column] for row in rows for column in columns])
        near = around.min(0)
        far = around.max(0)
        return (near > 0) & (far < _SAME_SURFACE * near)
