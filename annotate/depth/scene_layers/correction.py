"""Fuses a network's depth with triangulation.

Each counts by its precision, and both precisions are measured on the clip.

Everything is ln z on the grid of the triangulation, for the frames that the network saw. It is NaN outside the static
scene.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import cv2
import numpy as np
import torch
from jaxtyping import Float32, Int
from torch import Tensor

from ....shared.geometry import filters, stacks
from ....shared.geometry.solver import cauchy_weight, weighted_median
from ...cameras.geometry.triangulate import ERROR_SHARE, Triangulation
from ..views import PosedFrames
from . import static

NETWORK_SIGMA = 0.15
"""The standard deviation of a network's ln z, once its scale is known, unless parallax measures it."""
SCALE_SIGMA, ANCHOR_SIGMA, LINK_SIGMA = 0.15, 0.06, 0.04
"""Standard deviations of a frame's log scale: from the clip's, from the best triangulation, and between frames."""
FLOW_BIAS = 2.0
"""The factor from the flow's residual to its true error.

Neighbors share the errors of flow and poses, which do not average out.
"""
MIN_TEXTURE = 2.0
"""The least Shi-Tomasi corner response of a triangulated point. On a plain road, flow is consistent but invented."""
RADII = (0.2, 0.04, 0.012)
"""The radii over which the correction is smoothed, from coarse to fine, as shares of the long side."""
LOG_Z_BIN = 0.4
"""The bin width of the bilateral grid, in ln z.

Points share a correction if their depths differ by less than about this.
"""
GAPS = (1, 4)
"""The distances in frames to the earlier and later frames on which a correction is tested."""
CLEAR_GAIN = 0.06
"""The relative drop in photometric error at which a correction is applied in full."""
POOR_NETWORK = 0.2
"""The relative error of a network from which a correction is applied in full, unless the photometric error rises.

Every network errs as much in some regions.
"""

