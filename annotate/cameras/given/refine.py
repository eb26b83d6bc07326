"""Refines the cameras of another tool by bundle adjustment on optical flow.

A feed-forward network gets a path roughly right, but jitters from frame to frame. The flow is precise between nearby
frames, but drifts. So the given poses are both the solver's start and a prior, which is the stronger the less they
jitter. The result replaces them only if it explains the flow clearly better, and stays near their path.
"""

import math
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float, Float64
from torch import Tensor

from ....shared import camera
from ....shared.clip import Cameras, RawDepth
from ..geometry import bundle, epipolar, residuals, triangulate
from ..geometry.bundle import PosePrior, Problem, SolverSettings, State
from ..inputs import world
from ..inputs.focal import REL_SIGMA, Focal, measure_sigma
from ..inputs.views import COARSE, Views
from ..solver import fixed_camera, zoom
from ..solver.all_frames import CameraModel, solve_all_frames
from ..solver.model import resize_grid
from ..solver.search import COMMON_NOISE_PX, PRIOR_SIGMA, Solution, choose_prior_sigma
from . import drift

_WEAK_SIGMA = 0.05
"""The `PosePrior.sigma` while the jitter is unknown. It holds only the poses about which the flow says nothing."""
_SIGMA_PER_JITTER = 2.0
"""The `PosePrior.sigma` as a multiple of the given poses' error from one keyframe to the next."""
_MIN_GAIN = 0.05
"""The least drop in the robust cost that justifies a change. Fitting the errors of the flow gains less."""
_BEST_SHARE, _OUTLIER_RATIO = 0.05, 4.0
"""A point moves by itself if the given cameras miss it by `_OUTLIER_RATIO` times the error of their best points.

Jitter affects all points alike. The best share is small, because a vehicle may fill nearly the whole view.
"""


def refine(
    views: Views,
    given: Cameras,
    *,
    calibration: Float64[np.ndarray, " 4"] | None = None,
    depth: RawDepth | None = None,
) -> Cameras:
    """Returns the simplest cameras that explain the flow about as well as any, in the unit of the given ones.

    Args:
        views: The clip's flow. All intrinsics are in its pixels.
        given: The cameras to refine, relative to the first one.
        calibration: The true intrinsics, if they are known.
        depth: Depth that was estimated together with the given cameras, and so shares their unit.
    """
    lens = np.median(given.intrinsics, axis=0) if calibration is None else calibration
    constant = replace(given, intrinsics=np.tile(lens, (len(given.intrinsics), 1)))
    if len(given.intrinsics) == 1:
        return constant

    views = fixed_camera.without_blank_regions(views)
    if (views.coarse.weight > bundle.CONFIDENT).float().mean() < residuals.MIN_TRACKED_SHARE:
        return constant

    # The given cameras say which points are static, so that the solver cannot follow a large object instead.
    moving = _find_moving(views, given)
    static_views = views.without(views.coarse.to_maps(moving))
    refined, path = _choose_cameras(static_views, given, constant, depth, calibration is None)

    # A subject before a plain backdrop may move by itself, so it can neither show a drift nor contradict the cameras.
    evidence = views.coarse.find_confident(len(views.keys))
    is_island = world.is_island(views.coarse.to_maps(evidence))
    focal_error = abs(math.log(np.median(refined.intrinsics[:, 0]) / np.median(given.intrinsics[:, 0])))
    unchanged = given if calibration is None else constant
    if path is not None and drift.strays(path, given.world_from_cam, depth, focal_error, may_drift=not is_island):
        return unchanged if is_island else _with_flag(unchanged, "poor_fit")

    moving = moving[views.keys]
    lead = views.measure_lead(views.coarse, evidence * (1 - moving), evidence * moving)
    return refined if lead > -world.DECISIVE else _with_flag(refined, "dynamic_dominated")


def _with_flag(cameras: Cameras, flag: str) -> Cameras:
    return replace(cameras, degenerate=",".join((*cameras.flags, flag)))


