"""Judges the connected regions of a mask, so that a blob of noise is not taken for a moving object."""

import cv2
import numpy as np
from jaxtyping import Bool, Float, Float32, Int32
from scipy import ndimage

from ....shared.labels.pixel_filter import STEP_RATIO
from . import matching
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
MAX_EDGE_SHARE = 0.8
"""A region is only a seam if more than this share of it lies within three pixels of a depth edge."""
_EDGE_WINDOW = np.ones((7, 7), np.uint8)
"""A model's vectors and its depth may end a few pixels apart."""


def keep_plausible(pair: FramePair, mask: Mask, vectors: Float32[np.ndarray, "H W 3"]) -> Mask:
    """Keeps the regions whose motion the video confirms, and those that look like an object unless it refutes them.

    Noise fades out over a continuous surface, whereas an object's vectors end where its depth does.
    """
    mask = _drop_resting_pixels(pair, _drop_halo(mask, pair.z[pair.start]), vectors)
    if not mask.any():
        return mask
    regions = number(mask)
    pixels = pixels_of(mask)
    ratios = _compare_with_standing_still(pair, pixels, vectors[pixels], regions[pixels])
    is_kept = (ratios > CONFIRMED_RATIO) | (_look_like_objects(regions, pair.z[pair.start]) & (ratios > REFUTED_RATIO))
    return mask & is_kept[regions]


def keep_new(mask: Mask, known: Mask) -> Mask:
    """Keeps the regions of which less than half is `known`."""
    regions = number(mask)
    return mask & (average(known.ravel(), regions.ravel()) < 0.5)[regions]


def _drop_halo(mask: Mask, z: Float32[np.ndarray, "H W"]) -> Mask:
    """Removes the background that a region covers just outside an object's outline, where a model blurs its vectors."""
    is_near_boundary = cv2.erode(mask.view(np.uint8), _EDGE_WINDOW) == 0
    nearest_z = cv2.erode(np.where(mask, z, np.float32("inf")), _EDGE_WINDOW)
    return mask & ~(is_near_boundary & (z / STEP_RATIO > nearest_z))


def _drop_resting_pixels(pair: FramePair, mask: Mask, vectors: Float32[np.ndarray, "H W 3"]) -> Mask:
    """Removes the pixels whose colors stay in place, and do not follow their vectors, as with noise on a floor."""
    if not mask.any():
        return mask
    pixels = pixels_of(mask)
    points = pair.unproject(pixels)
    (static_uv, _), (moved_uv, _) = pair.project(points), pair.project(points + vectors[pixels])
    errors, matches = matching.compare_windows(pair, pixels, [static_uv, moved_uv])

    remaining = mask.copy()
    remaining[pixels] = ~(matches[:, 0] & (errors[:, 0] < REFUTED_RATIO**2 * errors[:, 1]))
    return remaining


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
        color_error = average(color_errors, regions, is_judged) + COLOR_NOISE
        depth_error = average(depth_errors.clip(max=MAX_DEPTH_ERROR), regions, is_judged) + DEPTH_NOISE
        return color_error * depth_error

    return measure_error(*if_static) / measure_error(*if_moved)


def _look_like_objects(regions: Int32[np.ndarray, "H W"], z: Float32[np.ndarray, "H W"]) -> Bool[np.ndarray, " R"]:
    """Marks the regions around which the depth steps back or the sky begins, unless they are a seam along that edge."""
    is_inside = regions > 0
    is_boundary = is_inside & (cv2.erode(is_inside.view(np.uint8), np.ones((3, 3), np.uint8)) == 0)

    known_z = _with_far_sky(z)
    nearest_inside = cv2.erode(np.where(is_inside, known_z, np.inf), _EDGE_WINDOW)
    farthest_outside = cv2.dilate(known_z * ~is_inside, _EDGE_WINDOW)
    is_step = farthest_outside / STEP_RATIO > nearest_inside
    is_outlined = average(is_step.ravel(), regions.ravel(), is_boundary.ravel()) >= MIN_OUTLINED_SHARE

    # Networks are noisiest along depth edges, so a region must also have an interior.
    return is_outlined & (average(near_depth_edge(z).ravel(), regions.ravel()) < MAX_EDGE_SHARE)


def near_depth_edge(z: Float32[np.ndarray, "H W"]) -> Mask:
    """Marks the pixels within three pixels of a step in depth, or of the sky."""
    known_z = _with_far_sky(z)
    return cv2.dilate(known_z, _EDGE_WINDOW) / STEP_RATIO > cv2.erode(known_z, _EDGE_WINDOW)


def _with_far_sky(z: Float32[np.ndarray, "H W"]) -> Float32[np.ndarray, "H W"]:
    return np.where(z > 0, z, np.finfo(np.float32).max)


def number(mask: Mask) -> Int32[np.ndarray, "H W"]:
    """Numbers the connected regions of a mask from 1. Other pixels get 0."""
    regions = np.zeros(mask.shape, np.int32)
    ndimage.label(mask, output=regions)
    return regions


def average(values: np.ndarray, regions: np.ndarray, counts: np.ndarray | None = None) -> Float[np.ndarray, " R"]:
    """Returns the mean of each region's values, over the pixels that count. It is 0 if none does."""
    weights = np.ones(len(values)) if counts is None else counts
    return np.bincount(regions, values * weights) / np.bincount(regions, weights).clip(min=1)
