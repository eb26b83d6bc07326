"""Initializations of bundle adjustment: from pure rotation, a plane, a given depth, or essential matrices."""

from dataclasses import replace

import cv2
import numpy as np
import torch
from jaxtyping import Float, Float64
from torch import Tensor

from ..geometry import bundle
from ..geometry.bundle import CONFIDENT, Fit, Problem, SolverSettings, State
from ..geometry.epipolar import FEWEST_POINTS, MAX_SAMPLES, falloff
from ..inputs.focal import Focal

ROTATING = SolverSettings(iterations=12, translations=False, depths=False, damping=1e-5)
"""The solver's settings for the rotation model."""
THRESHOLD_PX, MAX_DEPTH_BASELINES = 0.5, 1e3
"""An inlier's largest distance from its epipolar line in pixels, and its largest depth in baselines."""
SLOW_QUANTILE = 0.4
"""The quantile of flow length below which a point counts as slow."""


def fit_rotation_only(
    problem: Problem, num_keyframes: int, focal_px: float, focal: Focal | None = None
) -> tuple[State, Fit]:
    """Fits a camera that only rotates. With the prior `focal`, a second pass also optimizes the focal length."""
    state, fit = solve_roughly(problem, State.start(problem, num_keyframes, focal_px), ROTATING)
    return (state, fit) if focal is None or focal.is_given else solve_roughly(problem, state, focal.free_in(ROTATING))


def solve_roughly(problem: Problem, state: State, settings: SolverSettings) -> tuple[State, Fit]:
    """Quickly estimates camera rotations, by a bundle adjustment that puts all points at infinity.

    It uses only a quarter of the points, which is enough for so few unknowns.
    """
    thinned = problem.subsample()
    far = torch.zeros_like(state.inverse_depth)
    state, fit = bundle.solve(thinned, replace(state, inverse_depth=far[:, : len(thinned.points)]), settings)
    return replace(state, inverse_depth=far), fit


def from_plane(problem: Problem, num_keyframes: int, focal_px: float) -> State:
    """Initializes bundle adjustment with fitted rotations, and all points at the same depth.

    Identity poses would fail on long lenses and fast pans.
    """
    state, _ = fit_rotation_only(problem, num_keyframes, focal_px)
    return replace(state, inverse_depth=torch.ones_like(state.inverse_depth))


def from_depth(problem: Problem, inverse_depth: Float[Tensor, "K N"], focal_px: float) -> tuple[State, Fit]:
    """Fits camera poses to a fixed inverse depth, starting from a rotation-only solution."""
    state, _ = fit_rotation_only(problem, len(inverse_depth), focal_px)
    settings = SolverSettings(iterations=10, depths=False, damping=1e-5, tolerance=1e-3)
    return bundle.solve(problem, replace(state, inverse_depth=inverse_depth), settings)


def favor_slow_points(problem: Problem) -> Problem:
    """Reweights the problem towards the points with the least flow, which are mostly distant background."""
    flow_px = (problem.target - problem.points).norm(dim=-1)
    confident_px = torch.where(problem.weight > CONFIDENT, flow_px, torch.nan)
    slow_px = torch.nanquantile(confident_px, SLOW_QUANTILE, dim=1, keepdim=True).nan_to_num(0) + THRESHOLD_PX
    return replace(problem, weight=problem.weight * falloff(flow_px, slow_px))


def from_essential_matrices(problem: Problem, num_keyframes: int, focal: float) -> State:
    """Initializes bundle adjustment by chaining the relative poses from essential matrices of adjacent keyframes.

    Each pair is scaled to a median depth of 1. This works where a large object would dominate a rotation-only fit, but
    fails on planar scenes.
    """
    height, width = problem.size
    intrinsics = np.array([[focal, 0, width / 2], [0, focal, height / 2], [0, 0, 1]])
    state = State.start(problem, num_keyframes, focal)
    weights, targets, points = (x.cpu().numpy() for x in (problem.weight, problem.target, problem.points))
    edge_of = {(i, j): e for e, (i, j) in enumerate(problem.edges.tolist())}

    rotation = np.eye(3)
    translation = np.zeros(3)
    inverse_depth = np.ones((num_keyframes, len(points)))
    poses = [(rotation, translation)]
    for i in range(num_keyframes - 1):
        edge = edge_of[i, i + 1]
        confident = weights[edge] > CONFIDENT
        geometry = _solve_two_views(points[confident], targets[edge][confident], intrinsics)
        if geometry is not None:
            step_rotation, step, inverse_depth[i, confident] = geometry
            rotation = step_rotation @ rotation
            translation = step_rotation @ translation + step
        poses.append((rotation, translation))

    rotations, translations = (torch.from_numpy(np.stack(x)).to(state.rotation) for x in zip(*poses))
    d = torch.from_numpy(inverse_depth).to(state.inverse_depth)
    return replace(state, rotation=rotations, translation=translations, inverse_depth=d)


def _solve_two_views(
    source: Float[np.ndarray, "N 2"], target: Float[np.ndarray, "N 2"], intrinsics: Float64[np.ndarray, "3 3"]
) -> tuple[Float64[np.ndarray, "3 3"], Float64[np.ndarray, " 3"], Float64[np.ndarray, " N"]] | None:
    """Recovers the relative pose of two views from point matches by the essential matrix. Returns None on failure.

    The result is the rotation, the translation and each point's inverse depth, scaled to a median depth of 1.
    """
    if len(source) < FEWEST_POINTS:
        return None
    try:
        essential, inliers = cv2.findEssentialMat(
            source, target, intrinsics, cv2.RANSAC, 0.999, THRESHOLD_PX, MAX_SAMPLES
        )
        if essential is None or essential.shape != (3, 3):
            return None
        _, step_rotation, step, inliers, points = cv2.recoverPose(
            essential, source, target, intrinsics, distanceThresh=MAX_DEPTH_BASELINES, mask=inliers
        )
    except cv2.error:  # OpenCV raises an error where no sample gives a model
        return None

    with np.errstate(divide="ignore", invalid="ignore"):
        z = points[2] / points[3]
    good = (inliers[:, 0] > 0) & (z > 0)
    if not good.any():
        return None
    median_z = np.median(z[good])
    return step_rotation, step[:, 0] / median_z, np.clip(median_z / np.where(good, z, median_z), 0.05, 8)
