"""Judges the connected regions of a mask, so that a blob of noise is not taken for a moving object."""

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Int32
from scipy import ndimage

from ....shared.labels.pixel_filter import STEP_RATIO
from .frame_pair import FramePair, Pixels, pixels_of

Mask = Bool[np.ndarray, "H W"]

CONFIRMED_RATIO = 1.5
"""The video confirms a region if staying in place leaves this many times the error that its vectors leave."""
REFUTED_RATIO = 0.5
"""Below this ratio, the video refutes the region."""
COLOR_NOISE = 2.0
"""The error of colors, in 8-bit levels, below which one hypothesis cannot fit better than another."""
DEPTH_NOISE = 0.002
"""The same for depth, as a share of the depth."""
MAX_DEPTH_ERROR = 0.06
"""A point that misses a surface by this share of its depth is on another one. A larger miss says no more."""
MIN_OUTLINED_SHARE = 0.5
"""A region has the outline of an object if this share of its boundary lies in front of what surrounds it."""


def keep_plausible(pair: FramePair, mask: Mask, vectors: Float32[np.ndarray, "H W 3"]) -> Mask:
    """Keeps the regions whose motion the video confirms, and those that look like an object unless it refutes them.

    Noise fades out over a continuous surface, whereas an object's vectors end where its depth does.
    """
    if not mask.any():
        return mask
    regions = _number(mask)
    pixels = pixels_of(mask)
    ratios = _compare_with_standing_still(pair, pixels, vectors[pixels], regions[pixels])
    is_outlined = _measure_outlined_shares(regions, pair.z[pair.start]) >= MIN_OUTLINED_SHARE
    is_kept = (ratios > CONFIRMED_RATIO) | (is_outlined & (ratios > REFUTED_RATIO))
    return mask & is_kept[regions]


def keep_covered(mask: Mask, cover: Mask, *, min_share: float) -> Mask:
    """Keeps the regions of which `cover` marks at least this share."""
    regions = _number(mask)
    return mask & (_average(cover.ravel(), regions.ravel()) >= min_share)[regions]


def _compare_with_standing_still(
    pair: FramePair, pixels: Pixels, vectors: Float[np.ndarray, "N 3"], regions: Int32[np.ndarray, " N"]
) -> Float[np.ndarray, " R"]:
    """Returns for each region how many times worse the later frame's colors and depths fit it if it does not move."""
    points = pair.unproject(pixels)
    if_static, if_moved = pair.project(points), pair.project(points + vectors)
    is_judged = pair.is_inside(if_static[0]) & pair.is_inside(if_moved[0])

    def measure_error(uv: np.ndarray, z: np.ndarray) -> np.ndarray:
        color_errors = np.sqrt(pair.color_errors(pixels, uv))
        depth_errors = np.abs(pair.z[pair.end][pair.nearest_pixels(uv)] - z) / points[:, 2]
        color_error = _average(color_errors, regions, is_judged) + COLOR_NOISE
        depth_error = _average(depth_errors.clip(max=MAX_DEPTH_ERROR), regions, is_judged) + DEPTH_NOISE
        return color_error * depth_error

    return measure_error(*if_static) / measure_error(*if_moved)


def _measure_outlined_shares(regions: Int32[np.ndarray, "H W"], z: Float32[np.ndarray, "H W"]) -> np.ndarray:
    """Returns for each region the share of its boundary at which the depth steps back, or the sky begins."""
    is_inside = regions > 0
    is_boundary = is_inside & (cv2.erode(is_inside.view(np.uint8), np.ones((3, 3), np.uint8)) == 0)

    # A model's vectors and its depth may end a few pixels apart.
    window = np.ones((7, 7), np.uint8)
    known_z = np.where(z > 0, z, np.finfo(np.float32).max)
    nearest_inside = cv2.erode(np.where(is_inside, known_z, np.inf), window)
    farthest_outside = cv2.dilate(known_z * ~is_inside, window)
    is_step = farthest_outside / STEP_RATIO > nearest_inside
    return _average(is_step.ravel(), regions.ravel(), is_boundary.ravel())


def _number(mask: Mask) -> Int32[np.ndarray, "H W"]:
    regions = np.zeros(mask.shape, np.int32)
    ndimage.label(mask, output=regions)
    return regions


def _average(values: np.ndarray, regions: np.ndarray, counts: np.ndarray | None = None) -> Float[np.ndarray, " R"]:
    """Returns the mean of each region's values, over the pixels that count. It is 0 if none does."""
    weights = np.ones(len(values)) if counts is None else counts
    return np.bincount(regions, values * weights) / np.bincount(regions, weights).clip(min=1)