def _choose_cameras(
    views: Views, given: Cameras, constant: Cameras, depth: RawDepth | None, is_lens_free: bool
) -> tuple[Cameras, Float64[np.ndarray, "T 4 4"] | None]:
    """Returns the simplest cameras that fit the flow, and their poses in median depths if they are not the given ones.

    `constant` are the given cameras with one lens for all frames.
    """
    focal_px = float(constant.intrinsics[0, 0])
    misfit_by_cameras = {constant: _measure_misfit(views, constant)}
    if is_lens_free and _measure_zoom(given) > 1:
        misfit_by_cameras[given] = _measure_misfit(views, given)

    if fixed_camera.stands_still(views, focal_px):
        still = replace(constant, world_from_cam=np.tile(np.eye(4), (len(given.intrinsics), 1, 1)))
        if _measure_misfit(views, still) <= min(misfit_by_cameras.values()) + _MIN_GAIN:
            return still, still.world_from_cam

    focal_error = abs(math.log(focal_px / np.median(given.intrinsics[:, 0])))
    may_zoom = is_lens_free and _measure_zoom(given) >= zoom.MIN_ZOOM
    path_by_cameras = dict(
        _adjust(views, start, depth, focal_error) for start in ((constant, given) if may_zoom else (constant,))
    )
    misfit_by_cameras |= {adjusted: _measure_misfit(views, adjusted) for adjusted in path_by_cameras}

    good_enough = min(misfit_by_cameras.values()) + _MIN_GAIN
    simplest = next(cameras for cameras, misfit in misfit_by_cameras.items() if misfit <= good_enough)
    return simplest, path_by_cameras.get(simplest)


def _find_moving(views: Views, given: Cameras) -> Float[Tensor, "T N"]:
    """Marks the grid points of each frame that the given cameras explain far worse than their best points."""
    problem, state = _fit_depths(views, given)
    error_px = bundle.predict(problem, state).residual.norm(dim=1)
    confident_px = torch.where(problem.weight > bundle.CONFIDENT, error_px, torch.nan)
    best_px = confident_px.nanquantile(_BEST_SHARE, dim=1, keepdim=True).nan_to_num(0)
    relative_error = error_px / (_OUTLIER_RATIO * best_px + COMMON_NOISE_PX / 2)

    return (problem.sum_by_source(problem.weight * (relative_error - 1), len(given.intrinsics)) > 0).float()


def _measure_zoom(cameras: Cameras) -> float:
    return float(cameras.intrinsics[:, 0].max() / cameras.intrinsics[:, 0].min())


def _measure_misfit(views: Views, cameras: Cameras) -> float:
    """Returns the robust reprojection cost between adjacent frames and between keyframes, at the best depths."""
    return _cost(*_fit_depths(views, cameras))


def _fit_depths(views: Views, cameras: Cameras) -> tuple[Problem, State]:
    """Fits the depths of all frames to their flow, with the cameras held fixed."""
    frames = list(range(len(cameras.intrinsics)))
    steps = np.column_stack((frames[:-1], frames[1:]))
    edges = np.unique(np.concatenate((steps, steps[:, ::-1], np.array(views.keys)[views.edges])), axis=0)
    problem = replace(views, known_intrinsics=cameras.intrinsics).problem(frames, edges, COARSE)

    settings = SolverSettings(iterations=5, free=torch.zeros(len(frames), dtype=torch.bool), tolerance=1e-2)
    state, _ = bundle.solve(problem, _initialize(views, problem, cameras, frames), settings)
    return problem, state


def _cost(problem: Problem, state: State) -> float:
    return bundle.cost(problem, bundle.predict(problem, state), COMMON_NOISE_PX)


def _initialize(views: Views, problem: Problem, cameras: Cameras, frames: list[int]) -> State:
    """Converts the cameras of some frames to the solver's state, in which the median depth is 1."""
    # Most of the image may seem infinitely far, such as a vehicle that keeps pace with the camera.
    unit = triangulate.median_depth(views.pairs, cameras.world_from_cam, cameras.intrinsics, max_ratio=10.0)
    cam_from_world = torch.from_numpy(camera.invert(cameras.world_from_cam[frames])).to(views.device)
    state = State.start(problem, len(frames), float(np.median(cameras.intrinsics[:, 0])))
    if problem.prior is not None:
        state = replace(state, inverse_depth=torch.where(problem.prior > 0, problem.prior, 1.0))
    return replace(state, rotation=cam_from_world[:, :3, :3], translation=cam_from_world[:, :3, 3] / unit)


