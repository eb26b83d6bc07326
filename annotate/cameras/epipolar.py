"""Finds the static points before any camera is known: every edge votes by its fundamental matrix.

A near object's parallax captures plain least squares; counted in pixels, the larger area wins.
"""

from dataclasses import replace

import cv2
import numpy as np
import torch
from jaxtyping import Float
from torch import Tensor

from ...shared.geometry.solver import cauchy_weight
from . import bundle
from .bundle import CONFIDENT, Problem, State

THRESHOLD_PX = 0.6
FEWEST_POINTS = 60
"""The fewest confident points with which two views are compared."""
MAX_SAMPLES = 300
"""The limit of RANSAC samples. It suffices for a fundamental matrix with 60 % inliers, and an essential matrix with 50 %."""
MIN_AGREEMENT, MIN_STATIC = 0.02, 0.005
"""The floors of a point's agreement and static weight. They are above 0, because a vote may be wrong."""


def vote(problem: Problem, num_keyframes: int) -> tuple[Float[Tensor, "E N"], Float[Tensor, "K N"]]:
    """Returns each edge's epipolar inlier weights, and each keyframe's static weights (1 if no edge voted); all from 0 to 1."""
    agreement = torch.ones_like(problem.weight)
    voted = torch.zeros(len(problem.edges), dtype=torch.bool, device=problem.edges.device)
    for e in range(len(problem.edges)):
        fundamental = _fundamental(problem.points, problem.target[e], problem.weight[e])
        if fundamental is not None:
            agreement[e] = _agreement(problem.points, problem.target[e], fundamental)
            voted[e] = True
    return agreement, tally(problem.only(voted), agreement[voted], num_keyframes)


def tally(problem: Problem, agreement: Float[Tensor, "E N"], num_keyframes: int) -> Float[Tensor, "K N"]:
    """The static weight of each grid point, from 0 to 1, given the inlier weights of its edges.

    The geometric mean over edges, because one edge that disagrees says more than many short ones that do not; then the mean of its
    neighbors, squared, because objects are larger than the spacing of the grid.
    """
    i = problem.edges[:, 0]
    weight = problem.weight
    zeros = weight.new_zeros(num_keyframes, len(problem.points))
    total = zeros.index_add(0, i, weight)
    votes = zeros.index_add(0, i, weight * agreement.clamp(min=MIN_AGREEMENT).log())
    static = torch.where(total > 0, votes / total.clamp(min=1e-12), 0.0).exp()
    return bundle.neighbor_mean(static, problem.grid) ** 2


def static_by_residual(problem: Problem, state: State, sigma_px: float) -> Float[Tensor, "K N"]:
    """The static weight of each grid point, from 0 to 1, given the residuals of a solution."""
    size = bundle.predict(problem, state).residual.norm(dim=1)
    return tally(problem, falloff(size, max(0.4, 2 * sigma_px)), len(state.rotation))


def reweight(problem: Problem, static: Float[Tensor, "K N"], agreement: Float[Tensor, "E N"] | None = None) -> Problem:
    """The problem with less weight on points that are not static, or disagree with their edge's epipolar geometry."""
    weight = problem.weight * static[problem.edges[:, 0]].clamp(MIN_STATIC, 1)
    return replace(problem, weight=weight if agreement is None else weight * agreement.clamp(min=MIN_AGREEMENT))


def falloff(error: Tensor, width: float | Tensor) -> Tensor:
    """The square of the Cauchy weight."""
    return cauchy_weight(error**2, width) ** 2


def inlier_shares(here: Float[Tensor, "N 2"], there: Float[Tensor, "N 2"]) -> tuple[float, float]:
    """The shares of these matches that one fundamental matrix and one homography explain; 0 if they are too few."""
    if len(here) < FEWEST_POINTS:
        return 0.0, 0.0
    _, on_plane = cv2.findHomography(here.numpy(), there.numpy(), cv2.RANSAC, THRESHOLD_PX, maxIters=MAX_SAMPLES)
    flat = 0.0 if on_plane is None else float(on_plane.mean())
    fundamental = _fundamental(here, there, torch.ones(len(here)))
    rigid = 0.0 if fundamental is None else float(_agreement(here, there, fundamental).mean())
    return max(rigid, flat), flat


def _fundamental(
    points: Float[Tensor, "N 2"], target: Float[Tensor, "N 2"], weight: Float[Tensor, " N"]
) -> Float[Tensor, "3 3"] | None:
    confident = weight > CONFIDENT
    here = points[confident].cpu().numpy()
    there = target[confident].cpu().numpy()
    if len(here) < FEWEST_POINTS or np.median(np.linalg.norm(there - here, axis=1)) < 0.3:
        return None
    try:
        found, _ = cv2.findFundamentalMat(here, there, cv2.USAC_MAGSAC, THRESHOLD_PX, 0.999, MAX_SAMPLES)
    except cv2.error:  # OpenCV 5.0 raises an error where no sample gives a model
        return None
    return None if found is None or found.shape != (3, 3) else torch.from_numpy(found).to(points.device)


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
