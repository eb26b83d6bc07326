"""Changes to a clip's labels, with which `corrupt` makes true ones wrong and `audit` makes wrong ones right."""

from dataclasses import replace

import numpy as np
from jaxtyping import Float64

from shared.clip import AnnotatedClip, Depth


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


def slice_depth(depth: Depth, where: slice | tuple[slice, ...]) -> Depth:
    """Selects some frames, rows and columns of depth."""
    confidence = None if depth.confidence is None else depth.confidence[where]
    return replace(depth, z=depth.z[where], valid=depth.valid[where], confidence=confidence)


def with_poses(clip: AnnotatedClip, world_from_cam: Float64[np.ndarray, "T 4 4"]) -> AnnotatedClip:
    """The clip with other poses, whose last rows are made exact, as `Cameras` needs them."""
    assert clip.cameras is not None
    world_from_cam = world_from_cam.copy()
    world_from_cam[:, 3] = (0, 0, 0, 1)
    return clip.with_(cameras=replace(clip.cameras, world_from_cam=world_from_cam))
