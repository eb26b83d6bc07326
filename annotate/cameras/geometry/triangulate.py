"""Triangulates inverse depth from known cameras and optical flow, for each grid point independently."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Float64
from torch import Tensor

from ....shared import camera
from ....shared.camera import length
from ....shared.clip import Cameras
from ....shared.geometry import stacks
from ....shared.geometry.solver import cauchy_weight
from ....shared.geometry.views import Reprojection, relative_poses
from ...flow.pairs import PairFlows, certainty
from . import keyframes
from .bundle import CONFIDENT, MAX_INVERSE_DEPTH, NEAR_Z, dot, noise_px

MIN_NOISE_PX = 0.1
ERROR_SHARE = 0.03
"""The error of flow as a share of its length. Blur, rolling shutter and distortion cause it."""
OUTLIER_PX = 0.5
"""An outlier's residual exceeds the expected error by this many pixels."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Triangulation:
    """Inverse depth maps that were triangulated from optical flow and known cameras, with their reliability.

    The inverse depth is in the unit of the cameras' translations. Noise can make it negative.
    """

    frames: list[int]
    inverse_depth: Float32[np.ndarray, "K h w"]
    precision: Float32[np.ndarray, "K h w"]
    """1 / variance of the inverse depth, if flow errors were independent. It is 0 where too few frames see a point."""
    is_outlier: Bool[np.ndarray, "K h w"]
    """True where no static point at any depth has the observed flow."""
    residual_px: float
    """The median residual of confident flow."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Observations:
    """The flow matches of one frame's N grid points in J other frames, from which their depth is triangulated."""

    rays: Reprojection[Tensor]
    target: Float[Tensor, "J 2 N"]
    confidence: Float[Tensor, "J N"]
    weight: Float[Tensor, "J N"]
    """The confidence, lowered where the flow model is less certain than usual."""
    flow_px: Float[Tensor, "J N"]

    def solve_linear(self) -> Float[Tensor, " N"]:
        """Solves for the inverse depths by linear least squares, which needs no initial value."""
        rotated, shift = self.rays.rotated.mT, self.rays.shift.mT
        ray = camera.rays(self.target.mT, self.rays.intrinsics).mT[:, :2]
        factor = shift[:, :2] - ray * shift[:, 2:]
        rest = ray * rotated[:, 2:] - rotated[:, :2]
        return (self.weight * dot(factor, rest)).sum(0) / (self.weight * dot(factor, factor)).sum(0).clamp(min=1e-12)

    def linearize(self, d: Float[Tensor, " N"]) -> tuple[Float[Tensor, "J 2 N"], Float[Tensor, "J 2 N"]]:
        """Returns the reprojection residuals at the inverse depths `d`, and the Jacobian of the projection."""
        p_cam = self.rays.in_target(d)
        jacobian = camera.projected_motion(p_cam, self.rays.shift, self.rays.intrinsics, NEAR_Z)
        return self.target - camera.project(p_cam, self.rays.intrinsics, NEAR_Z).mT, jacobian.mT


class _FrameMaps(NamedTuple):
    """The maps of `Triangulation` for one frame, and the noise of its flow."""

    inverse_depth: np.ndarray
    precision: np.ndarray
    is_outlier: np.ndarray
    noise_px: float


