"""Estimates poses and focal lengths from optical flow. Lengths are in pixels at the working size of `Views`.

`search.py` solves the keyframes from several initializations by flow alone. A network's depth gives one more, which
wins unless flow alone is clearly better. The keyframes of a moving camera are then refined on a fine grid, and the
frames between them are solved last.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float, Float64
from torch import Tensor

from ...shared.camera import world_from_cam
from . import bundle, degenerate, epipolar, false_travel, initialization, keyframes, occlusion, search, steady, zoom
from .bundle import PosePrior, SolverSettings, State
from .focal import Focal
from .search import Solution
from .shutter import measure_turn_rates
from .views import COARSE, FINE, Views

PRIOR_SIGMA = 0.1
"""The relative standard deviation of a network's depth, where nothing else is known."""
FADE_PX = 0.5
"""The parallax spread, in pixels, beyond which the depth prior is weakened in proportion.

With that much parallax, the prior's errors would only bias the poses.
"""
MIN_SUPPORT = 0.03
"""The least weight of a frame's matches with its keyframes, relative to that of the clip's well tracked frames."""
MAX_INTERPOLATED = 6
"""Tracking counts as lost if more frames than this lack that support."""
MAX_BLOCKED_TURN = np.radians(2)
"""Tracking also counts as lost if the interpolated poses of blocked frames turn by more than this per frame."""


@dataclass(frozen=True, kw_only=True, eq=False)
class CameraEstimate:
    """The estimated camera pose and focal length of every frame of a clip, with the solver's warnings."""

    world_from_cam: Float64[np.ndarray, "T 4 4"]
    focal: Focal
    zoom: Float64[np.ndarray, " T"]
    """Each frame's focal length over `focal`."""
    flags: tuple[str, ...] = ()
    """The problems that the solver noticed, as in `Cameras.flags`."""

    def with_flag(self, flag: str) -> "CameraEstimate":
        return replace(self, flags=tuple(dict.fromkeys((*self.flags, flag))))


def estimate(views: Views, focal: Focal, *, has_attached: bool = False) -> CameraEstimate:
    """Estimates a clip's camera poses and focal lengths, choosing between a static, a rotating and a moving camera.

    Args:
        views: The clip's optical flow, pixel weights and optional network depth.
        focal: The prior on the focal length.
        has_attached: Whether something fixed to the camera, such as a car's hood, was masked out. The camera then
            moves, whatever else stands still. It cannot be zooming on a tripod, which would enlarge that region too.
    """
    num_frames = len(views.pairs.rgb)
    still = CameraEstimate(world_from_cam=np.tile(np.eye(4), (num_frames, 1, 1)), focal=focal, zoom=np.ones(num_frames))
    if num_frames == 1 or (not has_attached and degenerate.is_static(views.far)):
        return still
    if not has_attached and (steadied := steady.fit_steady_camera(views, focal.px)) is not None:
        solution = Solution.of(views.coarse, *steadied)
        return still if steady.is_still(solution.state) else _solve_rotating(views, solution, focal, is_steady=True)

    solve = search.search if views.prior is None else _solve_with_prior
    solution = solve(views, focal)
    if (bridged := occlusion.bridge_blocked_frames(views, solution.state)) is not views:
        views = bridged
        solution = solve(views, focal)
    solution, is_certain = search.choose_world(views, solution, focal)
    estimated = _complete(views, solution, focal, has_attached=has_attached)

    settings = SolverSettings(iterations=8, prior_sigma=choose_prior_sigma(views, solution), tolerance=1e-3)
    zooms = np.ptp(estimated.zoom) > 1e-3
    if not zooms and (readout := views.find_readout(estimated.world_from_cam, solution.state, settings)):
        for _ in range(2):  # the first turn rates come from poses that the shutter has bent
            views = views.with_shutter(readout, estimated.world_from_cam, estimated.focal.px)
            solution = search.refit_on_inliers(views.coarse, solution, focal)
            estimated = _complete(views, solution, focal, has_attached=has_attached)

    blocked_turns = measure_turn_rates(estimated.world_from_cam)[list(views.blocked_frames)]
    if (blocked_turns.norm(dim=1) > MAX_BLOCKED_TURN).any():
        estimated = estimated.with_flag("tracking_lost")
    return estimated if is_certain else estimated.with_flag("dynamic_dominated")


