"""Finds the points whose flow fits one rigid scene: by the residuals of a solution, or by the geometry of two views."""

from dataclasses import replace

import cv2
import torch
from jaxtyping import Float
from torch import Tensor

from ...shared.geometry.solver import cauchy_weight
from . import bundle
from .bundle import Problem, State

THRESHOLD_PX = 0.6
FEWEST_POINTS = 60
"""The fewest confident points with which two views are compared."""
MAX_SAMPLES = 300
"""The limit of RANSAC samples. It suffices for a fundamental matrix with 60 % inliers, and an essential matrix with 50 %."""
MIN_AGREEMENT, MIN_STATIC = 0.02, 0.005
"""The floors of a point's agreement and static weight. They are above 0, because a solution may be wrong."""


def static_by_residual(problem: Problem, state: State, sigma_px: float) -> Float[Tensor, "K N"]:
    """The static weight of each grid point, from 0 to 1, given the residuals of a solution.

    The geometric mean over edges, because one edge that disagrees says more than many short ones that do not; then the mean of its
    neighbors, squared, because objects are larger than the spacing of the grid.
    """
    agreement = falloff(bundle.predict(problem, state).residual.norm(dim=1), max(0.4, 2 * sigma_px))
    i = problem.edges[:, 0]
    weight = problem.weight
    zeros = weight.new_zeros(len(state.rotation), len(problem.points))
    total = zeros.index_add(0, i, weight)
    votes = zeros.index_add(0, i, weight * agreement.clamp(min=MIN_AGREEMENT).log())
    static = torch.where(total > 0, votes / total.clamp(min=1e-12), 0.0).exp()
    return bundle.neighbor_mean(static, problem.grid) ** 2


def reweight(problem: Problem, static: Float[Tensor, "K N"]) -> Problem:
    """The problem with less weight on points that are not static."""
    return replace(problem, weight=problem.weight * static[problem.edges[:, 0]].clamp(MIN_STATIC, 1))


def falloff(error: Tensor, width: float | Tensor) -> Tensor:
    """The square of the Cauchy weight."""
    return cauchy_weight(error**2, width) ** 2


def inlier_shares(here: Float[Tensor, "N 2"], there: Float[Tensor, "N 2"]) -> tuple[float, float]:
    """The shares of these matches that one fundamental matrix and one homography explain; 0 if they are too few."""
    if len(here) < FEWEST_POINTS:
        return 0.0, 0.0
    _, on_plane = cv2.findHomography(here.numpy(), there.numpy(), cv2.RANSAC, THRESHOLD_PX, maxIters=MAX_SAMPLES)
    flat = 0.0 if on_plane is None else float(on_plane.mean())
    fundamental = _fundamental(here, there)
    rigid = 0.0 if fundamental is None else float(_agreement(here, there, fundamental).mean())
    return max(rigid, flat), flat


def _fundamental(here: Float[Tensor, "N 2"], there: Float[Tensor, "N 2"]) -> Float[Tensor, "3 3"] | None:
    try:
        found, _ = cv2.findFundamentalMat(
            here.numpy(), there.numpy(), cv2.USAC_MAGSAC, THRESHOLD_PX, 0.999, MAX_SAMPLES
        )
    except cv2.error:  # OpenCV 5.0 raises an error where no sample gives a model
        return None
    return None if found is None or found.shape != (3, 3) else torch.from_numpy(found)


def _agreement(
    points: Float[Tensor, "N 2"], target: Float[Tensor, "N 2"], fundamental: Float[Tensor, "3 3"]
) -> Float[Tensor, " N"]:
    """The agreement of each point with the fundamental matrix, 0..1, by its Sampson distance in pixels."""
    one = torch.ones_like(points[:, :1])
    here, there = (torch.cat((uv, one), 1).to(fundamental) for uv in (points, target))
    line_there = here @ fundamental.T
    line_here = there @ fundamental
    gradient = line_there[:, :2].square().sum(1) + line_here[:, :2].square().sum(1)
    q = (there * line_there).sum(1).abs() / gradient.clamp(min=1e-24).sqrt()
    return falloff(q, THRESHOLD_PX)
