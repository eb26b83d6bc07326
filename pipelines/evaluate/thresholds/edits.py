"""Changes to a clip's labels, with which `corrupt` makes true ones wrong and `audit` makes wrong ones right."""

from dataclasses import replace

import numpy as np
from jaxtyping import Float64

from shared.clip import AnnotatedClip, Flow
from shared.shards.kept import start_at_origin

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
    earlier, later = clip.cut(0, clip.shape[0] - 2), clip.cut(1, clip.shape[0] - 1)
    shown, labels = (later, earlier) if by > 0 else (earlier, later)
    of_frames = {name: getattr(shown, name) for name in ("rgb", "frames", "overlay", "source_map")}
    return start_at_origin(labels).with_(**of_frames, scores=clip.scores)


def scale_flow(clip: AnnotatedClip, factor: float) -> AnnotatedClip:
    def scaled(flow: Flow | None) -> Flow | None:
        if flow is None:
            return None
        return replace(flow, forward=flow.forward * np.float32(factor), backward=flow.backward * np.float32(factor))

    return clip.with_(flow=scaled(clip.flow), key_flow=scaled(clip.key_flow))
