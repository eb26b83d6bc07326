"""Finds half-transparent marks that were taken for moving objects, such as the name of a stock agency."""

import cv2
import numpy as np
from jaxtyping import Float32

from .edges import EdgeStatistics
from .masks import Mask, apply_morphology, find_components, has_corners

MIN_DYNAMIC_SHARE = 0.25
"""The share of the frames in which a mark's edge must seem to move. The edges of distant scenery stay in place too."""
_MIN_SHOWING_THROUGH = 0.2
"""The scene shows through an edge if both its sides change by this share of the image's median change."""
_WINDOW_PX, _MIN_EDGE_SHARE = 15, 0.09
"""Fixed edges cover this share of a window on a mark. On a real object that the camera follows, they are rare."""
_MARGIN_PX = 13
"""The width by which a mark is widened, because flow smears its motion over the scene around it."""


def find(edges: EdgeStatistics, dynamic_share: Float32[np.ndarray, "H W"]) -> Mask:
    """Marks what seems to move through the world, but has edges that stay in place while the scene shows through them.

    The camera must move. `dynamic_share` is the share of the frames in which each pixel seems to move, and the mask
    has its size.
    """
    seems_to_move = cv2.resize(dynamic_share, (edges.width, edges.height)) > MIN_DYNAMIC_SHARE
    least_change = cv2.erode(edges.change, np.ones((5, 5), np.uint8))
    shows_scene = least_change > _MIN_SHOWING_THROUGH * np.median(edges.change)
    mark_edges = edges.fixed & seems_to_move & shows_scene

    is_dense = cv2.blur(mark_edges.astype(np.float32), (_WINDOW_PX, _WINDOW_PX)) > _MIN_EDGE_SHARE
    marks = np.zeros_like(is_dense)
    for box, region in find_components(apply_morphology(is_dense, cv2.MORPH_DILATE, _MARGIN_PX, _MARGIN_PX), 1):
        inside = mark_edges[box] & region
        if has_corners(edges.gx[box][inside], edges.gy[box][inside]):
            marks[box] |= region
    return cv2.resize(marks.view(np.uint8), dynamic_share.shape[::-1], interpolation=cv2.INTER_NEAREST_EXACT) > 0
