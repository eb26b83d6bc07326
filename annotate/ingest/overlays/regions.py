"""Operations on masks that the detectors share."""

from collections.abc import Iterator

import cv2
import numpy as np
from jaxtyping import Bool

Mask = Bool[np.ndarray, "_ _"]
Slices = tuple[slice, slice]


def morphed(mask: Mask, operation: int, height: int, width: int) -> Mask:
    """One of OpenCV's morphological operations with a rectangle of about this size."""
    kernel = np.ones((height | 1, width | 1), np.uint8)
    return cv2.morphologyEx(np.ascontiguousarray(mask).view(np.uint8), operation, kernel).view(bool)


def components(mask: Mask, min_area: int) -> Iterator[tuple[Slices, Mask]]:
    """The bounding box of each connected region, and its mask within that box."""
    if np.count_nonzero(mask) < min_area:
        return
    _, labels, stats, _ = cv2.connectedComponentsWithStats(np.ascontiguousarray(mask).view(np.uint8))
    for label, (left, top, width, height, area) in enumerate(stats.tolist()):
        if label and area >= min_area:
            box = slice(top, top + height), slice(left, left + width)
            yield box, labels[box] == label


def filled(region: Mask) -> Mask:
    """The pixels that have the region on both sides, in their row and in their column."""

    def between(axis: int) -> Mask:
        after = np.flip(np.logical_or.accumulate(np.flip(region, axis), axis), axis)
        return np.logical_or.accumulate(region, axis) & after

    return between(0) & between(1)


def around(box: Slices, margin: int) -> Slices:
    rows, columns = (slice(max(side.start - margin, 0), side.stop + margin) for side in box)
    return rows, columns


def has_corners(gx: np.ndarray, gy: np.ndarray) -> bool:
    """Whether these gradients point in several directions. A line along which the scene slides looks fixed, but is not."""
    gradients = np.stack((gx, gy)).astype(np.float64)
    weak, strong = np.linalg.eigvalsh(gradients @ gradients.T)
    return bool(weak > 0.25 * strong)
