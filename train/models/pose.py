"""Encodes a camera as nine numbers.

They are the translation of `world_from_cam` (3), its rotation as a quaternion xyzw with w >= 0 (4), and the vertical
and horizontal field of view in radians (2). The principal point is the image's center.
"""

import torch
from jaxtyping import Float
from torch import Tensor

REST = (0, 0, 0, 0, 0, 0, 1, 1, 1)
"""The encoding of a camera at rest: the identity pose, and a field of view of one radian."""
SPREAD = (0.1, 0.1, 0.1, 0.05, 0.05, 0.05, 0.005, 0.1, 0.1)
"""The typical deviation of each entry of the encoding from `REST`. Predictions and losses are in this unit."""


def encode(
    world_from_cam: Float[Tensor, "*batch 4 4"], intrinsics: Float[Tensor, "*batch 4"], height: int, width: int
) -> Float[Tensor, "*batch 9"]:
    """Encodes each camera as its translation, quaternion and two fields of view, for images of this size."""
    fov = 2 * torch.atan(row(intrinsics, height, width) / 2 / intrinsics[..., :2].flip(-1))
    quaternion = quaternion_of(world_from_cam[..., :3, :3])
    return torch.cat((world_from_cam[..., :3, 3], quaternion, fov), dim=-1)


def decode(
    encoding: Float[Tensor, "*batch 9"], height: int, width: int
) -> tuple[Float[Tensor, "*batch 4 4"], Float[Tensor, "*batch 4"]]:
    """Converts 9-D camera encodings (translation, quaternion, fields of view) to `world_from_cam` and intrinsics.

    The quaternion need not be normalized. The fields of view are clamped to between 1 and 179 degrees.
    """
    top = torch.cat((rotation_of(encoding[..., 3:7]), encoding[..., :3, None]), dim=-1)
    bottom = row(encoding, 0, 0, 0, 1).expand(*encoding.shape[:-1], 1, 4)
    focal = row(encoding, height, width) / 2 / torch.tan(encoding[..., 7:].clamp(0.0175, 3.124) / 2)
    center = row(encoding, width / 2, height / 2).expand(*encoding.shape[:-1], 2)
    return torch.cat((top, bottom), dim=-2), torch.cat((focal.flip(-1), center), dim=-1)


def quaternion_of(rotation: Float[Tensor, "*batch 3 3"]) -> Float[Tensor, "*batch 4"]:
    """Converts rotation matrices to unit quaternions xyzw with w >= 0."""
    m = rotation
    xx = m[..., 0, 0]
    yy = m[..., 1, 1]
    zz = m[..., 2, 2]
    x_first = 1 + xx - yy - zz
    y_first = 1 - xx + yy - zz
    z_first = 1 - xx - yy + zz
    w_first = 1 + xx + yy + zz
    xy = m[..., 1, 0] + m[..., 0, 1]
    xz = m[..., 2, 0] + m[..., 0, 2]
    yz = m[..., 2, 1] + m[..., 1, 2]
    wx = m[..., 2, 1] - m[..., 1, 2]
    wy = m[..., 0, 2] - m[..., 2, 0]
    wz = m[..., 1, 0] - m[..., 0, 1]

    # Each row is a multiple of the quaternion. The one with the largest diagonal entry is the most accurate.
    rows = (
        torch.stack((x_first, xy, xz, wx), dim=-1),
        torch.stack((xy, y_first, yz, wy), dim=-1),
        torch.stack((xz, yz, z_first, wz), dim=-1),
        torch.stack((wx, wy, wz, w_first), dim=-1),
    )
    best = torch.stack((x_first, y_first, z_first, w_first), dim=-1).argmax(dim=-1)
    quaternion = torch.stack(rows, dim=-2).gather(-2, best[..., None, None].expand(*best.shape, 1, 4))[..., 0, :]
    quaternion = quaternion / quaternion.norm(dim=-1, keepdim=True)
    return torch.where(quaternion[..., 3:] < 0, -quaternion, quaternion)


def rotation_of(quaternion: Float[Tensor, "*batch 4"]) -> Float[Tensor, "*batch 3 3"]:
    """Converts quaternions xyzw of any nonzero length to rotation matrices."""
    x, y, z, w = torch.nn.functional.normalize(quaternion, dim=-1).unbind(-1)
    rows = (
        torch.stack((1 - 2 * (y * y + z * z), 2 * (x * y - z * w), 2 * (x * z + y * w)), dim=-1),
        torch.stack((2 * (x * y + z * w), 1 - 2 * (x * x + z * z), 2 * (y * z - x * w)), dim=-1),
        torch.stack((2 * (x * z - y * w), 2 * (y * z + x * w), 1 - 2 * (x * x + y * y)), dim=-1),
    )
    return torch.stack(rows, dim=-2)


def row(like: Tensor, *numbers: float | int) -> Float[Tensor, " n"]:
    """Creates a vector of constants directly on the device of `like`, because a copy would synchronize the GPU."""
    return torch.stack([like.new_full((), number) for number in numbers])
