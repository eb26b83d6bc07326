"""Estimates the error of depth that must keep its values, such as imported depth.

The evidence is the parallax, and the depth of the other frames. Where there is no evidence, as on a moving object, the
depth is assumed to be as uncertain as that of our own networks.
"""

import math

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float32

from ...shared.clip import Depth
from ...shared.geometry import filters, stacks
from ..cameras.geometry.triangulate import Triangulation
from ..cameras.inputs.rough_depth import to_log
from . import scores as depth_scores
from .scene_layers import correction
from .scene_layers.correction import NETWORK_SIGMA, Batch
from .views import PosedFrames

_RADIUS = 0.025
"""The radius within which points at a similar depth share their evidence, as a share of the long side."""
_MAX_RATIO = 3.0
"""Ratios between the given and the triangulated depth are clipped here, so that failed flow cannot outvote the rest."""


def estimate_sigma(
    views: PosedFrames, depth: Depth, triangulation: Triangulation, is_static: Bool[np.ndarray, "T h w"]
) -> tuple[Float32[np.ndarray, "T h w"], dict[str, float]]:
    """Estimates the uncertainty of a clip's depth, by comparing it with triangulation and with the other frames.

    Returns the standard deviation of log depth on the grid of the triangulation, and the score `depth_held_out`.

    Args:
        views: The frames and their cameras.
        depth: The depth to judge, in the unit of the cameras.
        triangulation: The triangulated points of all frames.
        is_static: The grid points that show the static scene.
    """
    _, rows, columns = is_static.shape
    log_z = to_log(stacks.resized(depth.z, (rows, columns), cv2.INTER_NEAREST_EXACT) * is_static)
    views = views.resize((2 * rows, 2 * columns))
    precision = correction.find_usable_precision(log_z, triangulation, views)

    # If two frames contradict each other, both are uncertain until the parallax shows which of them is right.
    scores, contradiction = depth_scores.score_multiview_consistency(
        log_z, triangulation.frames, views.resize((rows, columns))
    )
    sigma = np.maximum(contradiction, np.float32(NETWORK_SIGMA))
    triangulated = np.flatnonzero(precision.any((1, 2)))
    for batch in filters.batches(len(triangulated), math.prod(views.size), views.frames.device):
        ts = triangulated[batch]
        maps = correction.fill_with_median(log_z[ts]), triangulation.inverse_depth[ts], precision[ts], sigma[ts]
        measured = filters.download(_compare_with_parallax(*map(views.upload, maps)))
        sigma[ts] = np.where(np.isfinite(log_z[ts]), measured, sigma[ts])
    return sigma, scores


def _compare_with_parallax(log_z: Batch, inverse_depth: Batch, precision: Batch, prior_sigma: Batch) -> Batch:
    """Estimates the per-pixel error of depth maps without holes, by comparing them with triangulated depth.

    Returns the standard deviation of `log_z`. It falls back to `prior_sigma` where there is little parallax.
    `inverse_depth` and `precision` come from the triangulation.
    """
    log_ratio = (inverse_depth * log_z.exp()).clamp(1 / _MAX_RATIO, _MAX_RATIO).log()

    # A point is evidence if either depth implies a clear parallax. At a weight of 1, it counts as much as a network.
    nearer_inverse_depth = inverse_depth.maximum((-log_z).exp())
    weight = precision * (nearer_inverse_depth * NETWORK_SIGMA) ** 2

    # The noise of flow cancels out among neighbors, but an error of the depth does not.
    total, support = correction.blur_by_depth(torch.stack((weight * log_ratio, weight), 1), log_z, _RADIUS).unbind(1)
    support = support.clamp(min=1e-6)
    error = total / support
    prior_weight = (NETWORK_SIGMA / prior_sigma) ** 2
    return ((support * error**2 + prior_weight * prior_sigma**2) / (support + prior_weight)).sqrt()
