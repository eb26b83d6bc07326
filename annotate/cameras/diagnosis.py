"""Scores cameras against the flow between their keyframes, and flags the scores that are beyond a threshold."""

from dataclasses import replace

import numpy as np
import torch

from ...shared import camera
from ...shared.clip import Cameras
from ...shared.origin import Origin
from ..annotator import FlowModel
from ..labels import Inputs, Labels
from . import drawings
from .geometry import bundle, epipolar, planar, residuals, triangulate
from .geometry.bundle import Fit, SolverSettings, State
from .given import focal_uncertainty
from .inputs import attached, world
from .inputs.focal import WEAK_FOCAL
from .inputs.views import LONG_SIDE_PX, Views
from .solver import fixed_camera, initialization
from .solver.search import COMMON_NOISE_PX
from .solver.zoom import MIN_ZOOM

POOR_FIT_PX, POOR_FIT_CYCLES = 0.3, 3
"""A fit is poor if its noise exceeds both this many pixels and this multiple of the flow's forward-backward error."""
MAX_TRIPOD_ERROR_PX = 2.0
"""The largest median reprojection error between keyframes of imported cameras that claim to stay in one place."""
MIN_EXPLAINED, MIN_CONFIDENT = 0.65, 0.3
"""The shares of the flow that the cameras must explain, and that must be confident."""


def find_flags(clip: Inputs, flow: FlowModel) -> Labels:
    """Checks a clip's cameras against its optical flow, and returns scores and warning flags.

    The flags, such as "static_camera" or "poor_fit", become `cameras.degenerate`. Flags that the camera estimator has
    already set are kept. If another tool estimated the focal length, its uncertainty is measured too.
    """
    cameras = clip.cameras
    assert cameras is not None
    assert clip.attached is not None
    applies = {"static_camera": True}  # all that a single frame can show
    scores = {}
    global_shutter_views = state = None
    depth_is_estimated = Origin.MEASURED not in (clip.origins.raw_depth, clip.origins.depth)

    if len(clip.rgb) > 1:
        # An uncertain attached region is left out too: cameras that do not explain the rest are then unreliable.
        views = attached.without_attached(Views.of(clip, flow, LONG_SIDE_PX), clip.attached)
        intrinsics = camera.resized(cameras.intrinsics, clip.shape[1:], views.pairs.size)
        views = replace(views, known_intrinsics=intrinsics)
        focal_px = float(np.median(intrinsics[:, 0]))
        global_shutter_views, state, fit = _fit_to_flow(views, cameras, focal_px)
        applies, scores = _diagnose(global_shutter_views, cameras, state, fit)
        if clip.origins.cameras is Origin.IMPORTED and _misses_camera_motion(views, cameras, focal_px):
            applies["poor_fit"] = True
        given_px = focal_px if cameras.focal_source == "given" else None
        may_be_planar = depth_is_estimated and not applies["static_camera"]
        applies["planar"] = may_be_planar and planar.is_planar(views.far, given_px)

    focal_rel_ci = None
    if focal_uncertainty.is_untested(cameras):
        focal_rel_ci = focal_uncertainty.measure(clip, global_shutter_views, state)

    applies["drawn"] = depth_is_estimated and drawings.is_graphic(clip.rgb, clip.fixed_in_image)
    applies["focal_weak"] = (focal_rel_ci or cameras.focal_rel_ci or 0) > WEAK_FOCAL
    applies["zoom"] = cameras.intrinsics[:, 0].max() >= MIN_ZOOM * cameras.intrinsics[:, 0].min()

    flags = [flag for flag in applies if applies[flag]]
    scores = {f"cameras_{name}": value for name, value in scores.items()}
    return Labels(camera_flags=tuple(dict.fromkeys([*flags, *cameras.flags])), focal_rel_ci=focal_rel_ci, scores=scores)


def _fit_to_flow(views: Views, cameras: Cameras, focal_px: float) -> tuple[Views, State, Fit]:
    """Fits the depths and a rolling shutter for fixed cameras. Returns the flow without that shutter, and the fit."""
    state, fit = _solve_depth(views, cameras, focal_px)
    fixed_poses = SolverSettings(iterations=3, free=torch.zeros(len(views.keys), dtype=torch.bool))
    if readout := views.find_readout(cameras.world_from_cam, state, fixed_poses):
        views = views.with_shutter(readout, cameras.world_from_cam, focal_px)
        state, fit = _solve_depth(views, cameras, focal_px)
    return views, state, fit


