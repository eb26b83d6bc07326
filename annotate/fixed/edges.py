"""Measures which edges of a clip stay in place, and which parts of its image move."""

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from . import masks
from .masks import Mask, Slices

Image = Float32[np.ndarray, "H W"]

_PIXELS = 368 * 240
"""Larger frames are shrunk to this area, so that sizes in pixels mean the same for every clip."""
_FRAMES = 12
_EDGE = 10.0
"""The least luma step of an edge."""
_CELL_PX = 8


def to_small_gray(rgb: UInt8[np.ndarray, "T H W 3"]) -> UInt8[np.ndarray, "T h w"]:
    gray = np.stack([cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb])
    scale = (_PIXELS / gray[0].size) ** 0.5
    if scale >= 0.9:
        return gray
    return np.stack([cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA) for frame in gray])


class EdgeStatistics:
    """Measures which edges of a clip stay in place and which regions move, to tell overlays from scenery."""

    def __init__(self, gray: UInt8[np.ndarray, "T H W"]) -> None:
        """Averages the frames' gradients, and marks the edges that stay in place and the textured cells that move."""
        self.frames = frames = gray[np.unique(np.linspace(0, len(gray) - 1, _FRAMES).astype(int))]
        self.height, self.width = frames.shape[1:]
        gx, gy = (np.stack([cv2.Sobel(frame, cv2.CV_32F, dx, 1 - dx, scale=0.25) for frame in frames]) for dx in (1, 0))
        self.gx = gx.mean(0)
        self.gy = gy.mean(0)
        self.early, self.late = (np.stack((gx[part].mean(0), gy[part].mean(0))) for part in (np.s_[:3], np.s_[-3:]))
        self.strength: Image = cv2.magnitude(self.gx, self.gy)

        # The scene shows through a transparent logo, so its gradients only agree with their mean.
        min_agreement = 0.4 * self.strength**2
        agreeing, edges = np.zeros((2, self.height, self.width), np.uint8)
        self.steps_x, self.steps_y = np.zeros((2, self.height, self.width), np.float32)
        """Mean size of the gradients, whatever their sign."""
        for x, y in zip(gx, gy):
            agreeing += x * self.gx + y * self.gy > min_agreement
            x, y = np.abs(x), np.abs(y)
            edges += x + y > 1.25 * _EDGE
            self.steps_x += x / len(frames)
            self.steps_y += y / len(frames)

        self.fixed: Mask = (self.strength > _EDGE) & (agreeing >= 0.9 * len(frames))
        self.is_always_edge: Mask = edges >= 0.9 * len(frames)
        """Unlike `fixed`, this includes an outline beside which the scene is now brighter and now darker."""
        self.luma: Image = frames.mean(0, dtype=np.float32)
        self.change: Image = frames.std(0, dtype=np.float32)
        edge_share = self._average_per_cell(edges) / len(frames)
        self._textured = edge_share > 0.05
        self._moving = self._textured & (self._average_per_cell(self.fixed) < 0.25 * edge_share)

    def _average_per_cell(self, image: np.ndarray) -> Image:
        size = max(self.width // _CELL_PX, 1), max(self.height // _CELL_PX, 1)
        return cv2.resize(image.astype(np.float32), size, interpolation=cv2.INTER_AREA)

    def scene_moves(self, overlay: Mask, at_least: float) -> bool:
        """Whether at least this share of the textured area outside the overlay moves."""
        scene = self._textured & (self._average_per_cell(overlay) == 0)
        return bool(scene.mean() > 0.1 and self._moving[scene].mean() >= at_least)

    def moves_around(self, region: Slices | Mask) -> bool:
        """Checks whether the scene around a box or a mask moves, judging by the nearest textured cells outside it.

        These may be far away, as for a logo on a plain sky.
        """
        inside = np.zeros((self.height, self.width), bool)
        inside[region] = True
        inside = masks.apply_morphology(inside, cv2.MORPH_DILATE, 3, 3)
        distance = cv2.distanceTransform((self._average_per_cell(inside) == 0).view(np.uint8), cv2.DIST_C, 3)
        outside = self._textured & (distance > 0)
        if outside.sum() < 32:
            return False

        nearest = outside & (distance <= max(np.partition(distance[outside], 31)[31], 3))
        return bool(self._moving[nearest].mean() >= 0.75)
