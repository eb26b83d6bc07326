"""From flow to poses and focal lengths. Everything is in pixels at the working size of `Views`.

`search.py` solves the keyframes from several starts by flow alone. A network's depth gives one more start, which wins where
the parallax is too small to decide. The keyframes are then refined on a fine grid, and the frames between them are solved last.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float, Float64
from torch import Tensor

from ...shared.camera import world_from_cam
from . import bundle, degenerate, epipolar, false_travel, initialization, keyframes, search, steady, zoom
from .bundle import Solve, State
from .focal import Focal
from .search import Solution
from .views import COARSE, FINE, Views

PRIOR_SIGMA = 0.1
"""The relative standard deviation of a network's depth, where nothing else is known."""
FADE_PX = 0.5
"""The parallax spread, in pixels, beyond which the depth prior is weakened in proportion: its errors would only bias the poses."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Estimate:
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    focal: Focal
    zoom: Float64[np.ndarray, " T"]
    """Each frame's focal length over `focal`."""
    flags: tuple[str, ...] = ()
    """The problems that the solver noticed, as in `Cameras.flags`."""

    def with_flag(self, flag: str) -> "Estimate":
        return replace(self, flags=(*self.flags, flag))


def estimate(views: Views, focal: Focal, *, has_attached: bool = False) -> Estimate:
    """Estimates the cameras of a clip. `focal` is the prior on the focal length.

    `has_attached`: the views leave out something that travels with the camera. The camera then moves, whatever else stands still,
    and it does not zoom on a tripod, because that would enlarge the attached region too.
    """
    num_frames = len(views.pairs.rgb)
    still = Estimate(world_from_cam=np.tile(np.eye(4), (num_frames, 1, 1)), focal=focal, zoom=np.ones(num_frames))
    if num_frames == 1 or (not has_attached and degenerate.is_static(views.far)):
        return still
    if not has_attached and (steadied := steady.rotations(views, focal.px)) is not None:
        found = Solution.of(views.coarse, *steadied)
        return still if steady.is_still(found.state) else _solve_rotating(views, found, focal, is_steady=True)
    found = search.search(views, focal) if views.prior is None else _solve_with_prior(views, focal)
    if not has_attached and (zooming := zoom.on_a_tripod(views, found, focal)) is not None:
        return _solve_rotating(views, *zooming)
    if views.prior is not None:
        return _solve_moving(views, found, focal, has_attached=has_attached)
    rotating = Solution.of(views.coarse, *initialization.rotating(views.coarse, len(views.keys), focal.px, focal))
    if degenerate.only_rotates(views.far, rotating.state, found.state, found.fit.sigma_px):
        return _solve_rotating(views, rotating, focal)
    found, is_ambiguous = search.resolve_mirror(views.coarse, found, focal)
    estimated = _solve_moving(views, found, focal, has_attached=has_attached)
    if is_ambiguous and estimated.world_from_cam[:, :3, 3].any():
        return estimated.with_flag("depth_ambiguous")
    return estimated


def _solve_with_prior(views: Views, focal: Focal) -> Solution:
    """The solution from the network's depth, unless there is parallax and flow alone finds a clearly better one."""
    of_prior = _solve_from_prior(views, focal)
    if degenerate.parallax_spread(views.far, of_prior.state) < degenerate.LOW_PARALLAX_PX:
        return of_prior
    of_flow = search.search(views, focal)
    with_prior, without = (search.explained(views.coarse, one.state) for one in (of_prior, of_flow))
    return of_flow if with_prior < search.TIE_RATIO * without else of_prior


def _solve_from_prior(views: Views, focal: Focal) -> Solution:
    """The solution that starts from the network's depth."""
    problem = views.coarse
    assert problem.prior is not None
    state, fit = initialization.from_depth(problem, torch.where(problem.prior > 0, problem.prior, 1e-3), focal.px)
    found = Solution.of(problem, state, fit)
    for sigma in (PRIOR_SIGMA, None):
        how = focal.free_in(Solve(iterations=12, prior_sigma=sigma or _prior_sigma(views, found), tolerance=1e-3))
        found = Solution.of(problem, *bundle.solve(epipolar.reweight(problem, found.static), found.state, how))
    return found


def _prior_sigma(views: Views, found: Solution) -> float:
    return PRIOR_SIGMA * max(1.0, degenerate.parallax_spread(views.far, found.state) / FADE_PX)


