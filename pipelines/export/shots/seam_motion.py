"""Computes the scene flow across a seam: the step from one clip's last frame to the next clip's first frame."""

from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float32

from ....annotate.joining.seams import find_consistent, sample_nearest, static_with_depth
from ....shared import camera
from ....shared.clip import AnnotatedClip, Flow

PARTS = ("overlay", "cameras", "depth", "flow.backward", "motion")
"""The members that must be read of both clips."""
MAX_DEPTH_JUMP = 0.01
MAX_SPEED_CHANGE = 0.5
"""A step may differ from the next one by this share of its length, plus `MAX_DEPTH_JUMP` times the point's depth."""


@dataclass(frozen=True, kw_only=True, eq=False)
class SeamMotion:
    """The optical flow and scene flow from a clip's last frame to the next clip's first, which no clip stores."""

    flow: Float32[np.ndarray, "H W 2"]
    scene_flow: Float32[np.ndarray, "H W 3"]
    scene_flow_valid: Bool[np.ndarray, "H W"]


def measure_seam(earlier: AnnotatedClip, later: AnnotatedClip, flow: Flow) -> SeamMotion:
    """Computes the scene flow from the last frame of one clip to the first frame of the next.

    It lifts the optical `flow` between these frames to 3-D. The clips must be undistorted and share a world frame.
    """
    size = earlier.shape[1:]
    seam = SeamMotion(
        flow=flow.forward[0], scene_flow=np.zeros((*size, 3), np.float32), scene_flow_valid=np.zeros(size, bool)
    )
    if earlier.motion is None or later.motion is None or min(len(earlier.rgb), len(later.rgb)) < 2:
        return seam

    # A point needs valid scene flow on both sides of the boundary. This also applies the exclusions of `curate`.
    uv = camera.pixel_centers(*size).numpy().reshape(-1, 2)
    end_uv = uv + seam.flow.reshape(-1, 2)
    previous_uv = uv if earlier.flow is None else uv + earlier.flow.backward[-1].reshape(-1, 2)
    is_known = sample_nearest(earlier.motion.scene_flow_valid[-1], previous_uv)
    is_known &= sample_nearest(later.motion.scene_flow_valid[0], end_uv)
    is_static = is_known & static_with_depth(earlier, -1).ravel()

    p_start, start_z = _lift(earlier, -1, uv)
    p_end, end_z = _lift(later, 0, end_uv)
    step = p_end - p_start
    is_matched = find_consistent(flow).ravel()
    is_moving = is_known & is_matched & earlier.motion.dynamic[-1].ravel() & (start_z > 0) & (end_z > 0)

    # Each clip estimated the distance of a moving object alone. Their disagreement must not be taken for motion.
    next_step = sample_nearest(later.motion.scene_flow[0], end_uv)
    tolerance = MAX_DEPTH_JUMP * start_z + MAX_SPEED_CHANGE * np.linalg.norm(next_step, axis=-1)
    is_moving &= np.linalg.norm(step - next_step, axis=-1) < tolerance

    seam.scene_flow[is_moving.reshape(size)] = step[is_moving]
    seam.scene_flow_valid[:] = (is_static | is_moving).reshape(size)
    return seam


def _lift(clip: AnnotatedClip, t: int, uv: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the world positions and the depths of pixel coordinates in frame `t`. Unknown depth is 0."""
    assert clip.cameras is not None
    assert clip.depth is not None
    z = sample_nearest(clip.depth.z[t] * clip.depth.valid[t], uv)
    p_cam = camera.unproject(uv, z, clip.cameras.intrinsics[t])
    return camera.transform(clip.cameras.world_from_cam[t], p_cam), z
