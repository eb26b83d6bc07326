"""Changes to a clip's labels, with which `corrupt` makes true ones wrong and `audit` makes wrong ones right."""

from dataclasses import replace
from typing import Any

import numpy as np
from jaxtyping import Float64

from shared.clip import AnnotatedClip, Flow

OPENCV_FROM_OPENGL = np.diag([1.0, -1.0, -1.0, 1.0])


def scale_depth(clip: AnnotatedClip, factor: float | np.ndarray) -> AnnotatedClip:
    """Multiplies depth by one factor, by one for each frame (T), or by one for each pixel (T H W)."""
    assert clip.depth is not None
    factor = np.asarray(factor)
    z = clip.depth.z * (factor if factor.ndim == 3 else factor.reshape(-1, 1, 1))
    return clip.with_(depth=replace(clip.depth, z=z.astype(np.float32)))


def scale_focal(clip: AnnotatedClip, factor: float | np.ndarray) -> AnnotatedClip:
    """Multiplies the focal length by one factor, or by one for each frame (T)."""
    assert clip.cameras is not None
    intrinsics = clip.cameras.intrinsics.copy()
    intrinsics[:, :2] *= np.reshape(factor, (-1, 1))
    return clip.with_(cameras=replace(clip.cameras, intrinsics=intrinsics))


def with_poses(clip: AnnotatedClip, world_from_cam: Float64[np.ndarray, "T 4 4"]) -> AnnotatedClip:
    """The clip with other poses, whose last rows are made exact, as `Cameras` needs them."""
    assert clip.cameras is not None
    world_from_cam = world_from_cam.copy()
    world_from_cam[:, 3] = (0, 0, 0, 1)
    return clip.with_(cameras=replace(clip.cameras, world_from_cam=world_from_cam))


def invert_poses(clip: AnnotatedClip) -> AnnotatedClip:
    assert clip.cameras is not None
    return with_poses(clip, _relative_to_first(np.linalg.inv(clip.cameras.world_from_cam)))


def flip_axes(clip: AnnotatedClip) -> AnnotatedClip:
    """Converts the cameras' axes from OpenGL's to OpenCV's, or back."""
    assert clip.cameras is not None
    return with_poses(clip, _relative_to_first(clip.cameras.world_from_cam @ OPENCV_FROM_OPENGL))


def _relative_to_first(poses: Float64[np.ndarray, "T 4 4"]) -> Float64[np.ndarray, "T 4 4"]:
    """The same poses in the frame of the first camera."""
    return np.linalg.inv(poses[0]) @ poses


def shift_labels(clip: AnnotatedClip, by: int) -> AnnotatedClip:
    """Gives each frame the labels of the one before it (`by` 1) or after it (-1). One frame at an end is lost."""
    earlier, later = slice(0, clip.shape[0] - 1), slice(1, clip.shape[0])
    frames, labels = (later, earlier) if by > 0 else (earlier, later)
    parts = slice_labels(clip, labels)
    overlay = None if clip.overlay is None else clip.overlay[frames]
    shifted = replace(clip, rgb=clip.rgb[frames], frames=clip.frames[frames], overlay=overlay, **parts)
    return (
        shifted if shifted.cameras is None else with_poses(shifted, _relative_to_first(shifted.cameras.world_from_cam))
    )


def slice_labels(clip: AnnotatedClip, frames: slice, step: int = 1) -> dict[str, Any]:
    """Depth, cameras, flow and motion of some frames at every `step`-th pixel, by their fields. Other labels become None."""
    pixels = slice(step // 2, None, step)
    maps, pairs = (frames, pixels, pixels), (slice(frames.start, frames.stop - 1), pixels, pixels)
    parts: dict[str, Any] = dict.fromkeys(("points", "key_flow", "tracks"))
    if (depth := clip.depth) is not None:
        confidence = None if depth.confidence is None else depth.confidence[maps]
        parts["depth"] = replace(depth, z=depth.z[maps], valid=depth.valid[maps], confidence=confidence)
    if (cameras := clip.cameras) is not None:
        poses, intrinsics = cameras.world_from_cam[frames], cameras.intrinsics[frames] / step
        parts["cameras"] = replace(cameras, world_from_cam=poses, intrinsics=intrinsics)
    if (flow := clip.flow) is not None:
        forward, backward = (field[pairs] / np.float32(step) for field in (flow.forward, flow.backward))
        parts["flow"] = replace(flow, forward=forward, backward=backward, uncertainty=None)
    if (motion := clip.motion) is not None:
        parts["motion"] = replace(
            motion,
            dynamic=motion.dynamic[maps],
            scene_flow=motion.scene_flow[pairs],
            scene_flow_valid=motion.scene_flow_valid[pairs],
            **dict.fromkeys(("key_scene_flow", "key_scene_flow_valid", "sky", "instances")),
        )
    return parts


def scale_flow(clip: AnnotatedClip, factor: float) -> AnnotatedClip:
    def scaled(flow: Flow | None) -> Flow | None:
        if flow is None:
            return None
        return replace(flow, forward=flow.forward * np.float32(factor), backward=flow.backward * np.float32(factor))

    return clip.with_(flow=scaled(clip.flow), key_flow=scaled(clip.key_flow))
