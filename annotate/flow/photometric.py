"""Compares two frames along their flow.

Forward and backward flow can agree on a wrong match, and only the frames show that.
"""

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from ...shared.geometry.flow import Field, read_along

WINDOW_PX = 7
NOISE = 0.5
"""The photometric error that rounding and compression leave of a true match, in gray levels."""

Gray = UInt8[np.ndarray, "H W"]
Map = Float32[np.ndarray, "H W"]


def error(first: Gray, second: Gray, flow: Field) -> Map:
    """Returns the photometric error around each pixel in gray levels, ignoring changes of brightness."""
    return contrast(read_along(second.astype(np.float32), flow) - first)


def contrast(image: Map) -> Map:
    """Returns the local standard deviation plus `NOISE`. The finest detail is left out, because warping blurs it."""
    smooth = cv2.GaussianBlur(image, (3, 3), 0)
    mean = cv2.blur(smooth, (WINDOW_PX, WINDOW_PX))
    variance = cv2.blur(smooth * smooth, (WINDOW_PX, WINDOW_PX)) - mean * mean
    return np.sqrt(variance.clip(min=0)) + NOISE


def agreement(first: Gray, second: Gray, flow: Field) -> Map:
    """Scores each flow vector: near 1 if its two patches match, and near 0 if their error is twice their contrast."""
    relative = error(first, second, flow) / (contrast(first.astype(np.float32)) + 4 * NOISE)
    return np.exp(-(relative**2))