def _adjust(
    views: Views, start: Cameras, depth: RawDepth | None, focal_error: float
) -> tuple[Cameras, Float64[np.ndarray, "T 4 4"]]:
    """Runs bundle adjustment from given cameras, which were estimated for a focal length off by `focal_error`.

    Returns the cameras in the unit of the given ones, and their poses in median depths.
    """
    lens = np.median(start.intrinsics, axis=0)
    views = replace(views, known_intrinsics=lens)
    focal = Focal(float(lens[0]), start.focal_source, REL_SIGMA.get(start.focal_source))
    pose_prior = PosePrior(world_from_cam=torch.tensor(start.world_from_cam, device=views.device), sigma=_WEAK_SIGMA)
    settings = SolverSettings(
        iterations=8,
        tolerance=1e-3,
        free=torch.ones(len(views.keys), dtype=torch.bool),
        pose_prior=pose_prior.only(views.keys),
        prior_sigma=PRIOR_SIGMA,
        zoom_frames=views.keys if _measure_zoom(start) > 1 else None,
    )

    # The first pass follows the flow, and so shows how much the given poses jitter.
    coarse = views.coarse
    state = _initialize(views, coarse, start, views.keys)
    state = replace(state, log_focal=state.log_focal.new_tensor(start.intrinsics[views.keys, 0]).log())
    solution = Solution.of(coarse, *bundle.solve(coarse, state, replace(settings, smoothing=0.002)))
    settings = replace(settings, prior_sigma=choose_prior_sigma(views, solution))
    inliers = epipolar.reweight(coarse, solution.static)
    state, fit = bundle.solve(inliers, solution.state, settings)
    if focal.rel_sigma is not None:
        # Moving objects can favor another focal length, even if the camera's motion does not reveal it.
        calibrated, calibrated_fit = bundle.solve(inliers, state, focal.free_in(settings))
        is_observable = measure_sigma(calibrated_fit) < focal.rel_sigma
        if is_observable and _cost(inliers, calibrated) < _cost(inliers, state) - _MIN_GAIN:
            focal_error = abs(math.log(calibrated.focal / state.focal))
            focal = replace(focal, source="self_calibrated")
            start = replace(start, focal_source=focal.source, focal_rel_ci=measure_sigma(calibrated_fit))
            state = calibrated

    # Poses that were estimated for another focal length are biased, so their prior stays weak.
    jitter = float(pose_prior.only(views.keys).residuals(state).diff(dim=0).norm(dim=1).median())
    sigma = min(_SIGMA_PER_JITTER * jitter + focal_error + 1e-6, _WEAK_SIGMA)

    fine = views.fine
    static = resize_grid(epipolar.static_by_residual(coarse, state, fit.sigma_px), coarse.grid, fine.grid)
    state = replace(state, inverse_depth=resize_grid(state.inverse_depth, coarse.grid, fine.grid))
    settings = replace(settings, iterations=4, pose_prior=replace(pose_prior.only(views.keys), sigma=sigma))
    state, _ = bundle.solve(epipolar.reweight(fine, static), state, settings)
    solved = solve_all_frames(
        views, CameraModel(state=state, static=static, settings=settings, focal=focal), pose_prior
    )

    world_from_cam = solved.world_from_cam.copy()
    depth_unit = _measure_depth_unit(views, state, static, depth) if depth else None
    world_from_cam[:, :3, 3] *= _choose_unit(world_from_cam, start.world_from_cam, depth_unit, focal_error)
    intrinsics = np.tile(lens, (len(world_from_cam), 1))
    intrinsics[:, :2] *= (solved.zoom * solved.focal.px / focal.px)[:, None]
    return replace(start, world_from_cam=world_from_cam, intrinsics=intrinsics), solved.world_from_cam


def _measure_depth_unit(views: Views, state: State, static: Float[Tensor, "K N"], depth: RawDepth) -> float | None:
    """Returns the length of the solver's unit according to depth maps, or None if they show no static point."""
    z = views.at_points(depth.z, views.keys, views.fine).to(views.device)
    ratios = (z * state.inverse_depth)[(z > 0) & (static >= static.median())]
    return float(ratios.median()) if len(ratios) else None


def _choose_unit(solved: np.ndarray, given: np.ndarray, depth_unit: float | None, focal_error: float) -> float:
    """Returns the factor that brings solved poses into the unit of the given ones.

    A short path with much jitter says little about its unit. The depth decides within the range that the path allows.
    """
    solved_centers, given_centers = (poses[:, :3, 3] - poses[:, :3, 3].mean(0) for poses in (solved, given))
    extent = max(float(np.linalg.norm(solved_centers)), 1e-12)
    path_unit = max(float((solved_centers * given_centers).sum()) / extent**2, 0.0)
    if depth_unit is None:
        return path_unit
    margin = np.linalg.norm(given_centers - path_unit * solved_centers) / extent + focal_error * path_unit
    return float(np.clip(depth_unit, path_unit - margin, path_unit + margin))