def _solve_moving(views: Views, found: Solution, focal: Focal, *, has_attached: bool) -> Estimate:
    """Finds the final focal length of a coarse solution and refines it on the fine grid, unless its travel proves false."""
    coarse = views.coarse
    fine = views.fine
    how = Solve(iterations=12, prior_sigma=_prior_sigma(views, found))
    if (zooming := zoom.while_moving(views, found, focal, how)) is not None:
        found = zooming
        how = replace(how, zoom_frames=views.keys)
    state, fit, found_focal = focal.solve(epipolar.reweight(coarse, found.static), found.state, how)

    if not has_attached and (tripod := false_travel.find_tripod(views, found, state, focal)) is not None:
        return _solve_rotating(views, tripod, replace(focal, px=tripod.state.focal, source="self_calibrated"))

    static = _resize_grid(epipolar.static_by_residual(coarse, state, fit.sigma_px), coarse.grid, fine.grid)
    state = replace(state, inverse_depth=_resize_grid(state.inverse_depth, coarse.grid, fine.grid))
    how = replace(how, iterations=6)
    if found_focal is not focal:
        how = focal.free_in(how)
    state, _ = bundle.solve(epipolar.reweight(fine, static), state, how)
    estimated = _solve_all_frames(views, state, static, FINE, how, found_focal)
    return estimated.with_flag("tracking_lost") if degenerate.loses_tracking(fine, state) else estimated


def _solve_rotating(views: Views, found: Solution, focal: Focal, *, is_steady: bool = False) -> Estimate:
    """Solves the rotation model once more on its inliers.

    A steady camera turns too little to reveal its focal length. It was recognized by comparing frames directly, so it
    does not depend on flow to link them.
    """
    inliers = epipolar.reweight(views.coarse, found.static)
    how = initialization.ROTATING
    state = found.state
    if state.zoom > 1:
        how = replace(how, zoom_frames=views.keys)
    if not is_steady:
        state, _, focal = focal.solve(inliers, state, how)

    estimated = _solve_all_frames(views, state, found.static, COARSE, how, focal)
    estimated.world_from_cam[:, :3, 3] = 0
    if not is_steady and degenerate.loses_tracking(views.coarse, state):
        return estimated.with_flag("tracking_lost")
    return estimated


def _solve_all_frames(
    views: Views, state: State, static: Float[Tensor, "K N"], long_side_points: int, how: Solve, focal: Focal
) -> Estimate:
    """The cameras of all frames: each one between keyframes is solved against the depth of the four keyframes around it."""
    keys = views.keys
    between = sorted(set(range(len(views.pairs.rgb))) - set(keys))
    if between:
        edges = np.array([(k, len(keys) + b) for b, t in enumerate(between) for k in keyframes.around(keys, t)])
        problem = epipolar.reweight(views.problem([*keys, *between], edges, long_side_points), static)
        free = torch.arange(len(keys) + len(between)) >= len(keys)
        resect = Solve(iterations=8, free=free, translations=how.translations, depths=False)
        resect = replace(resect, zoom_frames=how.zoom_frames and [*keys, *between])
        state, _ = bundle.solve(problem, _interpolate_poses(state, keys, between), resect)
    order = np.argsort([*keys, *between])
    return Estimate(
        world_from_cam=world_from_cam(state.cam_from_world().cpu().numpy()[order]),
        focal=replace(focal, px=state.focal),
        zoom=state.log_focal.exp().cpu().numpy()[order] / state.focal,
    )


def _interpolate_poses(state: State, keys: list[int], between: list[int]) -> State:
    """Appends interpolated poses of the frames `between` to the state. Their depth is not used."""
    after = np.searchsorted(keys, between)
    a, b = (torch.from_numpy(k).to(state.rotation.device) for k in (after - 1, after))
    at = state.rotation.new_tensor(keys)
    middle = state.rotation.new_tensor(between)
    share = ((middle - at[a]) / (at[b] - at[a]))[:, None]
    rotation = bundle.rotate(share * bundle.logarithm(state.rotation[b] @ state.rotation[a].mT)) @ state.rotation[a]
    centers = -(state.rotation.mT @ state.translation[..., None])[..., 0]
    translation = -(rotation @ torch.lerp(centers[a], centers[b], share)[..., None])[..., 0]
    return replace(
        state,
        rotation=torch.cat((state.rotation, rotation)),
        translation=torch.cat((state.translation, translation)),
        log_focal=torch.cat((state.log_focal, torch.lerp(state.log_focal[a], state.log_focal[b], share[:, 0]))),
        inverse_depth=torch.cat((state.inverse_depth, state.inverse_depth[:1].expand(len(between), -1))),
    )


def _resize_grid(values: Float[Tensor, "K n"], grid: tuple[int, int], wanted: tuple[int, int]) -> Float[Tensor, "K N"]:
    """Interpolates values bilinearly from one grid to another."""
    return F.interpolate(values.view(-1, 1, *grid), size=wanted, mode="bilinear", align_corners=False).flatten(1)
