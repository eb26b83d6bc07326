"""Scores a network's depth against evidence that the network did not use. `curate` decides by these scores."""

import math
from collections.abc import Sequence
from itertools import pairwise

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int64

from ...shared.clip import RawDepth
from ...shared.geometry import filters, stacks
from ..cameras.geometry.triangulate import Triangulation
from .scene_layers import static
from .views import PosedFrames

MIN_POINTS = 100
"""The fewest points from which a scale is fitted, or a score is measured."""
MIN_RELIEF = 0.1
"""The standard deviation of log depth below which a frame shows a flat scene, whose depth order is noise."""
MAX_FRAMES = 12
HELD_OUT_FRAMES = 5
MAX_ERROR = 0.5
"""Differences of ln z are clipped here, so that a few pixels do not decide the score."""
CONTRADICTION = 0.3
"""The difference of ln z between two frames (a factor of 1.35) above which a region is wrong in one of them."""


def score_depth_order(
    raw: RawDepth, triangulation: Triangulation, is_reliable: Bool[np.ndarray, "K h w"]
) -> dict[str, float]:
    """Measures whether the depth network and triangulation agree on which points are near and which are far.

    Returns their mean rank correlation as `network_agreement`, or no score without parallax or in a flat scene.
    """
    # The network's depth was a prior of the cameras, but each point is triangulated from its own flow alone.
    correlations = []
    stride = math.ceil(len(triangulation.frames) / MAX_FRAMES)
    for k, t in list(enumerate(triangulation.frames))[::stride]:
        (network_z,) = stacks.resized(raw.z[t : t + 1], is_reliable.shape[1:], cv2.INTER_NEAREST_EXACT)
        is_usable = is_reliable[k] & (network_z > 0)
        if is_usable.sum() >= MIN_POINTS and np.log(network_z[is_usable]).std() >= MIN_RELIEF:
            nearness = network_z[is_usable] if raw.inverse else -network_z[is_usable]
            correlations.append(np.corrcoef(_ranks(nearness), _ranks(triangulation.inverse_depth[k][is_usable]))[0, 1])
    return {"network_agreement": float(np.mean(correlations))} if correlations else {}


def score_multiview_consistency(
    log_z: static.Maps, frames: Sequence[int], views: PosedFrames
) -> tuple[dict[str, float], static.Maps]:
    """Measures how well the log depth maps of different frames agree, by warping a few of them into the other frames.

    Returns two values. The first holds the mean error as `depth_held_out`, unless the frames overlap too little. The
    second has an error map for each frame, which is 0 except in regions where frames contradict each other, such as a
    window pane. Those regions are discounted in the mean, and the maps serve to lower their confidence.
    """
    references = static.choose_reference_frames(len(frames), HELD_OUT_FRAMES)
    spans = list(pairwise(references))
    pairs = [(end, k) for span in spans for end in span for k in range(span[0], span[1] + 1) if k != end]
    maps = views.upload(log_z)
    errors = []
    contradictions = np.zeros_like(log_z)
    for batch in filters.batches(len(pairs), math.prod(views.size), maps.device):
        sources, targets = np.array(pairs[batch]).T
        differences = views.warp(filters.take(maps, sources), np.array(frames)[sources], np.array(frames)[targets])
        differences -= filters.take(maps, targets)

        # A contradiction is large over a region, and not just at an edge.
        sizes = filters.median(differences.nan_to_num(0), 5).abs_()
        for pair, difference, size in zip(pairs[batch], filters.download(differences), filters.download(sizes)):
            contradiction = size * (size > CONTRADICTION)
            contradictions[pair[1]] = np.maximum(contradictions[pair[1]], contradiction)
            is_valid = np.isfinite(difference)
            if pair in spans and is_valid.sum() >= MIN_POINTS:
                errors.append(
                    _mean_error(np.abs(difference[is_valid]).clip(max=MAX_ERROR), contradiction[is_valid] == 0)
                )

    scores = {"depth_held_out": float(np.mean(errors))} if errors else {}
    return scores, contradictions


def _mean_error(errors: Float32[np.ndarray, " N"], is_counted: Bool[np.ndarray, " N"]) -> float:
    """Computes a robust mean of depth errors, which ignores the outliers where `is_counted` is false.

    The result has a floor that grows with the median of all errors, so depth that is poor everywhere still scores
    badly. It never exceeds the plain mean.
    """
    counted_mean = errors.sum(where=is_counted) / max(is_counted.sum(), 1)

    # median / ln 2 is the mean of an exponential distribution with that median.
    return float(min(max(counted_mean, np.median(errors) / np.log(2)), errors.mean()))


def _ranks(values: Float32[np.ndarray, " N"]) -> Int64[np.ndarray, " N"]:
    """Returns the rank of each value. Equal values get the same rank."""
    return np.searchsorted(np.sort(values), values)