def triangulate(
    pairs: PairFlows, cameras: Cameras, size: tuple[int, ...], spacing_px: int, frames: Sequence[int] | None = None
) -> Triangulation:
    """Triangulates inverse depth maps from a clip's optical flow and known cameras.

    Args:
        pairs: The flow of a clip of at least two frames, possibly downscaled.
        cameras: The clip's cameras.
        size: The height and width that the cameras' intrinsics refer to.
        spacing_px: The distance between triangulated points, in pixels of `pairs`.
        frames: The frames to triangulate. The default is all of them.
    """
    frames = list(frames or range(len(pairs.rgb)))
    intrinsics = camera.resized(cameras.intrinsics, size, pairs.size)
    unit = median_depth(pairs, cameras.world_from_cam, intrinsics)
    grid, points = keyframes.point_grid(pairs.size, max(pairs.size) // spacing_px)

    # The solver's limits assume a median depth of 1.
    frame_maps = []
    for t in frames:
        observations = _collect_observations(pairs, cameras.world_from_cam, intrinsics, t, points)
        observations = replace(observations, rays=replace(observations.rays, shift=observations.rays.shift / unit))
        min_views = min(2, len(observations.weight))
        frame_maps.append(_evaluate_depth(observations, _solve_inverse_depth(observations), grid, min_views))

    d, precision, is_outlier, noise = (np.stack(maps) for maps in zip(*frame_maps))
    return Triangulation(
        frames=frames,
        inverse_depth=d / np.float32(unit),
        precision=precision * np.float32(unit**2),
        is_outlier=is_outlier,
        residual_px=float(np.median(noise)) / 1.2,
    )


def find_outliers(pairs: PairFlows, cameras: Cameras, z: Float32[np.ndarray, "T H W"]) -> Bool[np.ndarray, "T h w"]:
    """Marks the pixels whose depth `z` contradicts the optical flow to the adjacent frames, if the scene is static.

    The masks have half the resolution of the flow, and are false where the depth is invalid.
    """
    intrinsics = camera.resized(cameras.intrinsics, z.shape[1:], pairs.size)
    grid, points = keyframes.point_grid(pairs.size, max(pairs.size) // 2)
    masks = []
    for t, depth in enumerate(stacks.resized(z, grid, cv2.INTER_NEAREST_EXACT)):
        observations = _collect_observations(pairs, cameras.world_from_cam, intrinsics, t, points, with_keyframes=False)
        d = torch.from_numpy((depth > 0) / depth.clip(min=1e-6)).flatten()
        masks.append(_evaluate_depth(observations, d, grid, min_views=1).is_outlier & (depth > 0))
    return np.stack(masks)


def median_depth(
    pairs: PairFlows,
    world_from_cam: Float64[np.ndarray, "T 4 4"],
    intrinsics: Float64[np.ndarray, "T 4"],
    max_ratio: float = np.inf,
) -> float:
    """Estimates the scene's median depth by triangulation, in the cameras' unit. Returns 1 if no point gets a depth.

    The result is at most `max_ratio` times the depth of the nearest points.
    """
    _, points = keyframes.point_grid(pairs.size, 20)
    medians = []
    for t in keyframes.pick_evenly(list(range(len(pairs.rgb))), 8):
        observations = _collect_observations(pairs, world_from_cam, intrinsics, t, points)
        d = observations.solve_linear()[observations.confidence.sum(0) > 0.5]
        positive = d[d > 0]
        if positive.numel():
            medians.append(float(max(positive.median(), positive.quantile(0.95) / max_ratio)))
    return 1 / float(np.median(medians)) if medians else 1.0


def _collect_observations(
    pairs: PairFlows,
    world_from_cam: np.ndarray,
    intrinsics: np.ndarray,
    t: int,
    points: Float[Tensor, "N 2"],
    *,
    with_keyframes: bool = True,
) -> _Observations:
    """Collects the flow matches and relative poses that are needed to triangulate the `points` of frame `t`.

    They come from the adjacent frames and, optionally, from nearby keyframes, which have more parallax.
    """
    others = [j for j in (t - 1, t + 1) if 0 <= j < len(pairs.rgb)]
    if with_keyframes:
        keys = pairs.keyframes
        others = list(dict.fromkeys([*others, *(keys[k] for k in keyframes.find_neighbors(keys, t))]))

    frames = np.array([(t, j) for j in others], np.int64)
    flow, confidence, _, uncertainty = pairs.at_points(frames, points)
    factor = certainty(uncertainty)
    other_from_t = points.new_tensor(relative_poses(world_from_cam, t, others))
    rays = camera.rays(points, points.new_tensor(intrinsics[t]))
    return _Observations(
        rays=Reprojection.of(rays, other_from_t, points.new_tensor(intrinsics[others])),
        target=(points + flow).mT.contiguous(),
        confidence=confidence,
        weight=confidence if factor is None else confidence * factor,
        flow_px=length(flow),
    )


def _solve_inverse_depth(observations: _Observations) -> Float[Tensor, " N"]:
    """Triangulates each point's inverse depth: a linear solution, then Gauss-Newton with a narrowing robust kernel."""
    d = observations.solve_linear().clamp(-2, MAX_INVERSE_DEPTH)
    for width in (4, 2):
        residual, jacobian = observations.linearize(d)
        squared = dot(residual, residual)
        weight = observations.weight * cauchy_weight(squared, width * _estimate_noise(observations, squared))
        hessian = (weight * dot(jacobian, jacobian)).sum(0)
        step = (weight * dot(jacobian, residual)).sum(0) / (hessian + 1e-4 * hessian.mean() + 1e-9)
        d = (d + step.clamp(-0.5, 0.5)).clamp(-2, MAX_INVERSE_DEPTH)
    return d


def _evaluate_depth(
    observations: _Observations, d: Float[Tensor, " N"], grid: tuple[int, int], min_views: int
) -> _FrameMaps:
    """Computes a precision map and an outlier mask for a frame's inverse depths `d`, from their reprojection errors.

    A point with confident flow to fewer than `min_views` other frames gets zero precision, and is no outlier.
    """
    residual, jacobian = observations.linearize(d)
    squared = dot(residual, residual)
    noise = _estimate_noise(observations, squared)
    is_seen = (observations.confidence > CONFIDENT).sum(0) >= min_views
    misfit = (
        ((observations.weight * squared.clamp(max=100)).sum(0) / observations.weight.sum(0).clamp(min=1e-6))
        .view(grid)
        .numpy()
    )

    # Local residuals show where flow fails, as on a wet road. They are too few to replace the frame's noise.
    local_misfit = torch.from_numpy(cv2.blur(misfit, (3, 3))).flatten()
    variance = (noise**2 + local_misfit + (ERROR_SHARE * observations.flow_px) ** 2) / 2
    precision = (observations.weight * dot(jacobian, jacobian) / variance).sum(0)

    error = torch.from_numpy(cv2.medianBlur(misfit, 5)).flatten().sqrt()
    is_outlier = error > 2 * noise + OUTLIER_PX + ERROR_SHARE * observations.flow_px.mean(0)
    return _FrameMaps(
        inverse_depth=d.view(grid).numpy(),
        precision=(precision * is_seen).view(grid).numpy(),
        is_outlier=(is_outlier & is_seen).view(grid).numpy(),
        noise_px=noise,
    )


def _estimate_noise(observations: _Observations, squared: Float[Tensor, "J N"]) -> float:
    return noise_px(squared[:, ::5], observations.confidence[:, ::5], MIN_NOISE_PX)
