"""Propagates the mask of something infinitely far, such as the sky, by the cameras' rotation and by its colors."""

from collections.abc import Iterable

import cv2
import numpy as np
from jaxtyping import Bool, Float32, UInt8

from ...shared.geometry.flow import Coordinates, nearest_values
from ...shared.geometry.nearest import box_of
from ...shared.geometry.solver import cauchy_weight
from .areas import find_plain, label_components, mean_by_region
from .scene_layers.static import COLOR_NOISE
from .views import Map, PosedFrames

COLOR_BINS = 16
"""The bins of a color histogram in each channel."""
PRIOR_WEIGHT = 0.1
"""The weight of what is assumed about a pixel that no keyframe shows. A keyframe's vote has a weight of up to 1."""


def propagate_masks(
    rgb: UInt8[np.ndarray, "T H W 3"],
    views: PosedFrames,
    keyframes: list[int],
    masks: Bool[np.ndarray, "K h w"],
    frames: Iterable[int],
    *,
    fills_unseen: bool = False,
) -> Bool[np.ndarray, "T H W"]:
    """Propagates sky masks from `keyframes` to `frames`, using the cameras' rotation and the sky's colors.

    The input `masks` have the resolution of `views`. The result has that of `rgb`, and is empty outside `frames`. With
    `fills_unseen`, the sky also extends over its plain areas into directions that no keyframe shows.
    """
    carried = np.zeros(rgb.shape[:3], bool)
    if masks.any():
        odds = _color_odds(views.rgb[keyframes], masks)
        for t in frames:
            votes, weight = _vote_on_sky(views, t, keyframes, masks)
            if fills_unseen:
                areas = label_components(find_plain(views.rgb[t]))
                share = mean_by_region(areas, votes) / (mean_by_region(areas, weight) + PRIOR_WEIGHT / 10)
                votes += PRIOR_WEIGHT * share * (areas > 0)
            carried[t] = _upsample_by_color(votes / (weight + PRIOR_WEIGHT), rgb[t], odds)
    return carried


def project_at_infinity(views: PosedFrames, t: int, other: int) -> tuple[Coordinates, Bool[np.ndarray, "h w"], Map]:
    """Projects frame t's pixels into frame `other` at infinite depth, on the CPU.

    Returns their coordinates, a mask of those that are in view, and their photometric error.
    """
    uv, log_z = views.project(views.upload(np.full(views.size, np.inf)), t, other)
    u, v = uv.numpy()
    return (u, v), ~np.isnan(log_z.numpy()), views.compare_colors(t, other, uv).numpy()


def _vote_on_sky(views: PosedFrames, t: int, keyframes: list[int], masks: Bool[np.ndarray, "K h w"]) -> tuple[Map, Map]:
    """Returns, for each pixel of frame t, the votes of the keyframes that label it as sky, and the sum of all votes.

    A keyframe's vote counts only as far as it shows the same color in that viewing direction.
    """
    votes = np.zeros(views.size, np.float32)
    total_weight = np.zeros(views.size, np.float32)
    for key, mask in zip(keyframes, masks):
        at, is_inside, color_error = project_at_infinity(views, t, key)
        weight = is_inside * cauchy_weight(color_error**2, COLOR_NOISE)
        votes += weight * nearest_values(mask.view(np.uint8), at)
        total_weight += weight
    return votes, total_weight


def _upsample_by_color(
    probability: Map, rgb: UInt8[np.ndarray, "H W 3"], color_odds: Float32[np.ndarray, " B"]
) -> Bool[np.ndarray, "H W"]:
    """Upsamples a coarse sky probability to a full-resolution mask. Near the boundary, each pixel's color decides."""
    prior = cv2.resize(cv2.GaussianBlur(probability, (0, 0), 2.5), rgb.shape[1::-1])
    is_sky = np.zeros(prior.shape, bool)
    box = box_of(prior > 0)
    is_sky[box] = prior[box] * color_odds[color_bins(rgb[box])] > 1 - prior[box]
    return cv2.medianBlur(is_sky.view(np.uint8), 3).view(bool)


def _color_odds(rgb: UInt8[np.ndarray, "K h w 3"], sky: Bool[np.ndarray, "K h w"]) -> Float32[np.ndarray, " B"]:
    """Returns, for each bin of a color histogram, how many times more frequent it is in the sky than elsewhere."""
    bins = color_bins(rgb)
    inside, outside = (np.bincount(bins[mask], minlength=COLOR_BINS**3) / max(mask.sum(), 1) for mask in (sky, ~sky))
    return ((inside + 1e-5) / (outside + 1e-4)).clip(0.02, 20).astype(np.float32)


def color_bins(rgb: UInt8[np.ndarray, "*batch 3"]) -> np.ndarray:
    """Returns the index of each color in a histogram of `COLOR_BINS`³ bins."""
    red, green, blue = np.moveaxis((rgb // (256 // COLOR_BINS)).astype(np.uint16), -1, 0)
    return (red * COLOR_BINS + green) * COLOR_BINS + blue
