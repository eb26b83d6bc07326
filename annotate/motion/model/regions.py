"""Judges the connected regions of a mask by whether their vectors explain the later frame better than no motion."""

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
DEPTH_NOISE = 0.02
"""How much a good model's depth of an object varies between frames, as a share of that depth."""
MAX_DEPTH_ERROR = 0.06
"""A point that misses a surface by this share of its depth is on another one. A larger miss says no more."""
HALO_REACH = 0.04
"""How far a model may blur an object's vectors into the background, as a share of the image's longer side."""


def judge(pair: FramePair, mask: Mask, vectors: Float32[np.ndarray, "H W 3"]) -> tuple[Mask, Mask]:
    """Returns the regions of a mask whose motion the video confirms, and those whose motion it does not refute."""
    mask = _drop_resting_pixels(pair, mask, vectors)
    if not mask.any():
        return mask, mask
    regions = _number_with_halos_apart(mask, pair.z[pair.start])
    pixels = pixels_of(mask)
    ratios = compare_with_standing_still(pair, pixels, vectors[pixels], regions[pixels])[regions]
    return mask & (ratios > CONFIRMED_RATIO), mask & (ratios > REFUTED_RATIO)


def keep_new(mask: Mask, known: Mask) -> Mask:
    """Keeps the regions of which less than half is `known`."""
    regions = number(mask)
    return mask & (average(known.ravel(), regions.ravel()) < 0.5)[regions]


def _number_with_halos_apart(mask: Mask, z: Float32[np.ndarray, "H W"]) -> Int32[np.ndarray, "H W"]:
    """Numbers the regions of a mask. The background around an outline, where a model blurs its vectors, is its own."""
    side = 2 * round(HALO_REACH * max(z.shape)) + 1
    nearest_z = cv2.erode(np.where(mask, z, np.float32("inf")), np.ones((side, side), np.uint8))
    is_halo = mask & (z / STEP_RATIO > nearest_z)
    in_front = number(mask & ~is_halo)
    return np.where(is_halo, number(is_halo) + in_front.max(), in_front)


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


def compare_with_standing_still(
    pair: FramePair, pixels: Pixels, vectors: Float[np.ndarray, "N 3"], regions: Int32[np.ndarray, " N"]
) -> Float[np.ndarray, " R"]:
    """Returns for each region how many times worse the later frame's colors and depths fit it if it does not move."""
    points = pair.unproject(pixels)
    static_colors, static_depths, is_place_seen = _measure_errors(pair, pixels, points)
    moved_colors, moved_depths, is_end_seen = _measure_errors(pair, pixels, points + vectors)

    # Nothing contradicts a point that moves out of sight, so it only counts whether it has left its place.
    vanishes = is_place_seen & ~is_end_seen
    moved_colors = np.where(vanishes, static_colors, moved_colors)
    moved_depths = np.where(vanishes, 0, moved_depths)

    is_judged = pair.is_inside(pair.project(points)[0])
    color_ratios, depth_ratios = (
        (average(static, regions, is_judged) + noise) / (average(moved, regions, is_judged) + noise)
        for static, moved, noise in (
            (static_colors, moved_colors, COLOR_NOISE),
            (static_depths, moved_depths, DEPTH_NOISE),
        )
    )
    return color_ratios * depth_ratios


def _measure_errors(
    pair: FramePair, pixels: Pixels, points: Float[np.ndarray, "N 3"]
) -> tuple[Float[np.ndarray, " N"], Float[np.ndarray, " N"], Bool[np.ndarray, " N"]]:
    """Returns the color and depth errors if the pixels are at `points` in the later frame, and which are in sight."""
    uv, z = pair.project(points)
    later_z = pair.z[pair.end][pair.nearest_pixels(uv)]
    depth_errors = (later_z - z) / pair.z[pair.start][pixels]
    is_hidden = (later_z > 0) & (depth_errors < -MAX_DEPTH_ERROR)
    color_errors = np.sqrt(pair.color_errors(pixels, uv))
    return color_errors, np.abs(depth_errors).clip(max=MAX_DEPTH_ERROR), pair.is_inside(uv) & ~is_hidden


def number(mask: Mask) -> Int32[np.ndarray, "H W"]:
    """Numbers the connected regions of a mask from 1. Other pixels get 0."""
    regions = np.zeros(mask.shape, np.int32)
    ndimage.label(mask, output=regions)
    return regions


def average(values: np.ndarray, regions: np.ndarray, counts: np.ndarray | None = None) -> Float[np.ndarray, " R"]:
    """Returns the mean of each region's values, over the pixels that count. It is 0 if none does."""
    weights = np.ones(len(values)) if counts is None else counts
    return np.bincount(regions, values * weights) / np.bincount(regions, weights).clip(min=1)
