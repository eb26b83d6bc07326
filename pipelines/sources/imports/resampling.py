"""Resamples the depth maps and masks of a label file to a clip's pixels, also if the clip is cropped."""

import functools

import cv2
import numpy as np
from jaxtyping import Float32, Int32

from ....shared.source_map import Size, SourceMap

_SAME_SURFACE = 1.05
"""Neighboring depths whose ratio is below this are on one surface, and can be interpolated."""


class LabelResampler:
    """Resamples maps of any resolution. Pixels of the clip that the maps do not cover become 0."""

    def __init__(self, source_map: SourceMap, clip_size: Size, window: tuple[float, float, float, float]) -> None:
        """`window` is the left, top, width and height of the part of the source video that the maps cover."""
        height, width = clip_size
        centers = np.stack(np.meshgrid(np.arange(width), np.arange(height)), -1) + 0.5
        fractions = (source_map.to_source(centers, clip_size) - window[:2]) / window[2:]
        self._is_covered = ((fractions >= 0) & (fractions <= 1)).all(-1)

        @functools.cache
        def locate(map_size: tuple[int, ...]) -> Float32[np.ndarray, "H W 2"]:
            return (fractions * map_size[::-1] - 0.5).round(4).astype(np.float32)

        self._locate = locate

    def mask(self, ids: Int32[np.ndarray, "h w"]) -> Int32[np.ndarray, "H W"]:
        """Gives each pixel the nearest instance ID."""
        return np.where(self._is_covered, _sample(ids, self._locate(ids.shape), cv2.INTER_NEAREST), 0)

    def depth(self, z: Float32[np.ndarray, "h w"]) -> Float32[np.ndarray, "H W"]:
        """Interpolates inverse depth within a surface, which is exact on planes, and takes the nearest value at edges."""
        xy = self._locate(z.shape)
        top_left = np.floor(xy)
        offsets = np.array([(0, 0), (1, 0), (0, 1), (1, 1)], np.float32)
        neighbors = np.stack([_sample(z, top_left + offset, cv2.INTER_NEAREST) for offset in offsets])
        is_one_surface = neighbors.max(0) < _SAME_SURFACE * neighbors.min(0)

        inverse = 1 / np.where(z > 0, z, np.float32(1))
        interpolated = 1 / _sample(inverse, xy, cv2.INTER_LINEAR)
        resampled = np.where(is_one_surface, interpolated, _sample(z, xy, cv2.INTER_NEAREST))
        return np.where(self._is_covered, resampled, np.float32(0))


def _sample(image: np.ndarray, xy: Float32[np.ndarray, "H W 2"], interpolation: int) -> np.ndarray:
    return cv2.remap(image, xy[..., 0], xy[..., 1], interpolation, borderMode=cv2.BORDER_REPLICATE)
