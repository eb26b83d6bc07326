"""Resamples the depth maps and masks of a label file to a clip's pixels, also if the clip is cropped."""

import functools
from typing import NamedTuple

import numpy as np
from jaxtyping import Float32, Float64, Int32, Int64

from ....shared.source_map import Size, SourceMap

_SAME_SURFACE = 1.05
"""Neighboring depths whose ratio is below this are on one surface, and can be interpolated."""


class LabelResampler:
    """Resamples imported depth maps and masks of any resolution to the pixels of a resized or cropped clip.

    Pixels of the clip that the maps do not cover become 0.
    """

    def __init__(self, source_map: SourceMap, clip_size: Size, window: tuple[float, float, float, float]) -> None:
        """Locates each pixel of the clip in the imported depth maps and masks.

        `window` is the left, top, width and height of the part of the source video that those maps cover.
        """
        height, width = clip_size
        centers = np.stack(np.meshgrid(np.arange(width), np.arange(height)), -1) + 0.5
        fractions = (source_map.to_source(centers, clip_size) - window[:2]) / window[2:]
        self._is_covered = ((fractions >= 0) & (fractions <= 1)).all(-1)
        self._locate = functools.cache(functools.partial(_locate_pixels, fractions))

    def mask(self, ids: Int32[np.ndarray, "h w"]) -> Int32[np.ndarray, "H W"]:
        """Gives each pixel the nearest instance ID."""
        return np.where(self._is_covered, ids.take(self._locate(ids.shape).nearest), 0)

    def vectors(self, vectors: Float32[np.ndarray, "h w 3"]) -> Float32[np.ndarray, "H W 3"]:
        """Gives each pixel the nearest vector. Depth, which is 0 where the maps end, says which of them count."""
        return vectors.reshape(-1, 3)[self._locate(vectors.shape[:2]).nearest]

    def depth(self, z: Float32[np.ndarray, "h w"]) -> Float32[np.ndarray, "H W"]:
        """Resamples a depth map to the clip's pixels without blurring depth edges.

        Within a surface it interpolates inverse depth, which is exact on planes. At edges it takes the nearest value.
        """
        lookup = self._locate(z.shape)
        neighbors = z.take(lookup.neighbors)
        is_one_surface = neighbors.max(0) < _SAME_SURFACE * neighbors.min(0)

        with np.errstate(divide="ignore", invalid="ignore"):  # the result is not used beside unknown depth
            interpolated = 1 / (lookup.weights / neighbors).sum(0)
        resampled = np.where(is_one_surface, interpolated, z.take(lookup.nearest))
        return np.where(self._is_covered, resampled, np.float32(0))


class _Lookup(NamedTuple):
    """For each pixel of a clip, the flat indices of the map's pixels around it, and their bilinear weights."""

    nearest: Int64[np.ndarray, "H W"]
    neighbors: Int64[np.ndarray, "4 H W"]
    weights: Float32[np.ndarray, "4 H W"]


def _locate_pixels(fractions: Float64[np.ndarray, "H W 2"], map_size: tuple[int, ...]) -> _Lookup:
    """Precomputes the indices and weights for nearest and bilinear sampling of an image of size `map_size`.

    `fractions` holds the (x, y) sampling positions as fractions of the width and height.
    """

    def to_indices(whole_xy: np.ndarray) -> np.ndarray:
        columns, rows = np.moveaxis(whole_xy.astype(np.int64), -1, 0)
        return np.asarray(np.ravel_multi_index((rows, columns), map_size, mode="clip"))

    xy = (fractions * map_size[::-1] - 0.5).round(4)
    corners = np.stack([np.floor(xy) + offset for offset in ((0, 0), (1, 0), (0, 1), (1, 1))])
    weights = (1 - np.abs(corners - xy)).prod(-1)
    return _Lookup(to_indices(np.rint(xy)), to_indices(corners), weights.astype(np.float32))
