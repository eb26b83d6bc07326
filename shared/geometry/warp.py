"""Samples images where flow ends, and checks forward flow against backward flow.

Convention: the origin is the image's top left corner, so pixel (i, j) is sampled exactly at (i + 0.5, j + 0.5).
"""

import math
from typing import Literal

import torch
import torch.nn.functional as F
from jaxtyping import Bool, Float
from torch import Tensor

from .. import camera

CYCLE_TOLERANCE_PX = math.sqrt(0.5)
"""The forward-backward error that is always tolerated, because interpolation alone may cause it."""


def sample(
    image: Float[Tensor, "*batch H W C"],
    uv: Float[Tensor, "*points 2"],
    *,
    border: Literal["edge", "zero"] = "edge",
    mode: Literal["bilinear", "bicubic", "nearest"] = "bilinear",
) -> Float[Tensor, "*points C"]:
    """Samples a batch of channels-last images at pixel positions, with one set of positions of any shape per image.

    Beyond the outermost pixel centers, the image continues with its `edge`, or fades to `zero` within one pixel.
    """
    batch = image.shape[:-3]
    height, width, channels = image.shape[-3:]
    if uv.shape[: len(batch)] != batch:
        raise ValueError(f"positions are {tuple(uv.shape)}, expected one set for each of the {tuple(batch)} images")

    num_points = math.prod(uv.shape[len(batch) : -1])  # not -1, which fails for an empty batch
    grid = uv.to(image.dtype).reshape(batch.numel(), 1, num_points, 2)
    # The size is built on the device, because a copy from the CPU would wait for the GPU.
    size = torch.stack((grid.new_full((), width), grid.new_full((), height)))
    grid = 2 * grid / size - 1

    channels_first = image.reshape(batch.numel(), height, width, channels).permute(0, 3, 1, 2)
    padding = "border" if border == "edge" else "zeros"
    values = F.grid_sample(channels_first, grid, mode=mode, padding_mode=padding, align_corners=False)
    return values[:, :, 0].transpose(1, 2).reshape(*uv.shape[:-1], channels)


def in_bounds(uv: Float[Tensor, "*points 2"], height: int, width: int) -> Bool[Tensor, "*points"]:
    """Marks the positions inside the image, including its border. NaN counts as outside."""
    u, v = uv.unbind(-1)
    return (u >= 0) & (u <= width) & (v >= 0) & (v <= height)


def targets(flow: Float[Tensor, "*batch H W 2"]) -> Float[Tensor, "*batch H W 2"]:
    """Returns the position in the other frame at which each pixel's flow ends."""
    return camera.pixel_centers(flow.shape[-3], flow.shape[-2], like=flow) + flow


def cycle_error(forward: Float[Tensor, "P H W 2"], backward: Float[Tensor, "P H W 2"]) -> Float[Tensor, "P H W"]:
    """Returns the forward-backward error |F(x) + B(x + F(x))| in pixels; inf where F leaves the image."""
    return cycle(forward, backward, camera.pixel_centers(*forward.shape[1:3], like=forward))[0]


def cycle_ok(forward: Float[Tensor, "P H W 2"], backward: Float[Tensor, "P H W 2"]) -> Bool[Tensor, "P H W"]:
    """Marks the pixels whose flow passes the forward-backward consistency check of `cycle`."""
    return cycle(forward, backward, camera.pixel_centers(*forward.shape[1:3], like=forward))[1]


def cycle(
    forward: Float[Tensor, "P *points 2"], backward: Float[Tensor, "P H W 2"], uv: Float[Tensor, "*points 2"]
) -> tuple[Float[Tensor, " P *points"], Bool[Tensor, " P *points"]]:
    """Runs the forward-backward consistency check on forward flow that is given at the pixel positions `uv`.

    Returns the error in pixels (inf where the flow leaves the image), and a mask of the flow that `is_consistent`.
    """
    ends = uv + forward
    back = sample(backward, ends)
    is_inside = in_bounds(ends, *backward.shape[1:3])
    return torch.where(is_inside, _squared(forward + back), torch.inf).sqrt(), is_inside & is_consistent(forward, back)


def is_consistent(forward: Float[Tensor, "*points 2"], back: Float[Tensor, "*points 2"]) -> Bool[Tensor, "*points"]:
    """Tests flow vectors F against the backward flow B at their ends: |F + B|² < 0.01 (|F|² + |B|²) + 0.5.

    The constant allows for interpolation, and the other term for errors that grow with the flow (Sundaram, Brox and
    Keutzer 2010).
    """
    return _squared(forward + back) < 0.01 * (_squared(forward) + _squared(back)) + CYCLE_TOLERANCE_PX**2


def length(vectors: Float[Tensor, "*any 2"]) -> Float[Tensor, "*any"]:
    """Returns the vectors' lengths. `norm` over a dimension of size two takes four times as long."""
    u, v = vectors.unbind(-1)
    return torch.addcmul(u * u, v, v).sqrt()


def _squared(vectors: Float[Tensor, "*points 2"]) -> Float[Tensor, "*points"]:
    """Computes the squared lengths of 2-D vectors, several times faster than a sum over the last dimension."""
    u, v = vectors.unbind(-1)
    return u * u + v * v
