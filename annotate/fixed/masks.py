"""Operations on masks that the detectors share."""

from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import Bool

Mask = Bool[np.ndarray, "_ _"]
Slices = tuple[slice, slice]

_MAX_MARK_PX = 80
"""A wider component is a line of text, such as a timestamp on a hood."""


def apply_morphology(mask: Mask, operation: int, height: int, width: int) -> Mask:
    """Applies one of OpenCV's morphological operations, with a rectangular kernel whose sides are rounded up to odd."""
    kernel = np.ones((height | 1, width | 1), np.uint8)
    return cv2.morphologyEx(np.ascontiguousarray(mask).view(np.uint8), operation, kernel).view(bool)


def find_components(mask: Mask, min_area: int) -> Iterator[tuple[Slices, Mask]]:
    """Yields the bounding box and the cropped mask of each connected component of at least `min_area` pixels."""
    if np.count_nonzero(mask) < min_area:
        return
    _, labels, stats, _ = cv2.connectedComponentsWithStats(np.ascontiguousarray(mask).view(np.uint8))
    for label, (left, top, width, height, area) in enumerate(stats.tolist()):
        if label and area >= min_area:
            box = slice(top, top + height), slice(left, left + width)
            yield box, labels[box] == label


def drop_marks(mask: Mask, solid: Mask) -> Mask:
    """Removes the short components of a mask that lie on a solid object, whose edges can pass for text or a logo."""
    kept = mask.copy()
    for box, region in find_components(mask, min_area=1):
        if region.shape[1] <= _MAX_MARK_PX and solid[box][region].mean() > 0.15:
            kept[box] &= ~region
    return kept


def fill_holes(region: Mask) -> Mask:
    """Fills a mask's holes by adding each pixel that has mask pixels to its left and right, and above and below it."""

    def between(axis: int) -> Mask:
        after = np.flip(np.logical_or.accumulate(np.flip(region, axis), axis), axis)
        return np.logical_or.accumulate(region, axis) & after

    return between(0) & between(1)


def expand_box(box: Slices, margin: int) -> Slices:
    rows, columns = (slice(max(side.start - margin, 0), side.stop + margin) for side in box)
    return rows, columns


def has_corners(gx: np.ndarray, gy: np.ndarray) -> bool:
    """Checks whether a region's image gradients point in several directions, as those of a logo or text do.

    This keeps a straight edge from passing for an overlay: it looks fixed even while the scene slides along it.
    """
    gradients = np.stack((gx, gy)).astype(np.float64)
    weak, strong = np.linalg.eigvalsh(gradients @ gradients.T)
    return bool(weak > 0.25 * strong)
