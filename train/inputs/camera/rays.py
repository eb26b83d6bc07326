"""Cameras as input channels: the Plücker coordinates of the ray through each latent cell."""

import torch
from jaxtyping import Float
from torch import Tensor
from torch.nn import functional as F

from ....shared import camera

GAIN = 8.0
"""The factor that brings the change of a ray near 1, the size of a latent, for a camera that turns by some degrees."""


def pack(
    world_from_cam: Float[Tensor, "*batch 4 4"], intrinsics: Float[Tensor, "*batch 4"], height: int, width: int
) -> Float[Tensor, "*batch 20"]:
    """The values of the condition for cameras with images of this size."""
    shares = [intrinsics[..., index] / side for index, side in enumerate((width, height, width, height))]
    return torch.cat((world_from_cam.flatten(-2), torch.stack(shares, dim=-1)), dim=-1)


def unpack(values: Float[Tensor, "*batch 20"]) -> tuple[Float[Tensor, "*batch 4 4"], Float[Tensor, "*batch 4"]]:
    """`world_from_cam`, and the intrinsics of an image whose sides are 1."""
    return values[..., :16].unflatten(-1, (4, 4)), values[..., 16:]


def channels(values: Float[Tensor, "B K 20"], rows: int, columns: int) -> Float[Tensor, "B K 15 h w"]:
    """The first camera's directions (3), and how each ray has changed since the first latent frame (6) and the last one (6).

    Plain Plücker coordinates would hold the same, but a camera's motion is a small part of them. The directions are never zero, so
    a fixed camera differs from no request. The first latent frame gets the step that follows it, because its flow shows that step.
    """
    world_from_cam, intrinsics = unpack(values)
    centers = camera.pixel_centers(rows, columns, like=values)
    uv = torch.stack((centers[..., 0] / columns, centers[..., 1] / rows), dim=-1)
    with torch.autocast(values.device.type, enabled=False):
        directions = F.normalize(camera.rays(uv, intrinsics[:, :, None, None]), dim=-1)
        first = directions[:, :1].expand_as(directions)
        cam_from_world = camera.invert(world_from_cam)
        total = _change(cam_from_world[:, :1] @ world_from_cam, directions, first)
        steps = _change(cam_from_world[:, :-1] @ world_from_cam[:, 1:], directions[:, 1:], directions[:, :-1])
    steps = torch.cat((steps[:, :1], steps), dim=1)
    return torch.cat((first, GAIN * total, GAIN * steps), dim=-1).movedim(-1, 2)


def _change(
    earlier_from_cam: Float[Tensor, "B K 4 4"],
    directions: Float[Tensor, "B K h w 3"],
    earlier_directions: Float[Tensor, "B K h w 3"],
) -> Float[Tensor, "B K h w 6"]:
    """The Plücker coordinates of rays, less those of an earlier camera's rays, in the axes of that camera."""
    rotated = torch.einsum("bkij,bkhwj->bkhwi", earlier_from_cam[..., :3, :3], directions)
    origin = earlier_from_cam[:, :, None, None, :3, 3].expand_as(rotated)
    return torch.cat((rotated - earlier_directions, torch.linalg.cross(origin, rotated)), dim=-1)
