"""The geometry video: depth and flow, without their weights, as three channels that a video VAE can encode."""

import math
from dataclasses import dataclass

import torch
from jaxtyping import Bool, Float, Float32
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ..config import LatentConfig
from ..data.sample import Batch

FARTHEST_HOLE = 0.9
"""The largest normalized depth of a filled hole. The value 1 is for the sky and surfaces that are known to be far."""
DYNAMIC_OUTLIERS = 0.05
"""The factor on `depth_low` for dynamic pixels. Moving objects are often nearest, and must keep their shape."""
SKY_DISTANCE = 1e6
"""The depth at which the sky gets its flow, in units of the scene. No translation moves it there."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Ranges:
    """The ranges by which each clip's depth and optical flow were normalized to -1..1, kept to undo that."""

    depth_min: Float32[Tensor, " B"]
    depth_max: Float32[Tensor, " B"]
    flow_max: Float32[Tensor, " B"]
    """The flow that is mapped to 1, in pixels."""


def geometry_video(batch: Batch, config: LatentConfig) -> tuple[Float32[Tensor, "B T H W 3"], Ranges]:
    """Packs depth and forward optical flow into a three-channel video in -1..1, which the video VAE can encode.

    Depth is mapped linearly between two quantiles of the clip's valid depth, and the sky is +1. Flow is divided by a
    quantile of max(|u|, |v|), which is at least a fixed share of the image's diagonal. Both are clipped. The last frame
    has no flow, and repeats that of the frame before.

    Returns:
        The video, and the ranges that undo the normalization.
    """
    height, width = batch.depth.shape[-2:]
    depth_min, depth_max = _depth_range(batch, config)
    depth = (2 * (batch.depth - _per_pixel(depth_min)) / _per_pixel(depth_max - depth_min) - 1).clamp(-1, 1)
    depth = torch.where(batch.depth_valid, depth, depth.clamp_max(FARTHEST_HOLE))
    depth = torch.where(batch.frame_sky, 1.0, depth)

    flow = flow_target(batch, config)
    longest = flow.abs().amax(-1)
    (flow_max,) = _quantiles(longest, torch.ones_like(longest, dtype=torch.bool), config.flow_high)
    flow_max = flow_max.clamp_min(config.min_flow_diagonals * math.hypot(height, width))
    flow = (flow / _per_pixel(flow_max)[..., None]).clamp(-1, 1)
    flow = torch.cat((flow, flow[:, -1:]), dim=1)

    ranges = Ranges(depth_min=depth_min, depth_max=depth_max, flow_max=flow_max)
    return torch.cat((depth[..., None], flow), dim=-1), ranges


def flow_target(batch: Batch, config: LatentConfig) -> Float32[Tensor, "B P H W 2"]:
    """Returns the optical flow to train on, in pixels.

    With `config.rigid_flow`, static pixels get the flow that follows from depth and cameras instead of the estimate.
    """
    if not config.rigid_flow:
        return batch.flow

    z = torch.where(batch.frame_sky, SKY_DISTANCE * _per_pixel(batch.scale), batch.depth)[:, :-1]
    intrinsics = batch.frame_intrinsics
    p_next = camera.pointmap(z.flatten(0, 1), batch.next_from_cam.flatten(0, 1), intrinsics[:, :-1].flatten(0, 1))
    p_next = p_next.unflatten(0, z.shape[:2])
    rigid = camera.project(p_next, intrinsics[:, 1:, None, None]) - camera.pixel_centers(*z.shape[2:], like=z)
    is_in_front = p_next[..., 2] > 0
    return torch.where((batch.rigid & is_in_front)[..., None], rigid, batch.flow)


def cell_weights(batch: Batch, latent: Float[Tensor, "B F C h w"]) -> Float32[Tensor, "B F 1 h w"]:
    """Averages the per-pixel loss weights of depth and flow down to the resolution of the latent."""
    frames, _, rows, columns = latent.shape[1:]
    return F.adaptive_avg_pool3d(batch.geometry_weight[:, None], (frames, rows, columns)).transpose(1, 2).float()


def depth_and_flow(
    video: Float[Tensor, "B T H W 3"], ranges: Ranges
) -> tuple[Float[Tensor, "B T H W"], Float[Tensor, "B P H W 2"]]:
    """Unpacks a normalized three-channel video into depth and optical flow, as the inverse of `geometry_video`.

    Clipped values are not recovered, and the sky gets the far bound `ranges.depth_max`.
    """
    span = _per_pixel(ranges.depth_max - ranges.depth_min)
    depth = (video[..., 0] + 1) / 2 * span + _per_pixel(ranges.depth_min)
    return depth, video[:, :-1, ..., 1:] * _per_pixel(ranges.flow_max)[..., None]


def _depth_range(batch: Batch, config: LatentConfig) -> tuple[Float32[Tensor, " B"], Float32[Tensor, " B"]]:
    """Returns robust near and far bounds of each clip's depth, from quantiles. A clip without depth gets 0 and 1.

    The near bound is lowered to include moving objects.
    """
    low, high = _quantiles(batch.depth, batch.depth_valid, config.depth_low, config.depth_high)
    (dynamic_low,) = _quantiles(
        batch.depth, batch.depth_valid & batch.frame_dynamic, DYNAMIC_OUTLIERS * config.depth_low
    )
    low = torch.minimum(low, dynamic_low)
    high = torch.maximum(high, low + 1e-3 * low.abs() + 1e-12)  # all of a wall seen head-on is equally far
    has_depth = batch.depth_valid.flatten(1).any(1)
    return torch.where(has_depth, low, 0.0), torch.where(has_depth, high, 1.0)


def _quantiles(
    values: Float32[Tensor, " B *map"], valid: Bool[Tensor, " B *map"], *shares: float
) -> list[Float32[Tensor, " B"]]:
    """Computes quantiles of each sample's valid values, by nearest rank. They are infinite if no value is valid.

    It replaces `torch.quantile`, which is limited to 2^24 values.
    """
    flat = values.masked_fill(~valid, torch.inf).flatten(1)
    last = (valid.flatten(1).sum(1) - 1).clamp_min(0)
    ranks = [(last.double() * share).round().long() for share in shares]

    # A GPU sorts faster than it selects, because selection uses only one block of threads for each row.
    if flat.device.type != "cpu":
        ordered = flat.sort(dim=1).values
        return [ordered.gather(1, rank[:, None])[:, 0] for rank in ranks]
    return [torch.stack([row.kthvalue(int(k) + 1).values for row, k in zip(flat, rank)]) for rank in ranks]


def _per_pixel(per_clip: Float32[Tensor, " B"]) -> Float32[Tensor, "B 1 1 1"]:
    return per_clip[:, None, None, None]
