"""Corrects a network's depth by triangulation, as far as triangulation is the more certain of the two, and steadies it over time.

Everything here is on the grid of the triangulation, and in ln z. What comes out is a correction, which is smooth enough to be
applied at any size.
"""

import math
from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64

from annotate.depth.triangulate import Triangulation
from annotate.flow import warping
from annotate.flow.pairs import read
from shared import camera
from shared.clip import Flow
from shared.geometry.solver import cauchy_weight, weighted_median

NETWORK_SIGMA = 0.15
"""The standard deviation of a network's ln z, once its scale is known."""
FLOW_BIAS = 5.0
"""The errors of flow and poses are shared by neighbors and do not average out: they are this many times the flow's residual."""
RADII = (0.2, 0.04, 0.012)
"""The correction is found from coarse to fine, over these shares of the long side."""
LAYER = 0.4
"""Points share a correction if their ln z differs by less than about this."""
MEMORY = 0.9
"""What a frame's depth counts in the next frame."""
LINK = 0.003
"""The standard deviation of the change of scale that flow measures between adjacent frames."""

Maps = Float32[np.ndarray, "T h w"]
Masks = Bool[np.ndarray, "T h w"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Scene:
    """What geometry knows of a clip."""

    triangulation: Triangulation
    static: Masks
    flow: Flow
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]

    def growth(self, t: int, other: int, log_z: Float32[np.ndarray, "h w"]) -> Float32[np.ndarray, "h w"]:
        """By how much ln z of the static points of frame t is larger in another camera."""
        forward = (camera.invert(self.world_from_cam[other]) @ self.world_from_cam[t])[2]
        rays = camera.rays(np.dstack(warping.pixel_grid(log_z.shape)) + camera.CENTER, self.intrinsics[t])
        return np.log((rays @ forward[:3] + forward[3] * np.exp(-log_z)).clip(min=0.1)).astype(np.float32)


def corrected(log_z: Maps, scene: Scene) -> tuple[Maps, Maps, float]:
    """ln z in the unit of the cameras, its standard deviation, and ln of the network's unit in that of the cameras.

    `log_z` is NaN where it is not known, and stays so.
    """
    known = np.isfinite(log_z)
    log_z = np.where(known, log_z, _median(log_z, known)).astype(np.float32)
    found = scene.triangulation
    usable = known & scene.static & ~found.is_outlier
    precision = found.precision * usable / np.float32(FLOW_BIAS**2)
    scales = _scales(log_z, precision, scene)
    log_z = log_z + scales[:, None, None]
    sigma = np.empty_like(log_z)
    for t in range(len(log_z)):
        log_z[t], sigma[t] = _fused(log_z[t], found.inverse_depth[t], precision[t], scene.static[t])
    return np.where(known, _steadied(log_z, known, scene), np.nan), sigma, -float(np.median(scales))


def _median(log_z: Maps, known: Masks) -> float:
    return float(np.median(log_z[known][::16])) if known.any() else 0.0


def _scales(log_z: Maps, precision: Maps, scene: Scene) -> Float32[np.ndarray, " T"]:
    """What each frame's ln z must gain to be in the unit of the cameras. Frames are tied to triangulation, and to each other."""
    count, z = len(log_z), np.exp(log_z)
    ratios, weights = scene.triangulation.inverse_depth * z, precision / z**2
    overall = weighted_median(ratios[:, ::2, ::2], weights[:, ::2, ::2])
    if not overall > 0:
        overall, weights = 1.0, 0 * weights
    weights = 1 / (NETWORK_SIGMA**2 + 1 / (weights * overall**2 + 1e-12))
    anchors = np.log([max(weighted_median(ratio / overall, weight), 0.1) for ratio, weight in zip(ratios, weights)])
    steps, grid = np.zeros(count - 1), warping.pixel_grid(log_z.shape[1:])
    for t in range(count - 1):
        at, trust = warping.followed(scene.flow, t, 1, grid)
        change = log_z[t] + scene.growth(t, t + 1, log_z[t] - math.log(overall)) - read(log_z[t + 1], *at)
        steps[t] = weighted_median(change, trust * scene.static[t])
    certainty, differences = weights.mean((1, 2)), np.diff(np.eye(count), axis=0) / LINK
    hessian = np.diag(certainty + 1e-4) + differences.T @ differences
    scales = np.linalg.solve(hessian, -certainty * anchors + differences.T @ steps / LINK)
    return (scales - np.log(overall)).astype(np.float32)