def _complete(views: Views, solution: Solution, focal: Focal, *, has_attached: bool) -> CameraEstimate:
    """Decides whether a coarse solution is a zoom, a rotation or a translation, and solves all frames accordingly."""
    if not has_attached and (zooming := zoom.fit_on_tripod(views, solution, focal)) is not None:
        return _solve_rotating(views, *zooming)
    if views.prior is not None:
        return _solve_moving(views, solution, focal, has_attached=has_attached)

    # Without network depth, little parallax leaves the translation and the order of depths uncertain.
    rotating = Solution.of(
        views.coarse, *initialization.fit_rotation_only(views.coarse, len(views.keys), focal.px, focal)
    )
    if degenerate.only_rotates(views.far, rotating.state, solution.state, solution.fit.sigma_px):
        return _solve_rotating(views, rotating, focal)
    solution, is_ambiguous = search.resolve_mirror(views.coarse, solution, focal)
    estimated = _solve_moving(views, solution, focal, has_attached=has_attached)
    if is_ambiguous and estimated.world_from_cam[:, :3, 3].any():
        return estimated.with_flag("depth_ambiguous")
    return estimated


def _solve_with_prior(views: Views, focal: Focal) -> Solution:
    """Estimates the keyframes' cameras by bundle adjustment, with a network's predicted depth as a prior.

    With enough parallax, it also solves from optical flow alone, and returns that result if it fits clearly better.
    """
    from_prior = _solve_from_prior(views, focal)
    if degenerate.parallax_spread(views.far, from_prior.state) < degenerate.LOW_PARALLAX_PX:
        return from_prior

    from_flow = search.search(views, focal)
    prior_share, flow_share = (
        search.explained_share(views.coarse, solution.state) for solution in (from_prior, from_flow)
    )
    return from_flow if prior_share < search.TIE_RATIO * flow_share else from_prior


def _solve_from_prior(views: Views, focal: Focal) -> Solution:
    """Runs bundle adjustment on the keyframes, initialized and regularized by a depth network's prediction."""
    problem = views.coarse
    assert problem.prior is not None
    state, fit = initialization.from_depth(problem, torch.where(problem.prior > 0, problem.prior, 1e-3), focal.px)
    solution = Solution.of(problem, state, fit)

    # The second pass weakens the prior according to the parallax that the first one found.
    for sigma in (PRIOR_SIGMA, None):
        settings = focal.free_in(
            SolverSettings(iterations=12, prior_sigma=sigma or choose_prior_sigma(views, solution), tolerance=1e-3)
        )
        solution = Solution.of(
            problem, *bundle.solve(epipolar.reweight(problem, solution.static), solution.state, settings)
        )
    return solution


def choose_prior_sigma(views: Views, solution: Solution) -> float:
    """Returns the depth prior's relative standard deviation, which grows with the clip's parallax."""
    return PRIOR_SIGMA * max(1.0, degenerate.parallax_spread(views.far, solution.state) / FADE_PX)


def _solve_moving(views: Views, solution: Solution, focal: Focal, *, has_attached: bool) -> CameraEstimate:
    """Refines a coarse keyframe solution of a translating camera into the final poses and focal lengths of all frames.

    If the translation turns out to be a misread pan or zoom, the result is a camera that only rotates.
    """
    settings = SolverSettings(iterations=12, prior_sigma=choose_prior_sigma(views, solution))
    if (zooming := zoom.fit_while_moving(views, solution, focal, settings)) is not None:
        estimated = _refine(views, zooming, focal, replace(settings, zoom_frames=views.keys), has_attached=has_attached)
        if estimated.zoom.max() >= zoom.MIN_ZOOM * estimated.zoom.min():  # a false zoom shrinks when it is refined
            return estimated
    return _refine(views, solution, focal, settings, has_attached=has_attached)


def _refine(
    views: Views, solution: Solution, focal: Focal, settings: SolverSettings, *, has_attached: bool
) -> CameraEstimate:
    coarse = views.coarse
    fine = views.fine
    state, fit, final_focal = focal.solve(epipolar.reweight(coarse, solution.static), solution.state, settings)

    if not has_attached and (tripod := false_travel.find_tripod(views, solution, state, focal)) is not None:
        return _solve_rotating(views, tripod, Focal.of_zoom(tripod.state.focal))

    # Refine on the fine grid. The focal length stays free only if the flow alone has calibrated it.
    static = resize_grid(epipolar.static_by_residual(coarse, state, fit.sigma_px), coarse.grid, fine.grid)
    state = replace(state, inverse_depth=resize_grid(state.inverse_depth, coarse.grid, fine.grid))
    settings = replace(settings, iterations=6)
    if final_focal is not focal and focal.is_guess:
        settings = focal.free_in(settings)
    state, _ = bundle.solve(epipolar.reweight(fine, static), state, settings)

    estimated = solve_all_frames(views, state, static, FINE, settings, final_focal)
    return estimated.with_flag("tracking_lost") if degenerate.loses_tracking(fine, state) else estimated


