"""Carries the mask of something infinitely far from a few frames to others, by the cameras' rotation and by its colors."""

from collections.abc import Iterable

import cv2
import numpy as np
from jaxtyping import Bool, Float32, UInt8

from ...shared.geometry.nearest import box_of
from ...shared.geometry.solver import cauchy_weight
from ..flow import warping
from .scene_layers.static import COLOR_NOISE
from .views import Map, PosedFrames

COLOR_BINS = 16
"""The bins of a color histogram in each channel."""


def carry(
    rgb: UInt8[np.ndarray, "T H W 3"],
    views: PosedFrames,
    keys: list[int],
    masks: Bool[np.ndarray, "K h w"],
    frames: Iterable[int],
) -> Bool[np.ndarray, "T H W"]:
    """The masks of `frames` at full size, from the `masks` of the frames `keys` at the size of `views`. Other frames are empty."""
    carried = np.zeros(rgb.shape[:3], bool)
    if masks.any():
        odds = _color_odds(views.rgb[keys], masks)
        for t in frames:
            carried[t] = _refine(_vote(views, t, keys, masks), rgb[t], odds)
    return carried


def rotate(views: PosedFrames, t: int, other: int) -> tuple[warping.Coordinates, Bool[np.ndarray, "h w"]]:
    """Where another frame shows what is infinitely far behind the pixels of frame t, and whether that is inside it."""
    at, log_z = views.project(np.full(views.size, np.inf, np.float32), t, other)
    return at, ~np.isnan(log_z)


def _vote(views: PosedFrames, t: int, keys: list[int], masks: Bool[np.ndarray, "K h w"]) -> Map:
    """The share of the `keys` frames that call each pixel of frame t sky. A frame votes where it shows the same color."""
    votes = np.zeros(views.size, np.float32)
    total = np.full(views.size, 0.1, np.float32)
    for key, mask in zip(keys, masks):
        at, is_inside = rotate(views, t, key)
        weight = is_inside * cauchy_weight(views.compare_colors(t, key, at) ** 2, COLOR_NOISE)
        votes += weight * warping.nearest_values(mask.view(np.uint8), at)
        total += weight
    return votes / total


def _refine(share: Map, rgb: UInt8[np.ndarray, "H W 3"], odds: Float32[np.ndarray, " B"]) -> Bool[np.ndarray, "H W"]:
    """The sky at full size from a coarse estimate of it, 0 to 1. Near its boundary the color decides."""
    near = cv2.resize(cv2.GaussianBlur(share, (0, 0), 2.5), rgb.shape[1::-1])
    likely = np.zeros(near.shape, bool)
    box = box_of(near > 0)
    likely[box] = near[box] * odds[color_bins(rgb[box])] > 1 - near[box]
    return cv2.medianBlur(likely.view(np.uint8), 3).view(bool)


def _color_odds(rgb: UInt8[np.ndarray, "K h w 3"], sky: Bool[np.ndarray, "K h w"]) -> Float32[np.ndarray, " B"]:
    """For each bin of colors, how many times more frequent it is in the sky than elsewhere."""
    bins = color_bins(rgb)
    inside, outside = (np.bincount(bins[mask], minlength=COLOR_BINS**3) / max(mask.sum(), 1) for mask in (sky, ~sky))
    return ((inside + 1e-5) / (outside + 1e-4)).clip(0.02, 20).astype(np.float32)


def color_bins(rgb: UInt8[np.ndarray, "*batch 3"]) -> np.ndarray:
    """The index of each color in a histogram of `COLOR_BINS`³ bins."""
    red, green, blue = np.moveaxis((rgb // (256 // COLOR_BINS)).astype(np.uint16), -1, 0)
    return (red * COLOR_BINS + green) * COLOR_BINS + blue
