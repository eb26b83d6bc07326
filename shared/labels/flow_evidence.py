"""Weights estimated optical flow by how well the opposite flow, and the depth and cameras, confirm it.

Flow is smooth, so only the pixels of a grid are tested. Each passes its weight on to those around it.
"""

import math

import numpy as np
import torch
from jaxtyping import Bool, Float, Float32
from torch import Tensor

from .. import camera
from ..clip import Cameras
from ..geometry import warp
from ..geometry.views import Reprojection, relative_poses

UNTESTED = 0.5
"""The weight of flow that leaves the image, unless depth and cameras test it."""
_GRID_POINTS = 120
"""The largest number of tested pixels along the longer side."""
_SIDE_PER_TOLERANCE = 360
"""A forward-backward error of the longer side divided by this, but of at least one pixel, halves the weight."""
_RIGID_TOLERANCES = 1.5
"""The rigid flow may differ by more, because it has the errors of the depth."""

Vectors = Float32[np.ndarray, "P H W 2"]


def weigh(
    flow: Vectors,
    opposite: Vectors,
    cameras: Cameras | None = None,
    z: Float32[np.ndarray, "T H W"] | None = None,
    is_rigid: Bool[np.ndarray, "T H W"] | None = None,
) -> Float32[np.ndarray, "P H W"]:
    """Returns the weight of each vector of `flow`, given the flow that leads back.

    Where `is_rigid` marks a static pixel with the reliable depth `z`, the flow must also follow from the cameras.
    """
    height, width = flow.shape[1:3]
    step = math.ceil(max(height, width) / _GRID_POINTS)
    tolerance_px = max(1.0, max(height, width) / _SIDE_PER_TOLERANCE)
    rows, columns = (np.minimum(np.arange(0, side, step) + step // 2, side - 1) for side in (height, width))
    uv = torch.tensor(np.dstack(np.meshgrid(columns, rows)) + 0.5, dtype=torch.float32)

    def on_grid(image: np.ndarray) -> Tensor:
        return torch.from_numpy(image.take(rows, axis=0).take(columns, axis=1))

    weight = np.empty(flow.shape[:3], np.float32)
    for t in range(len(flow)):  # one pair stays in the CPU's cache
        vectors = on_grid(flow[t])
        back = torch.from_numpy(np.require(opposite[t], requirements=["C", "W"]))
        error = warp.round_trip(vectors, back, uv).error_px
        leaves_image = error.isinf()
        on_points = torch.where(leaves_image, UNTESTED, _weigh_error(error / tolerance_px))

        if cameras is not None and z is not None and is_rigid is not None:
            rigid_error = (uv + vectors - _reproject(uv, on_grid(z[t]), cameras, t)).norm(dim=-1)
            by_geometry = _weigh_error(rigid_error / (_RIGID_TOLERANCES * tolerance_px))
            by_both = torch.where(leaves_image, by_geometry, on_points.minimum(by_geometry))
            on_points = torch.where(on_grid(is_rigid[t]), by_both, on_points)
        weight[t] = on_points.numpy().repeat(step, axis=1)[:, :width].repeat(step, axis=0)[:height]
    return weight


def _weigh_error(tolerances: Float[Tensor, "h w"]) -> Float[Tensor, "h w"]:
    """Falls from 1 at half of the tolerance to 0 at one and a half."""
    return (1.5 - tolerances).clamp(0, 1).nan_to_num(0)


def _reproject(uv: Float[Tensor, "h w 2"], z: Float[Tensor, "h w"], cameras: Cameras, t: int) -> Float[Tensor, "h w 2"]:
    """Returns where these static pixels of the frame `t` appear in the next frame."""
    poses, intrinsics = (torch.tensor(array[t : t + 2]) for array in (cameras.world_from_cam, cameras.intrinsics))
    p_cam = camera.unproject(uv, z, intrinsics[0].float()).flatten(0, 1)
    next_uv, _ = Reprojection.of(p_cam, relative_poses(poses, 0, 1).float(), intrinsics[1].float()).project()
    return next_uv.reshape(uv.shape)
