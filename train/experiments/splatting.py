"""Splats the first frame's points into the other frames with a z-buffer, which gives their backward flow."""

from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ...shared.geometry import warp
from ..generate import outputs
from . import holes

NEAR_PLANE = 0.05
"""The smallest depth of a visible point, in units of the scene."""
OCCLUSION_LOG_Z = 0.12
"""A point is occluded by a neighboring one whose log depth is smaller by this much."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Layer:
    """The result of splatting a part of the first frame, such as its static background, into every frame.

    Its backward flow can warp the first frame's colors. Holes get the flow and depth of their surroundings.
    """

    flow: Float[Tensor, "B T H W 2"]
    """The flow from each pixel to the first frame."""
    log_z: Float[Tensor, "B T H W"]
    coverage: Float[Tensor, "B T H W"]
    """The share of the surrounding 5 x 5 pixels that points fall on. They drift apart on surfaces that come closer."""

    def is_covered(self) -> Bool[Tensor, "B T H W"]:
        """Returns a mask of the pixels that the layer covers. It reaches up to two pixels beyond the boundary."""
        return self.coverage > 0.1

    def source_uv(self) -> Float[Tensor, "B T H W 2"]:
        """Returns the position in the first frame from which each pixel comes."""
        return camera.pixel_centers(*self.coverage.shape[2:], like=self.flow) + self.flow


@torch.no_grad()
def splat(
    p_world: Float[Tensor, " B #T H W 3"],
    mask: Bool[Tensor, "B H W"],
    world_from_cam: Float[Tensor, "B T 4 4"],
    intrinsics: Float[Tensor, "B T 4"],
) -> Layer:
    """Projects the first frame's 3-D points into every camera with a z-buffer, to get backward flow and depth.

    `p_world` has the world position of each pixel of the first frame, either once or for every frame. Only the pixels
    in `mask` are splatted. Holes are filled by interpolation.
    """
    batch, height, width = mask.shape
    frames = intrinsics.shape[1]
    uv, z = outputs.project(p_world.flatten(2, 3), world_from_cam, intrinsics, NEAR_PLANE)
    in_view = warp.in_bounds(uv, height, width) & (z > NEAR_PLANE) & mask.view(batch, 1, -1)
    column, row = torch.where(in_view[..., None], uv, 0).long().unbind(-1)
    index = (row.clamp_max(height - 1) * width + column.clamp_max(width - 1)).flatten(0, 1)

    log_z = z.clamp_min(NEAR_PLANE).log().flatten(0, 1)
    candidates = torch.where(in_view.flatten(0, 1), log_z, torch.inf)
    z_buffer = torch.full_like(candidates, torch.inf).scatter_reduce_(1, index, candidates, "amin")
    # the minimum of 3 x 3 pixels, so that nothing shows through the gaps between near points
    z_buffer = -F.max_pool2d(-z_buffer.view(-1, height, width), 3, stride=1, padding=1).flatten(1)
    visible = (candidates < z_buffer.gather(1, index) + OCCLUSION_LOG_Z).float()[:, None]

    # Average the flow and depth of the visible points that land on each pixel.
    flow = (camera.pixel_centers(height, width, like=uv).flatten(0, 1) - uv).flatten(0, 1).transpose(1, 2)
    values = torch.cat((flow * visible, log_z[:, None] * visible, visible), dim=1)
    summed = torch.zeros_like(values).scatter_add_(2, index[:, None].expand_as(values), values)
    summed = summed.unflatten(2, (height, width))
    coverage = F.avg_pool2d(summed[:, -1:].clamp_max(1), 5, stride=1, padding=2, count_include_pad=False)
    means = holes.push_pull(summed).movedim(1, -1).unflatten(0, (batch, frames))
    return Layer(flow=means[..., :2], log_z=means[..., 2], coverage=coverage.view(batch, frames, height, width))
