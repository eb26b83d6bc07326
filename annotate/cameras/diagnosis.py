"""Scores cameras against the flow between their keyframes, and flags the scores that are beyond a threshold."""

import math
from dataclasses import replace

import numpy as np
import torch

from ...shared import camera
from ...shared.clip import IMPORTED, Cameras
from ..annotator import FlowModel
from ..labels import Inputs, Labels
from . import attached, bundle, degenerate, epipolar, flat, initialization, triangulate
from .bundle import Fit, SolverSettings, State
from .search import COMMON_NOISE_PX
from .views import LONG_SIDE_PX, Views
from .zoom import MIN_ZOOM

WEAK_FOCAL = 0.15
"""The relative standard deviation above which a focal length is little more than a guess."""
POOR_FIT_PX, POOR_FIT_CYCLES = 0.3, 3
"""A fit is poor if its noise exceeds both this many pixels and this multiple of the flow's forward-backward error."""
MAX_TRIPOD_ERROR_PX = 2.0
"""The largest median reprojection error between keyframes of imported cameras that claim to stay in one place."""
MIN_EXPLAINED, MIN_CONFIDENT = 0.65, 0.3
"""The shares of the flow that the cameras must explain, and that must be confident."""


def find_flags(clip: Inputs, flow: FlowModel) -> Labels:
    """Checks a clip's cameras against its optical flow, and returns scores and warning flags.

    The flags, such as "static_camera" or "poor_fit", become `cameras.degenerate`. Flags that the camera estimator has
    already set are kept.
    """
    cameras = clip.cameras
    assert cameras is not None
    assert clip.attached is not None
    flags = ["static_camera"]
    scores = {}
    depth_is_estimated = clip.raw_depth is None or clip.raw_depth.from_network

    if len(clip.rgb) > 1:
        # An uncertain attached region is left out too: cameras that do not explain the rest are then unreliable.
        views = attached.without_attached(Views.of(clip, flow, LONG_SIDE_PX), clip.attached)
        intrinsics = camera.resized(cameras.intrinsics, clip.shape[1:], views.pairs.size)
        views = replace(views, known_intrinsics=intrinsics)
        focal_px = float(np.median(intrinsics[:, 0]))
        flags, scores = _diagnose(views, cameras, focal_px, has_attached=clip.attached.region is not None)
        if IMPORTED in clip.scores and _misses_camera_motion(views, cameras, focal_px):
            flags.append("poor_fit")
        given_px = focal_px if cameras.focal_source == "given" else None
        if depth_is_estimated and "static_camera" not in flags and flat.is_planar(views.far, given_px):
            flags.append("planar")

    if depth_is_estimated and flat.is_graphic(clip.rgb):
        flags.append("drawn")
    if (cameras.focal_rel_ci or 0) > WEAK_FOCAL:
        flags.append("focal_weak")
    if cameras.intrinsics[:, 0].max() >= MIN_ZOOM * cameras.intrinsics[:, 0].min():
        flags.append("zoom")

    scores = {f"cameras_{name}": value for name, value in scores.items()}
    return Labels(camera_flags=tuple(dict.fromkeys([*flags, *cameras.flags])), scores=scores)


