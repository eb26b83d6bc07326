"""Aligns a prediction with a reference: by a scale, a scale and a shift, a rigid motion, or a similarity.

Depths are flat tensors of the pixels that are valid in both. Every result is the exact minimum up to rounding.
"""

from dataclasses import dataclass

import torch
from jaxtyping import Float, Float64
from torch import Tensor

from ..errors import InputError


def median_scale(depth: Float[Tensor, " N"], reference: Float[Tensor, " N"]) -> float:
    """Returns median(reference / depth), which is robust to outliers.

    For an even count it takes the lower middle value.
    """
    _check_not_empty(depth)
    return float((reference / depth).median())


def lad_scale(depth: Float[Tensor, " N"], reference: Float[Tensor, " N"]) -> float:
    """Finds the s that minimizes Σ |s·depth - reference| for depth > 0, as the depth-weighted median of the ratios."""
    _check_not_empty(depth)
    ratio, order = (reference / depth).double().sort()
    weight = depth.double()[order].cumsum(0)
    return float(ratio[torch.searchsorted(weight, weight[-1] / 2)])


def lad_scale_shift(depth: Float[Tensor, " N"], reference: Float[Tensor, " N"]) -> tuple[float, float]:
    """Fits the scale s and the shift t that minimize Σ |s·depth + t - reference| (least absolute deviations).

    For a given s the best t is the median residual. The remaining cost is convex in s, so its subgradient is bisected
    to nine digits. Constant depth keeps s = 1.
    """
    _check_not_empty(depth)
    d = depth.double()
    g = reference.double()
    spread = float((g - g.median()).abs().mean()) / max(float((d - d.median()).abs().mean()), 1e-300)
    if float(d.max() - d.min()) <= 1e-12 * float(d.abs().max()):
        return 1.0, float((g - d).median())

    # Widen the interval until it contains the minimum.
    low, high = -spread, spread
    while _subgradient(d, g, low) > 0:
        low *= 2
    while _subgradient(d, g, high) < 0:
        high *= 2

    while high - low > 1e-9 * max(abs(low), abs(high), 1e-3 * spread):
        middle = (low + high) / 2
        gradient = _subgradient(d, g, middle)
        if gradient <= 0:
            low = middle
        if gradient >= 0:
            high = middle
    s = (low + high) / 2
    return s, float((g - s * d).median())


def _subgradient(d: Tensor, g: Tensor, s: float) -> float:
    """Computes a subgradient in s of Σ |g - s d - t| at the best t, which is the median residual."""
    residual = g - s * d
    t, index = residual.median(0)
    return float(((d[index] - d) * (residual - t).sign()).sum())


def least_squares_scale(points: Float[Tensor, "N 3"], reference: Float[Tensor, "N 3"]) -> float:
    """Finds the scale s that minimizes Σ |s·point - reference|²."""
    _check_not_empty(points)
    return float((points * reference).sum() / points.square().sum())


@dataclass(frozen=True, kw_only=True, eq=False)
class Similarity:
    """A 3-D similarity transform, Sim(3): target = scale · rotation · source + translation."""

    scale: float
    rotation: Float64[Tensor, "3 3"]
    translation: Float64[Tensor, " 3"]

    def points(self, p_source: Float64[Tensor, "N 3"]) -> Float64[Tensor, "N 3"]:
        return self.scale * p_source @ self.rotation.T + self.translation

    def poses(self, source_from_cam: Float64[Tensor, "T 4 4"]) -> Float64[Tensor, "T 4 4"]:
        """Applies the similarity to camera poses. Only their positions are scaled."""
        target_from_cam = source_from_cam.clone()
        target_from_cam[:, :3, :3] = self.rotation @ source_from_cam[:, :3, :3]
        target_from_cam[:, :3, 3] = self.points(source_from_cam[:, :3, 3])
        return target_from_cam


def sim3(source: Float64[Tensor, "N 3"], target: Float64[Tensor, "N 3"]) -> Similarity:
    """Fits the similarity transform that maps `source` to `target` points by least squares (Umeyama 1991, eq. 40-42).

    If all points lie on a line, one of the many equally good rotations is returned. If they coincide, the scale is 0.
    """
    _check_not_empty(source)
    covariance = (target - target.mean(0)).T @ (source - source.mean(0)) / len(source)
    u, singular, vt = torch.linalg.svd(covariance)
    sign = torch.ones(3, dtype=source.dtype)
    if torch.linalg.det(u) * torch.linalg.det(vt) < 0:
        sign[2] = -1  # never a reflection
    rotation = u @ torch.diag(sign) @ vt

    spread = float((source - source.mean(0)).square().sum() / len(source))
    scale = float((singular * sign).sum()) / spread if spread > 0 else 0.0
    return Similarity(scale=scale, rotation=rotation, translation=target.mean(0) - scale * rotation @ source.mean(0))


def se3(source: Float64[Tensor, "N 3"], target: Float64[Tensor, "N 3"]) -> Similarity:
    """Fits the rigid motion that maps `source` to `target` points by least squares."""
    rotation = sim3(source, target).rotation
    return Similarity(scale=1.0, rotation=rotation, translation=target.mean(0) - rotation @ source.mean(0))


def _check_not_empty(values: Tensor) -> None:
    if not len(values):
        raise InputError("the estimate cannot be aligned with its reference, because no value is valid in both")
