"""Finds the plain and the connected areas of an image, and computes statistics over them."""

import cv2
import numpy as np
from jaxtyping import Bool, UInt8

MAX_GRADIENT = 14
"""The largest difference within three pixels of a plain area, in gray levels."""

Mask = Bool[np.ndarray, "h w"]


def find_plain(rgb: UInt8[np.ndarray, "h w 3"]) -> Mask:
    return cv2.morphologyEx(rgb, cv2.MORPH_GRADIENT, np.ones((3, 3), np.uint8)).max(-1) < MAX_GRADIENT


def mean_by_region(ids: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Gives each pixel the mean of `values` over all pixels with its ID."""
    return (np.bincount(ids.ravel(), values.ravel()) / np.bincount(ids.ravel()).clip(1))[ids]


def label_components(mask: Mask) -> np.ndarray:
    return cv2.connectedComponents(mask.view(np.uint8), connectivity=4)[1]


def erode(mask: Mask, radius_px: int) -> Mask:
    return cv2.erode(mask.view(np.uint8), np.ones((2 * radius_px + 1,) * 2, np.uint8)) > 0


def quantile(values: np.ndarray, share: float = 0.5) -> float:
    """Returns a quantile, by default the median, or 0 if there are no values."""
    return float(np.quantile(values, share)) if values.size else 0.0