def _fused(
    log_z: Float32[np.ndarray, "h w"], inverse_depth: np.ndarray, precision: np.ndarray, static: np.ndarray
) -> tuple[Float32[np.ndarray, "h w"], Float32[np.ndarray, "h w"]]:
    """One frame's ln z with the triangulation fused in, and its standard deviation.

    The measurement is the ratio of the inverse depths, whose noise is symmetric even without parallax. Its local mean is weighed
    against no correction. Dynamic points take only the coarsest correction, so that they stay on the ground and keep their shape.
    """
    support = np.zeros_like(log_z)
    for radius in RADII:
        z = np.exp(log_z)
        excess, variance = inverse_depth * z - 1, z**2 / (precision + 1e-12)
        weight = cauchy_weight(excess**2 / (variance + NETWORK_SIGMA**2), 3.0) / (variance + 0.02**2)
        total, support = _layered_blur((weight * excess.clip(-1, 2), weight), log_z, radius)
        change = -np.log1p((total / (support + NETWORK_SIGMA**-2)).clip(min=-0.8))
        log_z = log_z + (change if radius == RADII[0] else change * static)
    unexplained = np.minimum((inverse_depth * np.exp(log_z) - 1) ** 2, 1) * weight / (weight + NETWORK_SIGMA**-2)
    return log_z, np.sqrt(1 / (support * static + NETWORK_SIGMA**-2) + cv2.blur(unexplained, (3, 3)))


def _layered_blur(values: tuple[np.ndarray, ...], log_z: Float32[np.ndarray, "h w"], radius: float) -> np.ndarray:
    """The mean of each map over the neighbors at a similar depth: a bilateral grid with linear weights."""
    side = 2 * round(radius * max(log_z.shape)) + 1
    low, high = np.percentile(log_z[::2, ::2], (1, 99))
    level = (log_z.clip(low, high) - low) / LAYER
    out = np.zeros((len(values) + 1, *log_z.shape), np.float32)
    for layer in range(int(level.max()) + 2):
        share = np.maximum(1 - np.abs(level - layer), 0).astype(np.float32)
        for total, one in zip(out, (*values, 1)):
            total += share * cv2.blur(cv2.blur(one * share, (side, side)), (side, side))
    return out[:-1] / out[-1].clip(min=1e-9)


def _steadied(log_z: Maps, known: Masks, scene: Scene) -> Maps:
    """Each point's depth from a fit along its track, in which frames count the less the farther they are.

    A static point is moved from camera to camera, and the fit is a mean. For a dynamic point it is a line: it may come steadily
    nearer, but not jitter. The sums of the fit are carried from frame to frame, once forwards and once backwards.
    """
    grid, own = warping.pixel_grid(log_z.shape[1:]), known.astype(np.float32)
    sums = np.zeros((5, *log_z.shape), np.float32)  # of w, w k, w k², w e and w k e: k frames away, ln z is e larger
    for sign in (1, -1):
        carried = np.zeros_like(sums[:, 0])
        for t in range(len(log_z))[::sign][1:]:
            before = t - sign
            at, trust = warping.followed(scene.flow, t, -sign, grid)
            offset = read(log_z[before], *at) - scene.growth(t, before, log_z[t]) - log_z[t]
            is_same_kind = np.abs(read(scene.static[before].astype(np.float32), *at) - scene.static[t]) < 0.01
            carried[0] += own[before]
            w, wk, wkk, we, wke = (read(one, *at) for one in carried)
            we, wke = we + w * offset, wke + wk * offset
            carried = np.stack((w, wk - sign * w, wkk - 2 * sign * wk + w, we, wke - sign * we))
            carried *= MEMORY * trust * is_same_kind * cauchy_weight(offset**2, NETWORK_SIGMA)
            sums[:, t] += carried
    w, wk, wkk, we, wke = sums
    w, wkk = (
        w + own + 1e-6,
        wkk + np.where(scene.static, np.float32(1e9), np.float32(0.1)),
    )  # the ridge leaves no slope, or any
    return log_z + (wkk * we - wk * wke) / (w * wkk - wk**2)
