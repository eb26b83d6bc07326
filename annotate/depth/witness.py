"""Measures a network's depth against evidence that it did not use. The results are scores, by which `curate` decides."""

from collections.abc import Sequence
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int64

from annotate.depth.layers import static
from annotate.depth.triangulate import Triangulation
from annotate.depth.views import PosedFrames
from annotate.flow import warping
from shared.clip import RawDepth

MIN_POINTS = 100
MIN_RELIEF = 0.1
"""The standard deviation of the network's ln z below which a frame shows a flat scene, whose order in depth is noise."""
MAX_FRAMES, HELD_OUT_FRAMES = 12, 5
MAX_ERROR = 0.5
"""A larger difference of ln z says no more."""


def compare_order(raw: RawDepth, found: Triangulation, certain: Bool[np.ndarray, "K h w"]) -> dict[str, float]:
    """The mean rank correlation of the network and triangulation. There is none without parallax, or of a flat scene.

    The cameras started from the network's depth, but each point is triangulated from its own flow alone.
    """
    correlations = []
    for k, t in list(enumerate(found.frames))[:: -(-len(found.frames) // MAX_FRAMES)]:
        (network,) = warping.resized(raw.z[t : t + 1], certain.shape[1:], cv2.INTER_NEAREST_EXACT)
        known = certain[k] & (network > 0)
        if known.sum() >= MIN_POINTS and np.log(network[known]).std() >= MIN_RELIEF:
            nearness = network[known] if raw.inverse else -network[known]
            correlations.append(np.corrcoef(_ranks(nearness), _ranks(found.inverse_depth[k][known]))[0, 1])
    return {"network_agreement": float(np.mean(correlations))} if correlations else {}


def compare_views(log_z: static.Maps, frames: Sequence[int], views: PosedFrames) -> dict[str, float]:
    """The mean difference of ln z between each seen frame and the next, carried there by the cameras, before they are merged."""
    errors = []
    for k, other in pairwise(static.choose_anchors(len(frames), HELD_OUT_FRAMES)):
        difference = np.abs(views.warp(log_z[k], frames[k], frames[other]) - log_z[other])
        if np.count_nonzero(np.isfinite(difference)) >= MIN_POINTS:
            errors.append(np.nanmean(np.minimum(difference, MAX_ERROR)))
    return {"depth_held_out": float(np.mean(errors))} if errors else {}


def _ranks(values: Float32[np.ndarray, " N"]) -> Int64[np.ndarray, " N"]:
    """Equal values get the same rank."""
    return np.searchsorted(np.sort(values), values)
