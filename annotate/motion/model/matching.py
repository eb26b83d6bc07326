"""Finds out whether a later frame shows a pixel's surroundings at a given position."""

import cv2
import numpy as np
from jaxtyping import Bool, Float

from .frame_pair import FramePair, Pixels, Positions

WINDOWS_PER_SIDE = 50
"""Colors are compared in windows, of which this many fit along the image's longer side."""
MAX_COLOR_ERROR = 0.5
"""A window matches if its color error is below this share of its own contrast. A plain window never matches."""
_ROUNDING_VARIANCE = 0.5


def compare_windows(
    pair: FramePair, pixels: Pixels, candidates: list[Positions]
) -> tuple[Float[np.ndarray, "N C"], Bool[np.ndarray, "N C"]]:
    """Returns for each pixel and candidate position the squared color error of its window, and whether it matches."""
    colors = pair.rgb[pair.start][pixels].astype(np.float32)
    moments = _average_in_windows(np.column_stack((np.square(colors).mean(-1), colors)), pixels, pair)
    variance = moments[:, 0] - np.square(moments[:, 1:]).mean(-1)

    errors = _average_in_windows(np.column_stack([pair.color_errors(pixels, uv) for uv in candidates]), pixels, pair)
    errors += _ROUNDING_VARIANCE
    return errors, errors < MAX_COLOR_ERROR**2 * variance[:, None]


def _average_in_windows(values: Float[np.ndarray, "N C"], pixels: Pixels, pair: FramePair) -> Float[np.ndarray, "N C"]:
    """Replaces each pixel's values by their mean over those of the given pixels that are near it."""
    side = max(5, max(pair.z.shape[1:]) // WINDOWS_PER_SIDE | 1)
    rows, columns = (axis - axis.min() for axis in pixels)
    image = np.zeros((rows.max() + 1, columns.max() + 1, values.shape[1] + 1), np.float32)
    image[rows, columns] = np.column_stack((values, np.ones(len(values))))
    sums = cv2.blur(image, (side, side), borderType=cv2.BORDER_CONSTANT)[rows, columns]
    return sums[:, :-1] / sums[:, -1:]
