"""Measures a network's depth against evidence that it did not use. The results are scores, by which `curate` decides."""

from collections.abc import Sequence
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int64

from ...shared.clip import RawDepth
from ..cameras.triangulate import Triangulation
from ..flow import warping
from .scene_layers import static
from .views import Map, PosedFrames

MIN_POINTS = 100
"""The fewest points from which a scale is fitted, or a score is measured."""
MIN_RELIEF = 0.1
"""The standard deviation of the network's ln z below which a frame shows a flat scene, whose order in depth is noise."""
MAX_FRAMES = 12
HELD_OUT_FRAMES = 5
MAX_ERROR = 0.5
"""Differences of ln z are clipped here, so that a few pixels do not decide the score."""
CONTRADICTION = 0.3
"""The difference of ln z between two frames (a factor of 1.35) above which a region is wrong in one of them."""


def compare_order(raw: RawDepth, found: Triangulation, certain: Bool[np.ndarray, "K h w"]) -> dict[str, float]:
    """The mean rank correlation of the network's depth and triangulated depth; absent without parallax, or in a flat scene.

    The network's depth was a prior of the cameras, but each point is triangulated from its own flow alone.
    """
    correlations = []
    for k, t in list(enumerate(found.frames))[:: -(-len(found.frames) // MAX_FRAMES)]:
        (network,) = warping.resized(raw.z[t : t + 1], certain.shape[1:], cv2.INTER_NEAREST_EXACT)
        known = certain[k] & (network > 0)
        if known.sum() >= MIN_POINTS and np.log(network[known]).std() >= MIN_RELIEF:
            nearness = network[known] if raw.inverse else -network[known]
            correlations.append(np.corrcoef(_ranks(nearness), _ranks(found.inverse_depth[k][known]))[0, 1])
    return {"network_agreement": float(np.mean(correlations))} if correlations else {}


def compare_views(
    log_z: static.Maps, frames: Sequence[int], views: PosedFrames
) -> tuple[dict[str, float], static.Maps]:
    """Compares the seen frames before they are merged: each with a few others, which the cameras carry to it.

    Returns the score `depth_held_out`, and the error of ln z in the regions that another frame contradicts, 0 elsewhere. Such a
    region, as a window may be, loses its own confidence and is left out of the score.
    """
    anchors = static.choose_anchors(len(frames), HELD_OUT_FRAMES)
    errors = []
    regional = np.zeros_like(log_z)
    for first, last in pairwise(anchors):
        between = [(end, k) for end in (first, last) for k in range(first, last + 1) if k != end]
        for source, k in between:
            difference = views.warp(log_z[source], frames[source], frames[k]) - log_z[k]
            contradiction = _find_contradiction(difference)
            regional[k] = np.maximum(regional[k], contradiction)
            if (source, k) == (first, last) and (known := np.isfinite(difference)).sum() >= MIN_POINTS:
                errors.append(_mean_error(np.abs(difference[known]).clip(max=MAX_ERROR), contradiction[known] == 0))
    return {"depth_held_out": float(np.mean(errors))} if errors else {}, regional


def _find_contradiction(difference: Map) -> Map:
    """The size of a difference of ln z where it is large over a whole region, and 0 elsewhere. The median ignores depth edges."""
    size = np.abs(cv2.medianBlur(np.nan_to_num(difference).astype(np.float32), 5))
    return size * (size > CONTRADICTION)


def _mean_error(errors: Float32[np.ndarray, " N"], is_counted: Bool[np.ndarray, " N"]) -> float:
    """The mean of the counted errors, but at least the mean of an exponential distribution with the median of all.

    So leaving out regions helps only where the rest is clearly better, and does not help depth that is poor everywhere.
    """
    counted = errors.sum(where=is_counted) / max(is_counted.sum(), 1)
    return float(min(max(counted, np.median(errors) / np.log(2)), errors.mean()))


def _ranks(values: Float32[np.ndarray, " N"]) -> Int64[np.ndarray, " N"]:
    """The rank of each value. Equal values get the same rank."""
    return np.searchsorted(np.sort(values), values)
