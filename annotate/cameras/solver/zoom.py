"""Detects a zoom.

It looks much like a step forward, so it is accepted only if it is large and fits the flow clearly better.
"""

from dataclasses import replace

from ..geometry import bundle, epipolar, residuals
from ..geometry.bundle import Fit, SolverSettings, State
from ..inputs.focal import Focal
from ..inputs.views import Views
from . import initialization, search
from .search import Solution

MIN_ZOOM = 1.08
"""The least ratio of longest to shortest focal length that counts as a zoom.

Flow errors and focus breathing stay below it.
"""
MAX_COST = 0.93
"""The largest cost of a zoom, relative to a constant focal length. In compressed video a step forward reaches 0.95."""


def fit_on_tripod(views: Views, moving: Solution, focal: Focal) -> tuple[Solution, Focal] | None:
    """Tests whether the camera zooms from a fixed position, which the solver may have mistaken for forward motion.

    Returns the zooming solution and its focal length if the zoom is large, and explains the flow about as well as the
    translating solution `moving`. Returns None otherwise, or if the focal length is given.
    """
    if focal.is_given:
        return None

    def explains_flow(state: State) -> bool:
        return residuals.only_rotates(views.far, state, moving.state, moving.fit.sigma_px)

    state, fit = solve_with_fixed_focal(views, focal.px)
    if state.zoom < MIN_ZOOM:
        return None
    if explains_flow(state):
        return Solution.of(views.coarse, state, fit), focal

    # A pan and zoom over a photo fits only with a very long lens, so a second pass frees the focal length.
    state, fit = refine_with_free_focal(views, state, focal)
    if state.zoom < MIN_ZOOM:
        return None
    if explains_flow(state):
        return Solution.of(views.coarse, state, fit), Focal.of_zoom(state.focal)
    return None


def solve_with_fixed_focal(views: Views, focal_px: float) -> tuple[State, Fit]:
    """Fits a camera that only rotates and zooms around the focal length `focal_px`."""
    start = State.start(views.coarse, len(views.keys), focal_px)
    return initialization.solve_roughly(views.coarse, start, _make_tripod_settings(views))


def refine_with_free_focal(views: Views, start: State, focal: Focal) -> tuple[State, Fit]:
    """Refines a camera that only rotates and zooms, and lets its focal length vary as far as the prior allows."""
    settings = focal.free_in(replace(_make_tripod_settings(views), iterations=30))
    return initialization.solve_roughly(views.coarse, start, settings)


def _make_tripod_settings(views: Views) -> SolverSettings:
    return replace(initialization.ROTATING, zoom_frames=views.keys, tolerance=1e-3)


def fit_while_moving(views: Views, constant: Solution, focal: Focal, settings: SolverSettings) -> Solution | None:
    """Tests whether a moving camera also zooms, by repeating the bundle adjustment with a varying focal length.

    Returns the new solution if the zoom is large and explains the flow clearly better than a `constant` focal length.
    Returns None otherwise, or if the focal length is given.
    """
    if focal.is_given:
        return None
    problem = views.coarse
    settings = focal.free_in(replace(settings, tolerance=1e-3))

    inliers = epipolar.reweight(problem, epipolar.static_by_residual(problem, constant.state, search.COMMON_NOISE_PX))
    state, fit = bundle.solve(inliers, constant.state, replace(settings, zoom_frames=views.keys))
    if state.zoom < MIN_ZOOM:
        return None

    without_zoom, _ = bundle.solve(inliers, constant.state, settings)
    zoom_cost, constant_cost = (
        bundle.cost(inliers, bundle.predict(inliers, candidate), fit.sigma_px) for candidate in (state, without_zoom)
    )
    return Solution.of(problem, state, fit) if zoom_cost < MAX_COST * constant_cost else None
