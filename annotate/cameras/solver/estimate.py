"""Estimates poses and focal lengths from optical flow. Lengths are in pixels at the working size of `Views`.

`estimate` is the whole method, and each of its steps is explained in the module that it calls.
"""

from dataclasses import replace

import numpy as np

from ..geometry import residuals
from ..geometry.bundle import SolverSettings
from ..geometry.shutter import measure_turn_rates
from ..inputs.focal import Focal
from ..inputs.views import Views
from . import fixed_camera, occlusion, search
from .all_frames import CameraEstimate, CameraModel, solve_all_frames
from .model import choose_model
from .search import Solution

MAX_INTERPOLATED = 6
"""Tracking counts as lost if more frames than this could not be fitted to their keyframes."""
MAX_BLOCKED_TURN = np.radians(2)
"""Tracking also counts as lost if the interpolated poses of blocked frames turn by more than this per frame."""


def estimate(views: Views, prior: Focal) -> CameraEstimate:
    """Estimates the pose and the focal length of every frame of a clip, given a `prior` on the focal length."""
    # 1. A camera that stands still or only trembles needs no search.
    if (fixed := fixed_camera.fit_fixed_camera(views, prior)) is not None:
        return fixed

    # 2. Solve the keyframes on a coarse grid, from several initializations.
    solution = search.solve_keyframes(views, prior)

    # 3. If an object blocks the view, match across it and solve again.
    if (bridged := occlusion.bridge_blocked_frames(views, solution.state)) is not views:
        views = bridged
        solution = search.solve_keyframes(views, prior)

    # 4. Of two rigid motions, follow the one that is the static world.
    solution, is_world_certain = search.choose_world(views, solution, prior)

    # 5. Decide whether the camera travels and zooms, and refine the keyframes.
    model = choose_model(views, solution, prior)

    # 6. Fit the other frames to the keyframes, unless the camera has turned out to stand still after all.
    if fixed_camera.is_within_noise(model):
        cameras = fixed_camera.build_still_camera(views, prior)
    else:
        cameras = solve_all_frames(views, model)

    # 7. Remove a rolling shutter. It has bent the first turn rates, so repeat.
    if readout := find_readout(views, solution, model, cameras):
        for _ in range(2):
            views = views.with_shutter(readout, cameras.world_from_cam, cameras.focal.px)
            solution = search.refit_on_inliers(views.coarse, solution, prior)
            model = choose_model(views, solution, prior)
            cameras = solve_all_frames(views, model)

    # 8. Report what only the solver can know.
    lost_between = _locate_lost_tracking(views, model, cameras)
    problems = {
        "tracking_lost": lost_between is not None,
        "depth_ambiguous": model.may_be_mirrored and cameras.world_from_cam[:, :3, 3].any(),
        "dynamic_dominated": not is_world_certain,
    }
    flags = tuple(flag for flag, applies in problems.items() if applies)
    focal = cameras.focal.during_zoom(cameras.zoom.max() / cameras.zoom.min())
    return replace(cameras, flags=flags, focal=focal, lost_between=lost_between)


def find_readout(views: Views, solution: Solution, model: CameraModel, cameras: CameraEstimate) -> float:
    """Returns the readout time of a rolling shutter in frames. It is 0 if there is none, or if the camera zooms."""
    if model.settings.zoom_frames is not None:
        return 0.0
    settings = SolverSettings(iterations=8, prior_sigma=search.choose_prior_sigma(views, solution), tolerance=1e-3)
    return views.find_readout(cameras.world_from_cam, solution.state, settings)


def _locate_lost_tracking(views: Views, model: CameraModel, cameras: CameraEstimate) -> tuple[int, int] | None:
    """Returns the two frames that enclose all gaps of the path, or None if it has none.

    A gap lies between two keyframes, or in frames whose poses are only interpolated.
    """
    turn_rates = measure_turn_rates(cameras.world_from_cam).norm(dim=1)
    guessed_frames = [t for t in views.blocked_frames if turn_rates[t] > MAX_BLOCKED_TURN]
    if len(cameras.interpolated_frames) > MAX_INTERPOLATED:
        guessed_frames += cameras.interpolated_frames

    gaps = residuals.find_tracking_gaps(views.fine if model.travels else views.coarse, model.state)
    ends = [views.keys[key] for gap in gaps for key in gap] + [t + step for t in guessed_frames for step in (-1, 1)]
    return (max(min(ends), 0), min(max(ends), len(turn_rates) - 1)) if ends else None
