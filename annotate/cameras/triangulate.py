"""Inverse depth from known cameras and flow: every grid point by itself, against its neighbors in time."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float32, Float64
from torch import Tensor

from ...shared import camera
from ...shared.clip import Cameras
from ...shared.geometry.solver import cauchy_weight
from ..flow import warping
from ..flow.fields import length
from ..flow.pairs import PairFlows, certainty
from . import keyframes
from .bundle import CONFIDENT, MAX_INVERSE_DEPTH, NEAR_Z, dot, noise_px

MIN_NOISE_PX = 0.1
ERROR_SHARE = 0.03
"""The error of flow as a share of its length. Blur, rolling shutter and distortion cause it."""
OUTLIER_PX = 0.5
"""An outlier's residual exceeds the expected error by this many pixels."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Triangulation:
    """The triangulated points of a grid. Inverse depth is in the unit of the cameras' translations; noise can make it negative."""

    frames: list[int]
    inverse_depth: Float32[np.ndarray, "K h w"]
    precision: Float32[np.ndarray, "K h w"]
    """1 / variance of the inverse depth, if flow errors were independent; 0 where fewer than two other frames see a point."""
    is_outlier: Bool[np.ndarray, "K h w"]
    """True where no static point at any depth has the observed flow."""
    median_depth: float
    residual_px: float
    """The median residual of confident flow."""


@dataclass(frozen=True, kw_only=True, eq=False)
class _Observations:
    """A frame's grid points in J other cameras, where they lie at `rotated + translation * inverse_depth`."""

    rotated: Float[Tensor, "J 3 N"]
    translation: Float[Tensor, "J 3 1"]
    intrinsics: Float[Tensor, "J 1 4"]
    target: Float[Tensor, "J 2 N"]
    confidence: Float[Tensor, "J N"]
    weight: Float[Tensor, "J N"]
    """The confidence, lowered where the flow model is less certain than usual."""
    flow_px: Float[Tensor, "J N"]

    def linear(self) -> Float[Tensor, " N"]:
        """The inverse depth by linear least squares, which needs no start."""
        ray = camera.rays(self.target.mT, self.intrinsics).mT[:, :2]
        factor = self.translation[:, :2] - ray * self.translation[:, 2:]
        rest = ray * self.rotated[:, 2:] - self.rotated[:, :2]
        return (self.weight * dot(factor, rest)).sum(0) / (self.weight * dot(factor, factor)).sum(0).clamp(min=1e-12)

    def linearized(self, d: Float[Tensor, " N"]) -> tuple[Float[Tensor, "J 2 N"], Float[Tensor, "J 2 N"]]:
        """The residuals at this inverse depth, and the Jacobian of the prediction."""
        p_cam = torch.addcmul(self.rotated, self.translation, d).mT
        jacobian = camera.projected_motion(p_cam, self.translation.mT, self.intrinsics, NEAR_Z)
        return self.target - camera.project(p_cam, self.intrinsics, NEAR_Z).mT, jacobian.mT


class _FrameMaps(NamedTuple):
    """The maps of `Triangulation` for one frame, and the noise of its flow."""

    inverse_depth: np.ndarray
    precision: np.ndarray
    is_outlier: np.ndarray
    noise_px: float