def _diagnose(
    views: Views, cameras: Cameras, focal_px: float, *, has_attached: bool
) -> tuple[list[str], dict[str, float]]:
    """Scores how well camera poses explain the flow between keyframes, and returns the warning flags and the scores.

    `has_attached` says that part of the image seems fixed to the camera, like a car's hood, so the camera should move.
    """
    state, fit = _solve_depth(views, cameras, focal_px)
    fixed_poses = SolverSettings(iterations=3, free=torch.zeros(len(views.keys), dtype=torch.bool))
    if readout := views.find_readout(cameras.world_from_cam, state, fixed_poses):
        views = views.with_shutter(readout, cameras.world_from_cam, focal_px)
        state, fit = _solve_depth(views, cameras, focal_px)

    far = views.far
    scores = {"flow_px": degenerate.median_flow(far), "keyframes": float(len(views.keys))}
    if (cameras.world_from_cam == np.eye(4)).all() or (not has_attached and degenerate.is_static(far)):
        return ["static_camera", "dynamic_dominated"] if has_attached else ["static_camera"], scores

    agreement = degenerate.measure_agreement(far, state, fit.sigma_px)
    _, confidence, cycle_px = views.pairs.at_points(np.array(views.keys)[far.edges.numpy()], far.points)
    scores |= {
        "agreeing": agreement.agreeing,
        "agreeing_border": agreement.agreeing_border,
        "parted": agreement.inlier_separation,  # its name in stored indexes
        "sigma_px": fit.sigma_px,
        "spread_px": degenerate.parallax_spread(far, state),
        "confident": float((confidence > 0.5).double().mean()),
        "cycle_px": float(cycle_px.median()),
        "ground": degenerate.ground_cue(far, state, epipolar.static_by_residual(far, state, fit.sigma_px)),
    }

    if not cameras.world_from_cam[:, :3, 3].any():
        misses_scene = has_attached and degenerate.measure_agreement(far, state, COMMON_NOISE_PX).is_unreliable(
            MIN_EXPLAINED
        )
        return ["rotation_only", "dynamic_dominated"] if misses_scene else ["rotation_only"], scores

    rotating, _ = initialization.fit_rotation_only(views.coarse, len(views.keys), state.focal)
    only_rotates = degenerate.only_rotates(far, rotating, state, fit.sigma_px)
    tests = {
        "rotation_only": only_rotates,
        "low_parallax": not only_rotates and scores["spread_px"] < degenerate.LOW_PARALLAX_PX,
        "poor_fit": fit.sigma_px > max(POOR_FIT_PX, POOR_FIT_CYCLES * scores["cycle_px"]),
        "dynamic_dominated": agreement.is_unreliable(MIN_EXPLAINED),
        "flow_unreliable": scores["confident"] < MIN_CONFIDENT,
    }
    return [flag for flag, fires in tests.items() if fires], scores


def _misses_camera_motion(views: Views, cameras: Cameras, focal_px: float) -> bool:
    """Returns whether the poses claim a camera that stays in one place, but fail to explain the video's optical flow.

    An external tool may write such poses when its tracking fails.
    """
    if not np.allclose(cameras.world_from_cam[:, :3, 3], 0, atol=1e-12) or degenerate.is_static(views.far):
        return False
    state, _ = _solve_depth(views, cameras, focal_px)
    return degenerate.median_residual(views.far, state) > MAX_TRIPOD_ERROR_PX


def _solve_depth(views: Views, cameras: Cameras, focal_px: float) -> tuple[State, Fit]:
    """Fits the keyframes' depths to the flow with the camera poses held fixed, so that the poses can be scored.

    Returns the solver's state, scaled to a median depth of 1, and the quality of the fit.
    """
    assert views.known_intrinsics is not None
    unit = triangulate.median_depth(views.pairs, cameras.world_from_cam, views.known_intrinsics)
    poses = torch.from_numpy(camera.invert(cameras.world_from_cam[views.keys]))
    state = State(
        rotation=poses[:, :3, :3],
        translation=poses[:, :3, 3] / unit,
        inverse_depth=torch.ones(len(poses), len(views.coarse.points)),
        log_focal=poses.new_full((len(poses),), math.log(focal_px)),
    )

    settings = SolverSettings(iterations=6, free=torch.zeros(len(poses), dtype=torch.bool))
    state, _ = bundle.solve(views.coarse, state, settings)
    inliers = epipolar.reweight(views.coarse, epipolar.static_by_residual(views.coarse, state, COMMON_NOISE_PX))
    return bundle.solve(inliers, state, settings)  # so that objects without a mask do not count as noise
