"""Compares two frames along their flow. Forward and backward flow can agree on a wrong match, and only the frames show that."""

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from .fields import Field, read_along

WINDOW_PX = 7
NOISE = 0.5
"""The photometric error that rounding and compression leave of a true match, in gray levels."""

Gray = UInt8[np.ndarray, "H W"]
Map = Float32[np.ndarray, "H W"]


def error(first: Gray, second: Gray, flow: Field) -> Map:
    """The photometric error of the window around each pixel, in gray levels. A change of brightness does not count."""
    return contrast(read_along(second.astype(np.float32), flow) - first)


def contrast(image: Map) -> Map:
    """The standard deviation in the window around each pixel. The finest detail is left out, because warping blurs it."""
    smooth = cv2.GaussianBlur(image, (3, 3), 0)
    mean = cv2.blur(smooth, (WINDOW_PX, WINDOW_PX))
    variance = cv2.blur(smooth * smooth, (WINDOW_PX, WINDOW_PX)) - mean * mean
    return np.sqrt(variance.clip(min=0)) + NOISE


def agreement(first: Gray, second: Gray, flow: Field) -> Map:
    """Near 1 where the flow matches two windows, and near 0 where their error exceeds their contrast."""
    relative = error(first, second, flow) / (contrast(first.astype(np.float32)) + 4 * NOISE)
    return np.exp(-(relative**2))