def _diagnose(views: Views, cameras: Cameras, state: State, fit: Fit) -> tuple[dict[str, bool], dict[str, float]]:
    """Scores how well camera poses explain the flow between keyframes. Returns which flags apply, and the scores."""
    far = views.far
    is_static = bool((cameras.world_from_cam == np.eye(4)).all()) or views.is_static
    scores = {"flow_px": residuals.median_flow(far), "keyframes": float(len(views.keys))}
    if not is_static:
        scores |= _score_fit(views, state, fit)

    travels = not is_static and bool(cameras.world_from_cam[:, :3, 3].any())
    if travels:
        rotating, _ = initialization.fit_rotation_only(views.coarse, len(views.keys), state.focal)
        only_rotates = residuals.only_rotates(far, rotating, state, fit.sigma_px)
    else:
        only_rotates = not is_static

    # Something that travels with the camera shows that it moves, so cameras that stay in place must explain the rest.
    agreement = residuals.measure_agreement(far, state, fit.sigma_px if travels else COMMON_NOISE_PX)
    explains_little = is_static or agreement.is_unreliable(MIN_EXPLAINED)
    misses_the_world = not travels and _measure_lead_of_outliers(views, state) > world.DECISIVE
    is_noisy = travels and fit.sigma_px > max(POOR_FIT_PX, POOR_FIT_CYCLES * scores["cycle_px"])
    applies = {
        "static_camera": is_static,
        "rotation_only": only_rotates,
        "low_parallax": travels and not only_rotates and scores["spread_px"] < residuals.LOW_PARALLAX_PX,
        "poor_fit": is_noisy,
        "dynamic_dominated": misses_the_world or ((travels or views.has_attached) and explains_little),
        "flow_unreliable": travels and scores["confident"] < MIN_CONFIDENT,
    }
    return applies, scores


def _score_fit(views: Views, state: State, fit: Fit) -> dict[str, float]:
    """Measures how much of the flow a moving camera explains, how much parallax it has, and how good the flow is."""
    far = views.far
    agreement = residuals.measure_agreement(far, state, fit.sigma_px)
    _, confidence, cycle_px, _ = views.pairs.at_points(np.array(views.keys)[far.edges.numpy()], far.points)
    return {
        "agreeing": agreement.agreeing,
        "agreeing_border": agreement.agreeing_border,
        "parted": agreement.inlier_separation,  # its name in stored indexes
        "sigma_px": fit.sigma_px,
        "spread_px": residuals.parallax_spread(far, state),
        "confident": float((confidence > 0.5).double().mean()),
        "cycle_px": float(cycle_px.median()),
        "ground": residuals.ground_cue(far, state, epipolar.static_by_residual(far, state, fit.sigma_px)),
    }


def _measure_lead_of_outliers(views: Views, state: State) -> float:
    """Measures how much more the textured part that the cameras do not explain looks like the world than the rest."""
    problem = fixed_camera.without_blank_regions(views).coarse
    outliers = problem.find_confident(len(views.keys)) * (1 - residuals.find_explained(problem, state))
    return views.measure_lead(problem, outliers, 1 - outliers)


def _misses_camera_motion(views: Views, cameras: Cameras, focal_px: float) -> bool:
    """Returns whether the poses claim a camera that stays in one place, but fail to explain the video's optical flow.

    An external tool may write such poses when its tracking fails.
    """
    if not np.allclose(cameras.world_from_cam[:, :3, 3], 0, atol=1e-12):
        return False
    state, _ = _solve_depth(views, cameras, focal_px)
    misses_flow = residuals.median_residual(views.far, state) > MAX_TRIPOD_ERROR_PX
    return misses_flow and not fixed_camera.stands_still(views, focal_px)


def _solve_depth(views: Views, cameras: Cameras, focal_px: float) -> tuple[State, Fit]:
    """Fits the keyframes' depths to the flow with the camera poses held fixed, so that the poses can be scored.

    Returns the solver's state, scaled to a median depth of 1, and the quality of the fit.
    """
    assert views.known_intrinsics is not None
    unit = triangulate.median_depth(views.pairs, cameras.world_from_cam, views.known_intrinsics)
    poses = torch.from_numpy(camera.invert(cameras.world_from_cam[views.keys]))
    state = State.start(views.coarse, len(poses), focal_px)
    state = replace(state, rotation=poses[:, :3, :3], translation=poses[:, :3, 3] / unit)

    settings = SolverSettings(iterations=6, free=torch.zeros(len(poses), dtype=torch.bool))
    state, _ = bundle.solve(views.coarse, state, settings)
    inliers = epipolar.reweight(views.coarse, epipolar.static_by_residual(views.coarse, state, COMMON_NOISE_PX))
    return bundle.solve(inliers, state, settings)  # so that objects without a mask do not count as noise
