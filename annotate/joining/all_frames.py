"""Extends the estimate of a shot's keyframes to all of its frames."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float

from ...shared import camera
from ...shared.process import heartbeat
from ..cameras.geometry import bundle, epipolar
from ..cameras.geometry.bundle import SolverSettings, State
from ..cameras.geometry.shutter import measure_turn_rates
from . import chain, depth_fields
from .adjustment import Adjustment
from .graph import make_problem
from .result import Placement
from .tracking import ClipTracks


def place_clips(adjustment: Adjustment, tracks: Sequence[ClipTracks], stored_size: tuple[int, int]) -> list[Placement]:
    """Computes the cameras and depth scale factors that put every frame of consecutive clips into one world frame.

    It runs after the clips' joint bundle adjustment, which solves only their keyframes.
    """
    estimate = adjustment.estimate
    intrinsics = camera.resized(estimate.lens.intrinsics(estimate.state.focal), estimate.lens.size, stored_size)
    log_factors = depth_fields.fit_keyframes(adjustment.graph, estimate)

    placements = []
    clip_keyframes = slice(0, 0)
    for clip_tracks, chained in zip(tracks, adjustment.chained):
        heartbeat.report_progress()
        clip_keyframes = slice(clip_keyframes.stop, clip_keyframes.stop + len(clip_tracks.keyframes))
        poses = _solve_poses(adjustment, clip_keyframes, clip_tracks, chained)
        factors = np.exp(np.tensordot(_interpolation_weights(clip_tracks), log_factors[clip_keyframes], 1))
        placement = Placement(
            world_from_cam=poses,
            intrinsics=np.tile(intrinsics, (len(poses), 1)) if adjustment.free.focal else chained.intrinsics,
            depth_factors=chained.depth_factors * factors.astype(np.float32),
        )
        placements.append(placement)
    return chain.in_mean_unit(placements)


def _keyframe_times(tracks: ClipTracks) -> np.ndarray:
    """Returns the position of each keyframe in its clip."""
    return np.array([keyframe.frame for keyframe in tracks.keyframes]) - tracks.keyframes[0].frame


def _interpolation_weights(tracks: ClipTracks) -> Float[np.ndarray, "T K"]:
    """Returns the matrix that interpolates values linearly from a clip's keyframes to all of its frames."""
    keys = _keyframe_times(tracks)
    return np.stack([np.interp(np.arange(keys[-1] + 1), keys, unit) for unit in np.eye(len(keys))], 1)


def _solve_poses(
    adjustment: Adjustment, clip_keyframes: slice, tracks: ClipTracks, chained: Placement
) -> Float[np.ndarray, "T 4 4"]:
    """Estimates the camera-to-world pose of every frame of a clip, after bundle adjustment has solved its keyframes.

    Each frame's pose is fitted to its point matches with the keyframes before and after it. The adjustment spans
    several clips, and `clip_keyframes` is this clip's slice of it. `chained` has the poses from before the adjustment.
    """
    estimate = adjustment.estimate
    keys = _keyframe_times(tracks)
    times = np.arange(keys[-1] + 1)
    key_before = np.searchsorted(keys, times, side="right") - 1

    # Each frame starts with its stored motion since the keyframe before it.
    cam_from_key = camera.invert(chained.world_from_cam) @ chained.world_from_cam[keys[key_before]]
    cam_from_key[:, :3, 3] /= estimate.log_scale[clip_keyframes][key_before].exp().numpy()
    cam_from_world = torch.from_numpy(cam_from_key) @ estimate.state.cam_from_world()[clip_keyframes][key_before]
    if not tracks.frame_edges:
        return camera.invert(cam_from_world.numpy())

    # The solver's limits assume a median depth of 1.
    inverse_depth = estimate.state.inverse_depth[clip_keyframes][key_before]
    unit = 1 / float(inverse_depth.median())
    state = State(
        rotation=cam_from_world[:, :3, :3],
        translation=cam_from_world[:, :3, 3] / unit,
        inverse_depth=inverse_depth * unit,
        log_focal=estimate.state.log_focal[clip_keyframes][key_before],
    )
    problem = make_problem(tracks.frame_edges, (tracks.keyframes[0].frame + times).tolist(), estimate.lens.size)
    shutter = replace(estimate.shutter, turn_rates=measure_turn_rates(chained.world_from_cam))
    problem = epipolar.reweight(
        replace(estimate, shutter=shutter).undistort(problem), adjustment.static[clip_keyframes][key_before]
    )
    is_between = torch.from_numpy(~np.isin(times, keys))
    settings = SolverSettings(iterations=6, free=is_between, translations=adjustment.free.translations, depths=False)
    state, _ = bundle.solve(problem, state, settings)
    return camera.invert(replace(state, translation=state.translation * unit).cam_from_world().numpy())
