"""Samples batches of images with gradients, for example where flow ends."""

import math
from typing import Literal

import torch
import torch.nn.functional as F
from jaxtyping import Bool, Float
from torch import Tensor

from .. import camera
from .round_trip import RoundTrip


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
    return camera.margin(uv[..., 0], uv[..., 1], (height, width)) >= 0


def targets(flow: Float[Tensor, "*batch H W 2"]) -> Float[Tensor, "*batch H W 2"]:
    """Returns the position in the other frame at which each pixel's flow ends."""
    return camera.pixel_centers(flow.shape[-3], flow.shape[-2], like=flow) + flow


def round_trip(
    forward: Float[Tensor, "*points 2"], backward: Float[Tensor, "*batch H W 2"], uv: Tensor | None = None
) -> RoundTrip[Tensor]:
    """Follows flow, which is given at all pixels or at the positions `uv`, and samples the backward flow at its ends.

    Flow that leaves the image has an infinite error.
    """
    ends = targets(forward) if uv is None else uv + forward
    is_inside = in_bounds(ends, *backward.shape[-3:-1])
    return RoundTrip(forward, sample(backward, ends).where(is_inside[..., None], torch.inf))
