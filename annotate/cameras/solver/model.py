"""Decides whether a camera only rotates or also travels, and whether it zooms, and refines its keyframes."""

from dataclasses import replace

import torch.nn.functional as F
from jaxtyping import Float
from torch import Tensor

from ..geometry import bundle, epipolar, residuals
from ..geometry.bundle import SolverSettings
from ..inputs.focal import Focal
from ..inputs.views import Views
from . import initialization, search, tripod, zoom
from .all_frames import CameraModel, solve_all_frames
from .search import Solution


def choose_model(views: Views, solution: Solution, prior: Focal) -> CameraModel:
    """Returns the simplest kind of camera that explains the flow about as well as `solution`, which may travel."""
    # A zoom would enlarge an attached region too, so such a camera does not stand on a tripod.
    if not views.has_attached and (zooming := zoom.fit_on_tripod(views, solution, prior)) is not None:
        return _refine_rotating(views, *zooming)

    # Without network depth, little parallax leaves the translation and the order of depths uncertain.
    may_be_mirrored = False
    if views.prior is None:
        if (rotating := fit_rotating(views, solution, prior)) is not None:
            return _refine_rotating(views, rotating, prior)
        solution, may_be_mirrored = search.resolve_mirror(views.coarse, solution, prior)

    # A false zoom shrinks when it is refined.
    settings = SolverSettings(iterations=12, prior_sigma=search.choose_prior_sigma(views, solution))
    if (zooming := zoom.fit_while_moving(views, solution, prior, settings)) is not None:
        model = _refine_traveling(views, zooming, prior, replace(settings, zoom_frames=views.keys))
        zooms = solve_all_frames(views, model).zoom
        if zooms.max() >= zoom.MIN_ZOOM * zooms.min():
            return replace(model, may_be_mirrored=may_be_mirrored)
    return replace(_refine_traveling(views, solution, prior, settings), may_be_mirrored=may_be_mirrored)


def fit_rotating(views: Views, traveling: Solution, prior: Focal) -> Solution | None:
    """Fits a camera that only rotates. Returns None if it explains the flow clearly worse than `traveling`."""
    state, fit = initialization.fit_rotation_only(views.coarse, len(views.keys), prior.px, prior)
    if not residuals.only_rotates(views.far, state, traveling.state, traveling.fit.sigma_px):
        return None
    return Solution.of(views.coarse, state, fit)


def _refine_rotating(views: Views, solution: Solution, prior: Focal) -> CameraModel:
    """Refines the rotations and the focal lengths of a camera that stays in one place."""
    settings = replace(initialization.ROTATING, zoom_frames=views.keys if solution.state.zoom > 1 else None)
    state, _, focal = prior.solve(epipolar.reweight(views.coarse, solution.static), solution.state, settings)
    return CameraModel(state=state, static=solution.static, settings=settings, focal=focal)


def _refine_traveling(views: Views, solution: Solution, prior: Focal, settings: SolverSettings) -> CameraModel:
    """Calibrates a traveling camera, and refines it on the fine grid.

    If the travel turns out to be a misread pan or zoom, the result is a camera that only rotates.
    """
    coarse, fine = views.coarse, views.fine
    state, fit, focal = prior.solve(epipolar.reweight(coarse, solution.static), solution.state, settings)
    if not views.has_attached and (rotating := tripod.find_tripod(views, solution, state, prior)) is not None:
        return _refine_rotating(views, rotating, Focal.of_zoom(rotating.state.focal))

    # The focal length stays free only if the flow alone has calibrated it.
    static = resize_grid(epipolar.static_by_residual(coarse, state, fit.sigma_px), coarse.grid, fine.grid)
    state = replace(state, inverse_depth=resize_grid(state.inverse_depth, coarse.grid, fine.grid))
    settings = replace(settings, iterations=6)
    if focal.source != prior.source and prior.source == "prior":
        settings = prior.free_in(settings)
    state, _ = bundle.solve(epipolar.reweight(fine, static), state, settings)
    return CameraModel(state=state, static=static, settings=settings, focal=focal)


def resize_grid(values: Float[Tensor, "K n"], grid: tuple[int, int], new_grid: tuple[int, int]) -> Float[Tensor, "K N"]:
    """Interpolates values bilinearly from one grid to another."""
    return F.interpolate(values.view(-1, 1, *grid), size=new_grid, mode="bilinear", align_corners=False).flatten(1)
