"""Finds the points whose flow fits one rigid scene: by the residuals of a solution, or by the geometry of two views."""

from dataclasses import replace

import cv2
import torch
from jaxtyping import Float
from torch import Tensor

from ....shared.geometry.solver import cauchy_weight
from . import bundle
from .bundle import Problem, State

THRESHOLD_PX = 0.6
FEWEST_POINTS = 60
"""The fewest confident points with which two views are compared."""
MAX_SAMPLES = 300
"""The limit of RANSAC samples.

It suffices for a fundamental matrix with 60 % inliers, and an essential matrix with 50 %.
"""
MIN_AGREEMENT, MIN_STATIC = 0.02, 0.005
"""The floors of a point's agreement and static weight. They are above 0, because a solution may be wrong."""


def static_by_residual(problem: Problem, state: State, sigma_px: float) -> Float[Tensor, "K N"]:
    """Scores from 0 to 1 how likely each grid point belongs to the static scene, from its reprojection errors."""
    agreement = falloff(bundle.predict(problem, state).residual.norm(dim=1), max(0.4, 2 * sigma_px))

    # Take the geometric mean over edges: one edge that disagrees says more than many short ones that agree.
    total = problem.sum_by_source(problem.weight, len(state.rotation))
    votes = problem.sum_by_source(problem.weight * agreement.clamp(min=MIN_AGREEMENT).log(), len(state.rotation))
    static = torch.where(total > 0, votes / total.clamp(min=1e-12), 0.0).exp()

    # Average over the neighbors, because objects are larger than the spacing of the grid.
    return bundle.neighbor_mean(static, problem.grid) ** 2


def reweight(problem: Problem, static: Float[Tensor, "K N"]) -> Problem:
    """Returns the problem with less weight on the points that are not static."""
    return replace(problem, weight=problem.weight * static[problem.edges[:, 0]].clamp(MIN_STATIC, 1))


def falloff(error: Tensor, width: float | Tensor) -> Tensor:
    """Returns the squared Cauchy weight, which falls from 1 to 0 as the error grows beyond `width`."""
    return cauchy_weight(error**2, width) ** 2


def inlier_shares(source: Float[Tensor, "N 2"], target: Float[Tensor, "N 2"]) -> tuple[float, float]:
    """Fits a fundamental matrix and a homography to point matches, and returns the inlier share of each.

    The first share is at least the second, because a plane is rigid too. Both are 0 if there are too few matches.
    """
    if len(source) < FEWEST_POINTS:
        return 0.0, 0.0
    _, on_plane = cv2.findHomography(source.numpy(), target.numpy(), cv2.RANSAC, THRESHOLD_PX, maxIters=MAX_SAMPLES)
    flat = 0.0 if on_plane is None else float(on_plane.mean())
    fundamental = _fit_fundamental_matrix(source, target)
    rigid = 0.0 if fundamental is None else float(_score_epipolar_fit(source, target, fundamental).mean())
    return max(rigid, flat), flat


def _fit_fundamental_matrix(source: Float[Tensor, "N 2"], target: Float[Tensor, "N 2"]) -> Float[Tensor, "3 3"] | None:
    """Fits a fundamental matrix to point matches with MAGSAC. Returns None if that fails."""
    try:
        matrix, _ = cv2.findFundamentalMat(
            source.numpy(), target.numpy(), cv2.USAC_MAGSAC, THRESHOLD_PX, 0.999, MAX_SAMPLES
        )
    except cv2.error:  # OpenCV 5.0 raises an error where no sample gives a model
        return None
    return None if matrix is None or matrix.shape != (3, 3) else torch.from_numpy(matrix)


def _score_epipolar_fit(
    points: Float[Tensor, "N 2"], target: Float[Tensor, "N 2"], fundamental: Float[Tensor, "3 3"]
) -> Float[Tensor, " N"]:
    """Scores from 0 to 1 how well each match fits the fundamental matrix, by its Sampson distance in pixels."""
    ones = torch.ones_like(points[:, :1])
    source_h, target_h = (torch.cat((uv, ones), 1).to(fundamental) for uv in (points, target))
    target_line = source_h @ fundamental.T
    source_line = target_h @ fundamental
    gradient = target_line[:, :2].square().sum(1) + source_line[:, :2].square().sum(1)
    distance_px = (target_h * target_line).sum(1).abs() / gradient.clamp(min=1e-24).sqrt()
    return falloff(distance_px, THRESHOLD_PX)
