"""Compares a network's depth with triangulation, before either has corrected the other.

The cameras started from the network's depth, but each point is triangulated from its own flow alone. So the two agree only as far
as the flow confirms the network.
"""

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Int64

from annotate.depth.triangulate import Triangulation
from annotate.flow import warping
from shared.clip import RawDepth

MIN_POINTS = 100
MIN_RELIEF = 0.1
"""The standard deviation of the network's ln z below which a frame shows a flat scene, whose order in depth is noise."""
MAX_FRAMES = 12


def scores(raw: RawDepth, found: Triangulation, certain: Bool[np.ndarray, "K h w"]) -> dict[str, float]:
    """The mean rank correlation over frames that the network saw. There is none without parallax, or of a flat scene."""
    correlations = []
    for k, t in list(enumerate(found.frames))[:: -(-len(found.frames) // MAX_FRAMES)]:
        (network,) = warping.resized(raw.z[t : t + 1], certain.shape[1:], cv2.INTER_NEAREST_EXACT)
        known = certain[k] & (network > 0)
        if known.sum() >= MIN_POINTS and np.log(network[known]).std() >= MIN_RELIEF:
            nearness = network[known] if raw.inverse else -network[known]
            correlations.append(np.corrcoef(_ranks(nearness), _ranks(found.inverse_depth[k][known]))[0, 1])
    return {"network_agreement": float(np.mean(correlations))} if correlations else {}


def _ranks(values: Float32[np.ndarray, " N"]) -> Int64[np.ndarray, " N"]:
    """Equal values get the same rank."""
    return np.searchsorted(np.sort(values), values)
