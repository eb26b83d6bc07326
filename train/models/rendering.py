"""Follows pixels back to the first frame of a video, through a world of depth, cameras and motion.

A layer is a part of the first frame, such as all that stands still. A way leads from a pixel to its place there, in pixels.
"""

from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float
from torch import Tensor
from torch.nn import functional as F

from shared import camera, warp

MIN_DEPTH = 0.05
"""In units of the scene: what is nearer is not seen."""
HIDDEN = 0.12
"""A point is hidden by one beside it whose ln z is less by so much."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Layer:
    """Where no point of it falls, ways and depth are those of the surroundings."""

    ways: Float[Tensor, "B T H W 2"]
    log_z: Float[Tensor, "B T H W"]
    near: Float[Tensor, "B T H W"]
    """How much of the 5 x 5 pixels around is hit: 0 to 1. Points drift apart on what comes closer."""

    def is_there(self) -> Bool[Tensor, "B T H W"]:
        """Up to two pixels beyond its rim."""
        return self.near > 0.1

    def places(self) -> Float[Tensor, "B T H W 2"]:
        """Where the first frame shows each pixel."""
        return camera.pixel_centers(*self.near.shape[2:], like=self.ways) + self.ways


def projected(
    p_first: Float[Tensor, "B #T N 3"],
    world_from_cam: Float[Tensor, "B T 4 4"],
    intrinsics: Float[Tensor, "B T 4"],
    nearest: float = MIN_DEPTH,
) -> tuple[Float[Tensor, "B T N 2"], Float[Tensor, "B T N"]]:
    """Where each camera sees points, and their z. The places of those that are nearer than `nearest` mean nothing."""
    with torch.autocast(p_first.device.type, enabled=False):  # places in half precision are a pixel off
        p_cam = (p_first - world_from_cam[:, :, None, :3, 3]) @ world_from_cam[..., :3, :3]
    in_front = torch.cat((p_cam[..., :2], p_cam[..., 2:].clamp_min(nearest)), dim=-1)
    return camera.project(in_front, intrinsics[:, :, None]), p_cam[..., 2]


@torch.no_grad()
def layer(
    p_world: Float[Tensor, "B #T H W 3"],
    of: Bool[Tensor, "B H W"],
    world_from_cam: Float[Tensor, "B T 4 4"],
    intrinsics: Float[Tensor, "B T 4"],
) -> Layer:
    """What these cameras see of the first frame's pixels `of`, whose points are at `p_world` then."""
    (batch, height, width), frames = of.shape, intrinsics.shape[1]
    uv, z = projected(p_world.flatten(2, 3), world_from_cam, intrinsics)
    shown = warp.in_bounds(uv, height, width) & (z > MIN_DEPTH) & of.view(batch, 1, -1)
    column, row = torch.where(shown[..., None], uv, 0).long().unbind(-1)
    index = (row.clamp_max(height - 1) * width + column.clamp_max(width - 1)).flatten(0, 1)
    log_z = z.clamp_min(MIN_DEPTH).log().flatten(0, 1)
    far = torch.where(shown.flatten(0, 1), log_z, torch.inf)
    front = torch.full_like(far, torch.inf).scatter_reduce_(1, index, far, "amin")
    front = _least_around(front.view(-1, height, width)).flatten(1)
    weight = (far < front.gather(1, index) + HIDDEN).float()[:, None]
    ways = (camera.pixel_centers(height, width, like=uv).flatten(0, 1) - uv).flatten(0, 1).transpose(1, 2)
    values = torch.cat((ways * weight, log_z[:, None] * weight, weight), dim=1)
    summed = torch.zeros_like(values).scatter_add_(2, index[:, None].expand_as(values), values)
    summed = summed.unflatten(2, (height, width))
    near = F.avg_pool2d(summed[:, -1:].clamp_max(1), 5, stride=1, padding=2, count_include_pad=False)
    means = _spread(summed).movedim(1, -1).unflatten(0, (batch, frames))
    return Layer(ways=means[..., :2], log_z=means[..., 2], near=near.view(batch, frames, height, width))


def _least_around(values: Float[Tensor, "N H W"]) -> Float[Tensor, "N H W"]:
    """Of 3 x 3 pixels, so that nothing shows through the gaps between near points."""
    wide = F.pad(values, (1, 1, 1, 1), value=torch.inf)
    rows = wide[:, :-2].minimum(wide[:, 1:-1]).minimum(wide[:, 2:])
    return rows[..., :-2].minimum(rows[..., 1:-1]).minimum(rows[..., 2:])


def _spread(summed: Float[Tensor, "N C H W"]) -> Float[Tensor, "N D H W"]:
    """Sums and, as the last channel, their weight as means; where there are none, the means of ever larger surroundings."""
    known = summed[:, -1:] > 0
    mean = summed[:, :-1] / torch.where(known, summed[:, -1:], 1)
    if max(summed.shape[-2:]) < 2:
        return mean
    coarse = _spread(F.avg_pool2d(torch.cat((mean * known, known), dim=1), 2, ceil_mode=True))
    return torch.where(known, mean, F.interpolate(coarse, summed.shape[-2:], mode="bilinear"))