def _solve_rotating(views: Views, solution: Solution, focal: Focal, *, is_steady: bool = False) -> CameraEstimate:
    """Estimates the pose in every frame of a camera that only rotates, starting from a solution for the keyframes.

    Set `is_steady` for a camera that hardly turns. Its keyframes are then used without refinement.
    """
    inliers = epipolar.reweight(views.coarse, solution.static)
    settings = initialization.ROTATING
    state = solution.state
    if state.zoom > 1:
        settings = replace(settings, zoom_frames=views.keys)

    # A steady camera turns too little to reveal its focal length.
    if not is_steady:
        state, _, focal = focal.solve(inliers, state, settings)

    estimated = solve_all_frames(views, state, solution.static, COARSE, settings, focal)
    estimated.world_from_cam[:, :3, 3] = 0

    # A steady camera was recognized by comparing frames directly, so lost tracking does not matter.
    if is_steady:
        return replace(estimated, flags=())
    return estimated.with_flag("tracking_lost") if degenerate.loses_tracking(views.coarse, state) else estimated


def solve_all_frames(
    views: Views,
    state: State,
    static: Float[Tensor, "K N"],
    long_side_points: int,
    settings: SolverSettings,
    focal: Focal,
    pose_prior: PosePrior | None = None,
) -> CameraEstimate:
    """Estimates the cameras of the frames between the keyframes, and returns the cameras of the whole clip.

    Each frame is fitted to up to four nearby keyframes, which stay fixed. `static` weights a grid of points in each
    keyframe, and `long_side_points` is the grid's size along the image's long side. `pose_prior` covers all frames.
    """
    keys = views.keys
    between = sorted(set(range(len(views.pairs.rgb))) - set(keys))
    num_interpolated = 0
    if between:
        edges = np.array([(k, len(keys) + b) for b, t in enumerate(between) for k in keyframes.find_neighbors(keys, t)])
        problem = epipolar.reweight(views.problem([*keys, *between], edges, long_side_points), static)

        # A frame that shows almost nothing of its keyframes keeps its interpolated pose.
        support = torch.bincount(problem.edges[:, 1].cpu(), problem.weight.sum(1).cpu())
        free = support >= MIN_SUPPORT * support[len(keys) :].quantile(0.9)
        free &= torch.tensor([t in between and t not in views.blocked_frames for t in (*keys, *between)])
        free[len(keys) :] |= pose_prior is not None
        num_interpolated = len(between) - int(free.sum())
        resect = SolverSettings(iterations=8, free=free, translations=settings.translations, depths=False)
        resect = replace(resect, zoom_frames=settings.zoom_frames and [*keys, *between])
        resect = replace(resect, pose_prior=pose_prior and pose_prior.only([*keys, *between]))
        state, _ = bundle.solve(problem, _interpolate_poses(state, keys, between), resect)

    order = np.argsort([*keys, *between])
    return CameraEstimate(
        world_from_cam=world_from_cam(state.cam_from_world().cpu().numpy()[order]),
        focal=replace(focal, px=state.focal),
        zoom=state.log_focal.exp().cpu().numpy()[order] / state.focal,
        flags=("tracking_lost",) if num_interpolated > MAX_INTERPOLATED else (),
    )


def _interpolate_poses(state: State, keys: list[int], between: list[int]) -> State:
    """Interpolates cameras for the frames `between` the keyframes `keys`, and appends them to the solver's state.

    The new frames get placeholder depths, which are not used.
    """
    after = np.searchsorted(keys, between)
    a, b = (torch.from_numpy(k).to(state.rotation.device) for k in (after - 1, after))
    key_times = state.rotation.new_tensor(keys)
    times = state.rotation.new_tensor(between)
    share = ((times - key_times[a]) / (key_times[b] - key_times[a]))[:, None]

    rotation = bundle.rotate(share * bundle.logarithm(state.rotation[b] @ state.rotation[a].mT)) @ state.rotation[a]
    centers = state.centers
    translation = -(rotation @ torch.lerp(centers[a], centers[b], share)[..., None])[..., 0]
    return replace(
        state,
        rotation=torch.cat((state.rotation, rotation)),
        translation=torch.cat((state.translation, translation)),
        log_focal=torch.cat((state.log_focal, torch.lerp(state.log_focal[a], state.log_focal[b], share[:, 0]))),
        inverse_depth=torch.cat((state.inverse_depth, state.inverse_depth[:1].expand(len(between), -1))),
    )


def resize_grid(values: Float[Tensor, "K n"], grid: tuple[int, int], new_grid: tuple[int, int]) -> Float[Tensor, "K N"]:
    """Interpolates values bilinearly from one grid to another."""
    return F.interpolate(values.view(-1, 1, *grid), size=new_grid, mode="bilinear", align_corners=False).flatten(1)
