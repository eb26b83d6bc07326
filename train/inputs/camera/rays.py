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
    """Packs each camera into 20 numbers: its 4x4 pose, and its intrinsics divided by the image's size."""
    normalized = [intrinsics[..., index] / side for index, side in enumerate((width, height, width, height))]
    return torch.cat((world_from_cam.flatten(-2), torch.stack(normalized, dim=-1)), dim=-1)


def unpack(values: Float[Tensor, "*batch 20"]) -> tuple[Float[Tensor, "*batch 4 4"], Float[Tensor, "*batch 4"]]:
    """Splits packed cameras into `world_from_cam` and the normalized intrinsics."""
    return values[..., :16].unflatten(-1, (4, 4)), values[..., 16:]


def channels(values: Float[Tensor, "B K 20"], rows: int, columns: int) -> Float[Tensor, "B K 15 h w"]:
    """Encodes a camera trajectory as 15 channels of Plücker ray maps at the latent's resolution, for the transformer.

    The channels are the first camera's ray directions (3), and the change of each ray since the first latent frame (6)
    and since the previous one (6). In plain Plücker coordinates, the camera's motion would be only a small part of the
    values. The directions are never zero, so a fixed camera differs from an absent condition.
    """
    world_from_cam, intrinsics = unpack(values)
    centers = camera.pixel_centers(rows, columns, like=values)
    uv = torch.stack((centers[..., 0] / columns, centers[..., 1] / rows), dim=-1)

    with torch.autocast(values.device.type, enabled=False):
        directions = F.normalize(camera.rays(uv, intrinsics[:, :, None, None]), dim=-1)
        first = directions[:, :1].expand_as(directions)
        cam_from_world = camera.invert(world_from_cam)
        since_first = _subtract_plucker_rays(cam_from_world[:, :1] @ world_from_cam, directions, first)
        since_previous = _subtract_plucker_rays(
            cam_from_world[:, :-1] @ world_from_cam[:, 1:], directions[:, 1:], directions[:, :-1]
        )

    # The first latent frame gets the step that follows it, because its flow shows that step.
    since_previous = torch.cat((since_previous[:, :1], since_previous), dim=1)
    return torch.cat((first, GAIN * since_first, GAIN * since_previous), dim=-1).movedim(-1, 2)


def _subtract_plucker_rays(
    earlier_from_cam: Float[Tensor, "B K 4 4"],
    directions: Float[Tensor, "B K h w 3"],
    earlier_directions: Float[Tensor, "B K h w 3"],
) -> Float[Tensor, "B K h w 6"]:
    """Subtracts an earlier camera's Plücker rays from those of a later camera, in the earlier camera's axes."""
    rotated = torch.einsum("bkij,bkhwj->bkhwi", earlier_from_cam[..., :3, :3], directions)
    origin = earlier_from_cam[:, :, None, None, :3, 3].expand_as(rotated)
    return torch.cat((rotated - earlier_directions, torch.linalg.cross(origin, rotated)), dim=-1)
