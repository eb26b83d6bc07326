"""Finds moving pixels from ground-truth depth and cameras, which are reliable at every pixel."""

import cv2
import numpy as np
import torch
from jaxtyping import Bool

from ...shared import camera
from ...shared.clip import AnnotatedClip
from ...shared.geometry import stacks, warp
from ...shared.geometry.views import Reprojection, relative_poses
from ..cameras.geometry.triangulate import find_outliers
from ..flow.pairs import PairFlows

VANISHED_FRAMES = (1, 2, 4, 8)
"""The distances in frames to the earlier and later frames in which a point is looked for."""
BEHIND_RATIO = 1.02
"""The ratio of a surface's depth to a point's above which the surface is behind the point."""
_NEAR = 1e-6


def find_moving_pixels(clip: AnnotatedClip, pairs: PairFlows) -> Bool[np.ndarray, "T H W"]:
    """Marks the moving pixels of a clip that has ground-truth depth and cameras.

    A pixel moves if its optical flow differs from the rigid flow, or if its 3-D point is gone in a nearby frame.
    """
    assert clip.depth is not None
    assert clip.cameras is not None
    coarse_outliers = find_outliers(pairs, clip.cameras, clip.depth.z).astype(np.float32)
    is_outlier = stacks.resized(coarse_outliers, clip.shape[1:], cv2.INTER_LINEAR) > 0.5
    return (is_outlier & clip.depth.valid) | find_vanished_points(clip)


def find_vanished_points(clip: AnnotatedClip) -> Bool[np.ndarray, "T H W"]:
    """Marks the pixels whose 3-D point must have moved, because a nearby frame sees a surface behind its position."""
    assert clip.depth is not None
    assert clip.cameras is not None
    z = torch.from_numpy(clip.depth.z).double()
    kernel = np.ones((3, 3), np.uint8)
    nearest_z = torch.from_numpy(np.stack([cv2.erode(frame, kernel) for frame in clip.depth.z]))[..., None].double()
    world_from_cam = torch.from_numpy(clip.cameras.world_from_cam)
    intrinsics = torch.from_numpy(clip.cameras.intrinsics)
    uv = camera.pixel_centers(*clip.shape[1:])

    gone = np.zeros(clip.shape, bool)
    for t in range(clip.shape[0]):
        p_cam = camera.unproject(uv, z[t], intrinsics[t]).flatten(0, 1)
        for other in (t + sign * gap for gap in VANISHED_FRAMES for sign in (-1, 1)):
            if not 0 <= other < clip.shape[0]:
                continue

            in_other = Reprojection.of(p_cam, relative_poses(world_from_cam, t, other), intrinsics[other])
            uv_other, z_other = in_other.project(near=_NEAR)
            visible = (z_other > _NEAR) & warp.in_bounds(uv_other, *clip.shape[1:])
            surface_z = warp.sample(nearest_z[other], uv_other, mode="nearest")[..., 0]
            gone[t] |= (visible & (surface_z > BEHIND_RATIO * z_other)).view(gone.shape[1:]).numpy()
        gone[t] = cv2.morphologyEx(gone[t].astype(np.uint8), cv2.MORPH_OPEN, kernel) > 0
    return gone & clip.depth.valid