def triangulate(
    pairs: PairFlows, cameras: Cameras, size: tuple[int, ...], spacing_px: int, frames: Sequence[int] | None = None
) -> Triangulation:
    """Triangulates some or all frames of a clip of at least two, whose height and width are `size`.

    The grid has this spacing in pixels of `pairs`.
    """
    frames = list(frames or range(len(pairs.rgb)))
    intrinsics = camera.resized(cameras.intrinsics, size, pairs.size)
    unit = median_depth(pairs, cameras.world_from_cam, intrinsics)
    grid, points = keyframes.point_grid(pairs.size, max(pairs.size) // spacing_px)
    found = []
    for t in frames:
        seen = _observe(pairs, cameras.world_from_cam, intrinsics, t, points)
        seen = replace(seen, translation=seen.translation / unit)
        found.append(_evaluate(seen, _solve(seen), grid, min_views=min(2, len(seen.weight))))
    d, precision, is_outlier, noise = (np.stack(part) for part in zip(*found))
    return Triangulation(
        frames=frames,
        inverse_depth=d / np.float32(unit),
        precision=precision * np.float32(unit**2),
        is_outlier=is_outlier,
        median_depth=unit,
        residual_px=float(np.median(noise)) / 1.2,
    )


def outliers(pairs: PairFlows, cameras: Cameras, z: Float32[np.ndarray, "T H W"]) -> Bool[np.ndarray, "T h w"]:
    """True where the flow to the adjacent frames contradicts a valid depth `z`, at every second pixel of `pairs`."""
    intrinsics = camera.resized(cameras.intrinsics, z.shape[1:], pairs.size)
    grid, points = keyframes.point_grid(pairs.size, max(pairs.size) // 2)
    found = []
    for t, depth in enumerate(warping.resized(z, grid, cv2.INTER_NEAREST_EXACT)):
        seen = _observe(pairs, cameras.world_from_cam, intrinsics, t, points, with_keyframes=False)
        d = torch.from_numpy((depth > 0) / depth.clip(min=1e-6)).flatten()
        found.append(_evaluate(seen, d, grid, min_views=1).is_outlier & (depth > 0))
    return np.stack(found)


def median_depth(
    pairs: PairFlows, world_from_cam: Float64[np.ndarray, "T 4 4"], intrinsics: Float64[np.ndarray, "T 4"]
) -> float:
    """The median triangulated depth, in the unit of the cameras' translations; 1 if there is no parallax."""
    _, points = keyframes.point_grid(pairs.size, 20)
    medians = []
    for t in keyframes.pick_evenly(list(range(len(pairs.rgb))), 8):
        seen = _observe(pairs, world_from_cam, intrinsics, t, points)
        d = seen.linear()[seen.confidence.sum(0) > 0.5]
        if (positive := d[d > 0]).numel():
            medians.append(float(positive.median()))
    return 1 / float(np.median(medians)) if medians else 1.0


def _observe(
    pairs: PairFlows,
    world_from_cam: np.ndarray,
    intrinsics: np.ndarray,
    t: int,
    points: Float[Tensor, "N 2"],
    *,
    with_keyframes: bool = True,
) -> _Observations:
    """Collects a frame's observations from the adjacent frames, and from the keyframes around, which have more parallax."""
    others = [j for j in (t - 1, t + 1) if 0 <= j < len(pairs.rgb)]
    if with_keyframes:
        keys = pairs.keyframes
        others = list(dict.fromkeys([*others, *(keys[k] for k in keyframes.around(keys, t))]))
    frames = np.array([(t, j) for j in others], np.int64)
    flow, confidence, _ = pairs.at_points(frames, points)
    factor = certainty(pairs.uncertainty_at(frames, points))
    other_from_t = points.new_tensor(camera.invert(world_from_cam[others]) @ world_from_cam[t])
    return _Observations(
        rotated=other_from_t[:, :3, :3] @ camera.rays(points, points.new_tensor(intrinsics[t])).T,
        translation=other_from_t[:, :3, 3:],
        intrinsics=points.new_tensor(intrinsics[others, None]),
        target=(points + flow).mT.contiguous(),
        confidence=confidence,
        weight=confidence if factor is None else confidence * factor,
        flow_px=length(flow),
    )


def _solve(seen: _Observations) -> Float[Tensor, " N"]:
    """The inverse depth by robust Gauss-Newton, with a kernel that narrows."""
    d = seen.linear().clamp(-2, MAX_INVERSE_DEPTH)
    for width in (4, 2):
        residual, jacobian = seen.linearized(d)
        squared = dot(residual, residual)
        weight = seen.weight * cauchy_weight(squared, width * _noise(seen, squared))
        hessian = (weight * dot(jacobian, jacobian)).sum(0)
        step = (weight * dot(jacobian, residual)).sum(0) / (hessian + 1e-4 * hessian.mean() + 1e-9)
        d = (d + step.clamp(-0.5, 0.5)).clamp(-2, MAX_INVERSE_DEPTH)
    return d


def _evaluate(seen: _Observations, d: Float[Tensor, " N"], grid: tuple[int, int], min_views: int) -> _FrameMaps:
    """Judges this inverse depth of one frame by the frame's flow."""
    residual, jacobian = seen.linearized(d)
    squared = dot(residual, residual)
    noise = _noise(seen, squared)
    is_seen = (seen.confidence > CONFIDENT).sum(0) >= min_views
    misfit = ((seen.weight * squared.clamp(max=100)).sum(0) / seen.weight.sum(0).clamp(min=1e-6)).view(grid).numpy()
    # A point's own residuals show where flow fails, as on a wet road. They are too few to do without the frame's noise.
    own = torch.from_numpy(cv2.blur(misfit, (3, 3))).flatten()
    variance = (noise**2 + own + (ERROR_SHARE * seen.flow_px) ** 2) / 2
    precision = (seen.weight * dot(jacobian, jacobian) / variance).sum(0)
    error = torch.from_numpy(cv2.medianBlur(misfit, 5)).flatten().sqrt()
    is_outlier = error > 2 * noise + OUTLIER_PX + ERROR_SHARE * seen.flow_px.mean(0)
    return _FrameMaps(
        inverse_depth=d.view(grid).numpy(),
        precision=(precision * is_seen).view(grid).numpy(),
        is_outlier=(is_outlier & is_seen).view(grid).numpy(),
        noise_px=noise,
    )


def _noise(seen: _Observations, squared: Float[Tensor, "J N"]) -> float:
    return noise_px(squared[:, ::5], seen.confidence[:, ::5], MIN_NOISE_PX)