Batch = Float32[Tensor, "B h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class CorrectedDepth:
    """A network's log depth of the static scene, after its correction by triangulation."""

    log_z: Float32[np.ndarray, "K h w"]
    """The corrected ln z, in the unit of the cameras."""
    sigma: Float32[np.ndarray, "K h w"]
    """The standard deviation of `log_z`."""
    scales: Float32[np.ndarray, " K"]
    """The offset of ln z that brings each frame to the unit of the cameras."""


def correct_by_triangulation(
    log_z: static.Maps, frames: Sequence[int], triangulation: Triangulation, views: PosedFrames
) -> CorrectedDepth:
    """Corrects a network's log depth maps by triangulation: first the scale of each frame, then local errors.

    `views` must have twice the resolution of `log_z`.
    """
    precision = find_usable_precision(log_z, triangulation, views)
    triangulated_scales, certainty = _triangulate_scales(log_z, triangulation.inverse_depth, precision)
    scales = _solve_scales(log_z, frames, triangulated_scales, certainty, views.resize(log_z.shape[1:]))
    corrected = log_z + scales[:, None, None]

    sigma = np.full(log_z.shape, NETWORK_SIGMA, np.float32)
    network_error = _measure_network_error(corrected, triangulation.inverse_depth, precision)
    # Flow has systematic errors too. So the better the network is, the more the frames must confirm a change.
    credit = 2 * network_error / POOR_NETWORK - 1
    triangulated = np.flatnonzero(certainty)
    for batch in filters.batches(len(triangulated), math.prod(views.size), views.frames.device):
        ks = triangulated[batch]
        known, filled = map(views.upload, (corrected[ks], fill_with_median(corrected[ks])))
        inverse_depth, trusted = map(views.upload, (triangulation.inverse_depth[ks], precision[ks]))
        change, deviation = _fuse_with_triangulation(filled, inverse_depth, trusted, max(network_error, POOR_NETWORK))
        costs = _measure_photometric_costs(torch.stack((known, known + change), 1), np.array(frames)[ks], views)

        # The gain is the relative drop in photometric error that the change brings.
        without_change, with_change = blur_by_depth(costs, filled, RADII[1]).unbind(1)
        gain = (without_change - with_change) / (without_change + 1)
        corrected[ks] += filters.download(change * (credit + gain / CLEAR_GAIN).clamp(0, 1))
        sigma[ks] = filters.download(deviation)
    return CorrectedDepth(log_z=corrected, sigma=sigma, scales=scales)


def find_usable_precision(log_z: static.Maps, triangulation: Triangulation, views: PosedFrames) -> static.Maps:
    """Computes how much to trust each triangulated point, as the precision (1 / variance) of its inverse depth.

    Outliers, regions without texture, and points where `log_z` is NaN get 0.
    """
    grays = (cv2.cvtColor(views.rgb[t], cv2.COLOR_RGB2GRAY).astype(np.float32) for t in triangulation.frames)
    texture = stacks.resized(np.stack([cv2.cornerMinEigenVal(gray, 3) for gray in grays]), log_z.shape[1:])
    is_usable = np.isfinite(log_z) & ~triangulation.is_outlier & (texture > MIN_TEXTURE)

    # Neighboring points share their flow errors, so they are less precise than triangulation reports.
    return triangulation.precision * is_usable / np.float32(FLOW_BIAS**2)


def _triangulate_scales(
    log_z: static.Maps, inverse_depth: static.Maps, precision: static.Maps
) -> tuple[Float32[np.ndarray, " K"], Float32[np.ndarray, " K"]]:
    """Fits the scale of each log depth map to the triangulated inverse depth, by a weighted median.

    Returns the offset to add to each frame's log depth, and the confidence of that offset from 0 to 1.
    """
    z = np.exp(np.nan_to_num(log_z))
    ratios = inverse_depth * z
    certainty = 1 - cauchy_weight(precision * inverse_depth**2, 1 / NETWORK_SIGMA)
    clip_ratio = weighted_median(ratios[:, ::2, ::2], certainty[:, ::2, ::2])
    if not clip_ratio > 0:
        return np.zeros(len(z), np.float32), np.zeros(len(z), np.float32)

    weights = 1 - cauchy_weight(precision * (clip_ratio / z) ** 2, 1 / NETWORK_SIGMA)
    frame_ratios = [max(weighted_median(ratio, weight), clip_ratio / 10) for ratio, weight in zip(ratios, weights)]
    return -np.log(frame_ratios, dtype=np.float32), weights.mean((1, 2), dtype=np.float32)


def _solve_scales(
    log_z: static.Maps,
    frames: Sequence[int],
    triangulated_scales: np.ndarray,
    certainty: np.ndarray,
    views: PosedFrames,
) -> Float32[np.ndarray, " K"]:
    """Solves for one log scale per depth map by robust least squares, so that the maps fit the cameras and each other.

    There are three terms: each frame's triangulated scale (weighted by `certainty`), the depth ratio between
    overlapping frames, and a prior that the network's scale is the same throughout the clip.
    """
    count = len(frames)
    clip_scale = weighted_median(triangulated_scales, certainty)

    # Measure the relative scale of each pair of overlapping frames.
    pair_weights = np.zeros((count, count))
    pair_offsets = np.zeros((count, count))
    references = static.choose_reference_frames(count)
    for batch, pairs in static.reproject_into_references(log_z + np.float32(clip_scale), frames, views):
        overlap, total_growth, offsets, agreements = map(
            filters.download,
            (
                pairs.agreement.mean((2, 3)),
                pairs.growth.abs_().mul_(pairs.agreement).mean((2, 3)),
                pairs.offset[..., ::2, ::2],
                pairs.agreement[..., ::2, ::2],
            ),
        )
        for k, r in np.argwhere(overlap > 0.02):
            pair = batch.start + k, references[r]
            pair_offsets[pair] = weighted_median(offsets[k, r], agreements[k, r])
            pair_weights[pair] = overlap[k, r] / (LINK_SIGMA + total_growth[k, r] / overlap[k, r] / 2) ** 2

    # Solve by iteratively reweighted least squares.
    pulls = pair_weights * pair_offsets
    both_ways = pair_weights + pair_weights.T
    share = min(1.0, static.MAX_REFERENCE_FRAMES / count)  # the errors of nearby frames are not independent
    scales = np.zeros(count)
    for _ in range(4):
        weights = (
            share
            * certainty
            / ANCHOR_SIGMA**2
            * cauchy_weight((clip_scale + scales - triangulated_scales) ** 2, NETWORK_SIGMA)
        )
        hessian = np.diag(weights + share / SCALE_SIGMA**2 + both_ways.sum(1)) - both_ways
        scales = np.linalg.solve(hessian, weights * (triangulated_scales - clip_scale) + pulls.sum(1) - pulls.sum(0))
    return (clip_scale + scales).astype(np.float32)


def _measure_network_error(log_z: static.Maps, inverse_depth: static.Maps, precision: static.Maps) -> float:
    """Estimates the depth network's mean relative error on a clip, with triangulated depth as the reference.

    Precisely triangulated points count more. Without parallax, the result tends to the default error `NETWORK_SIGMA`.
    """
    z = np.exp(np.nan_to_num(log_z))
    weight = precision / (z**2 + ERROR_SHARE**2 * precision)
    error = np.abs(inverse_depth * z - 1).clip(max=1)
    return float((np.mean(weight * error) + 1 / NETWORK_SIGMA) / (np.mean(weight) + NETWORK_SIGMA**-2))


def _fuse_with_triangulation(
    log_z: Batch, inverse_depth: Batch, precision: Batch, network_sigma: float
) -> tuple[Batch, Batch]:
    """Corrects local errors of a network's log depth maps, which have no holes, by triangulation from coarse to fine.

    Returns the correction to add to `log_z`, and the standard deviation of the corrected maps.
    """
    fused = log_z
    for radius in RADII:
        z = fused.exp()

        # Measure the ratio of the two inverse depths, whose noise is symmetric even without parallax.
        excess = inverse_depth * z - 1
        variance = z**2 / (precision + 1e-12)

        # Half the depth is as unlikely as twice the depth. Reflections, and flow that fails, seem infinitely far.
        expected = variance + network_sigma**2 * (1 + excess).clamp(min=0)
        weight = cauchy_weight(excess**2 / expected, 1.5) / (variance + ERROR_SHARE**2)

        # Weigh the local mean of the measurements against a prior of no change.
        total, support = blur_by_depth(torch.stack((weight * excess.clamp(-1, 2), weight), 1), fused, radius).unbind(1)
        fused = fused - (total / (support + network_sigma**-2)).clamp(min=-0.8).log1p()

    unexplained = ((inverse_depth * fused.exp() - 1) ** 2).clamp(max=1) * weight / (weight + NETWORK_SIGMA**-2)
    return fused - log_z, (1 / (support + NETWORK_SIGMA**-2) + filters.mean(unexplained, 3)).sqrt()


def _measure_photometric_costs(
    candidates: Float32[Tensor, "B 2 h w"], frames: Int[np.ndarray, " B"], views: PosedFrames
) -> Float32[Tensor, "B 2 h w"]:
    """Returns the photometric errors of two log depth maps of each frame, in the nearby frames that see both."""
    log_z = filters.resize(candidates.flatten(0, 1), views.size, cv2.INTER_NEAREST_EXACT).unflatten(0, (-1, 2))
    own = frames[:, None]
    costs = torch.zeros_like(log_z)
    for others in (own + sign * gap for gap in GAPS for sign in (-1, 1)):
        existing = others.clip(0, len(views.rgb) - 1)
        uv, projected = views.project(log_z, own, existing)
        errors = views.compare_colors(own, existing, uv).clamp_(max=2 * static.COLOR_NOISE)
        errors = errors.add_(0 * projected.sum(1, keepdim=True)).nan_to_num_(0)  # NaN stays NaN
        costs.addcmul_(errors, views.upload(others == existing)[..., None, None])
    return filters.resize(costs.flatten(0, 1), candidates.shape[2:], cv2.INTER_AREA).view(candidates.shape)


def fill_with_median(log_z: static.Maps) -> static.Maps:
    """Returns log depth maps whose holes have the median of their map."""
    return np.stack([np.nan_to_num(depth_map, nan=np.nanmedian(depth_map)) for depth_map in log_z])


def blur_by_depth(values: Float32[Tensor, "B N h w"], log_z: Batch, radius: float) -> Float32[Tensor, "B N h w"]:
    """Blurs N maps of each frame without crossing depth edges, using a bilateral grid that is guided by `log_z`.

    `radius` is a share of the long side.
    """
    side = 2 * round(radius * max(log_z.shape[1:])) + 1
    sample = log_z[:, ::2, ::2].flatten(1)
    low, high = (sample.quantile(share, 1)[:, None, None] for share in (0.01, 0.99))
    level = ((log_z.clamp(low, high) - low) / LOG_Z_BIN)[:, None]

    values = torch.cat((values, torch.ones_like(level)), 1)  # the last channel sums the weights
    totals = torch.zeros_like(values)
    for layer in range(int(level.max()) + 2):
        share = (1 - (level - layer).abs()).clamp(min=0)
        totals.addcmul_(share, filters.mean(filters.mean(values * share, side), side))
    return totals[:, :-1] / totals[:, -1:].clamp(min=1e-9)
