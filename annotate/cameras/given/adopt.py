"""Turns the cameras of another tool into a clip's cameras: tests them, applies a calibration, and refines them."""

from dataclasses import replace

import numpy as np

from ....shared import camera
from ....shared.origin import Origin
from ...annotator import FlowModel
from ...labels import Inputs, Labels
from ..inputs import attached
from ..inputs.views import LONG_SIDE_PX, Views
from .pose_fit import TrackedClip, check_poses
from .refine import refine


def adopt_cameras(clip: Inputs, flow: FlowModel, long_side_px: int = LONG_SIDE_PX, device: str = "cpu") -> Labels:
    """Makes the label `cameras` from `raw_cameras`. Raises InputError if a model's poses clearly miss the frames.

    A calibration replaces the tool's intrinsics. Unless the tool has used it, the poses must then be solved for it,
    even if nobody asked for that.
    """
    assert clip.raw_cameras is not None
    assert clip.attached is not None
    cameras = clip.raw_cameras.cameras
    own_depth = clip.raw_depth if clip.raw_depth and clip.raw_depth.source == cameras.source else None
    if cameras.origin is not Origin.IMPORTED:  # the import has tested them in the world frame of their file
        tracked = TrackedClip.of(clip, cameras, z=own_depth and own_depth.z)
        check_poses([tracked], f"{clip.id}: {cameras.source}", is_trusted=clip.raw_cameras.is_trusted)
    if (cameras.world_from_cam[0] != np.eye(4)).any():
        cameras = replace(cameras, world_from_cam=camera.world_from_cam(np.linalg.inv(cameras.world_from_cam)))
    if np.allclose(cameras.world_from_cam, np.eye(4), rtol=0, atol=1e-9):  # only rounding would make them turn
        cameras = replace(cameras, world_from_cam=np.tile(np.eye(4), (len(clip.rgb), 1, 1)))

    calibration = clip.known_intrinsics
    if calibration is not None:
        cameras = replace(cameras, focal_source="given", focal_rel_ci=None)
    has_another_lens = calibration is not None and not clip.raw_cameras.is_solved_for_calibration
    if not clip.raw_cameras.refine and not has_another_lens:
        return Labels(cameras=cameras)

    views = Views.of(clip, flow, long_side_px, device)
    if clip.attached.is_certain:
        views = attached.without_attached(views, clip.attached)
    to_views = camera.resized(np.ones(4), clip.shape[1:], views.pairs.size)
    refined = refine(
        views,
        replace(cameras, intrinsics=cameras.intrinsics * to_views),
        calibration=None if calibration is None else calibration * to_views,
        depth=own_depth,
    )
    intrinsics = refined.intrinsics / to_views if calibration is None else np.tile(calibration, (len(clip.rgb), 1))
    return Labels(cameras=replace(refined, intrinsics=intrinsics))
