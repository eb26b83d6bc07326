"""Detects a zoom. It looks much like a step forward, so it is accepted only if it is large and fits the flow clearly better."""

from dataclasses import replace

from . import bundle, degenerate, epipolar, initialization, search
from .bundle import Solve
from .focal import Focal
from .search import Solution
from .views import Views

MIN_ZOOM = 1.08
"""The least ratio of longest to shortest focal length that counts as a zoom. Flow errors and focus breathing stay below it."""
MAX_COST = 0.93
"""The largest cost of a zoom, relative to a constant focal length. In compressed video a step forward reaches 0.95."""


def on_a_tripod(views: Views, moving: Solution, focal: Focal) -> tuple[Solution, Focal] | None:
    """Fits rotation and zoom; None unless that explains the flow as well as `moving`, which takes a zoom for an approaching plane.

    A pan and zoom over a photo fits only with a very long lens, which then replaces the prior on the focal length.
    """
    if focal.is_given:
        return None
    problem = views.coarse
    how = replace(initialization.ROTATING, zoom_frames=views.keys, tolerance=1e-3)
    state = bundle.State.start(problem, len(views.keys), focal.px)
    for is_free in (False, True):
        state, fit = initialization.solve_roughly(
            problem, state, focal.free_in(replace(how, iterations=30)) if is_free else how
        )
        if state.zoom < MIN_ZOOM:
            break
        if degenerate.only_rotates(views.far, state, moving.state, moving.fit.sigma_px):
            calibrated = replace(focal, px=state.focal, source="self_calibrated")
            return Solution.of(problem, state, fit), calibrated if is_free else focal
    return None


def while_moving(views: Views, constant: Solution, focal: Focal, how: Solve) -> Solution | None:
    """Fits a zoom for a translating camera; None unless it is clearly better than the `constant` solution."""
    if focal.is_given:
        return None
    problem = views.coarse
    how = focal.free_in(replace(how, tolerance=1e-3))
    inliers = epipolar.reweight(problem, epipolar.static_by_residual(problem, constant.state, search.COMMON_NOISE_PX))
    state, fit = bundle.solve(inliers, constant.state, replace(how, zoom_frames=views.keys))
    if state.zoom < MIN_ZOOM:
        return None
    rival, _ = bundle.solve(inliers, constant.state, how)
    ours, theirs = (bundle.cost(inliers, bundle.predict(inliers, one), fit.sigma_px) for one in (state, rival))
    return Solution.of(problem, state, fit) if ours < MAX_COST * theirs else None
