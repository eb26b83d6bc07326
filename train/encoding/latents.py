"""The latents of videos and of geometry.

Only this module knows the scaling of the video VAE.

Latents are `B F C h w` (diffusers' order for the transformer), F = (T - 1) / 4 + 1 latent frames of H/8 x W/8 cells.
"""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from jaxtyping import Bool, Float, Float32
from torch import Tensor

from ..config import LatentConfig
from ..data.noise import Noise
from ..data.sample import Batch, Encoded, unit

VideoVAE = Any
"""A video VAE of diffusers: the class that `Base.vae` names."""
ImageLatent = Callable[[VideoVAE, Tensor, int], Tensor | None]
"""Encodes the first frame for a number of latent frames, as `Base.image_latent` does."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Ranges:
    """Each clip's depth range and largest flow, which turn its geometry video back into depth and flow."""

    depth_min: Float32[Tensor, " B"]
    depth_max: Float32[Tensor, " B"]
    flow_max: Float32[Tensor, " B"]
    """The flow that is mapped to 1, in pixels."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Moments:
    """The VAE's posterior, in the transformer's scale."""

    mean: Float32[Tensor, "B F C h w"]
    std: Float32[Tensor, "B F C h w"]

    def sample(self, noise: Noise, purpose: str) -> Float32[Tensor, "B F C h w"]:
        """A random latent for the transformer. The decoder is trained on the mean."""
        return self.mean + self.std * noise.normal(purpose, tuple(self.mean.shape[1:]), self.mean)


@dataclass(frozen=True, kw_only=True, eq=False)
class Latents:
    """The latents of a batch's RGB video and of its geometry video."""

    rgb: Moments
    geometry: Moments
    image: Float32[Tensor, "B G C h w"] | None
    """The latent of the first frame; None for a base that encodes it under fresh noise at every step."""


def geometry_video(batch: Batch, config: LatentConfig) -> tuple[Float32[Tensor, "B T H W 3"], Ranges]:
    """Depth and forward flow as one video in -1..1, with the ranges that turn it back.

    depth: 2 (z - min) / (max - min) - 1, clipped. min and max are quantiles of the clip's valid z. Pixels without depth are +1.
    flow:  F / |F|max, clipped. |F|max is a quantile of max(|u|, |v|), and at least a part of the image's diagonal. The last frame
    has no flow and repeats the one before.
    """
    height, width = batch.depth.shape[-2:]
    depth_min, depth_max = _depth_range(batch, config)
    longest = batch.flow.abs().amax(-1)
    (flow_max,) = _quantiles(longest, torch.ones_like(longest, dtype=torch.bool), config.flow_high)
    flow_max = flow_max.clamp_min(config.min_flow_diagonals * math.hypot(height, width))
    depth = (2 * (batch.depth - _per_pixel(depth_min)) / _per_pixel(depth_max - depth_min) - 1).clamp(-1, 1)
    depth = torch.where(batch.depth_valid, depth, 1.0)
    flow = (batch.flow / _per_pixel(flow_max)[..., None]).clamp(-1, 1)
    flow = torch.cat((flow, flow[:, -1:]), dim=1)
    ranges = Ranges(depth_min=depth_min, depth_max=depth_max, flow_max=flow_max)
    return torch.cat((depth[..., None], flow), dim=-1), ranges


def depth_and_flow(
    video: Float[Tensor, "B T H W 3"], ranges: Ranges
) -> tuple[Float[Tensor, "B T H W"], Float[Tensor, "B P H W 2"]]:
    """The inverse of `geometry_video`. Pixels without depth get the clip's largest depth."""
    span = _per_pixel(ranges.depth_max - ranges.depth_min)
    depth = (video[..., 0] + 1) / 2 * span + _per_pixel(ranges.depth_min)
    return depth, video[:, :-1, ..., 1:] * _per_pixel(ranges.flow_max)[..., None]


def encode(vae: VideoVAE, video: Float[Tensor, "B T H W 3"]) -> Moments:
    """The posterior of a video in -1..1. No gradient: the VAE is frozen."""
    return _scaled_moments(vae, *_posterior(vae, video))


def decode(vae: VideoVAE, latent: Float[Tensor, "B F C h w"]) -> Float32[Tensor, "B T H W 3"]:
    """The video of a latent, -1..1 or slightly beyond."""
    latent = latent.transpose(1, 2).to(vae.dtype) / _scaling_factor(vae)
    with _without_autocast(vae):
        return vae.decode(latent).sample.float().permute(0, 2, 3, 4, 1)


def encode_batch(
    vae: VideoVAE,
    batch: Batch,
    config: LatentConfig,
    image_latent: ImageLatent | None = None,
    *,
    one_by_one: bool = False,
) -> Encoded:
    """Encodes both videos, one after the other: together they would need twice the memory. Also the first frame, by `image_latent`.

    `one_by_one` encodes each sample alone, so that its bits do not depend on the others. The cache needs that.
    """
    video, ranges = geometry_video(batch, config)
    rgb_mean, rgb_std = _posterior(vae, unit(batch.rgb), one_by_one)
    mean, std = _posterior(vae, video, one_by_one)
    image = None
    if image_latent is not None:
        images = unit(batch.rgb[:, 0]).split(1 if one_by_one else len(video))
        found = [one for one in (image_latent(vae, one, rgb_mean.shape[1]) for one in images) if one is not None]
        image = torch.cat(found).to(rgb_mean.dtype) if found else None
    return Encoded(
        rgb_mean=rgb_mean, rgb_std=rgb_std, geometry_mean=mean, geometry_std=std, image=image, **vars(ranges)
    )


def scale_latents(vae: VideoVAE, encoded: Encoded) -> Latents:
    """The latents in float32 and in the transformer's scale."""
    return Latents(
        rgb=_scaled_moments(vae, encoded.rgb_mean, encoded.rgb_std),
        geometry=_scaled_moments(vae, encoded.geometry_mean, encoded.geometry_std),
        image=None if encoded.image is None else encoded.image.float(),
    )


@torch.no_grad()
def _posterior(vae: VideoVAE, video: Float[Tensor, "B T H W 3"], one_by_one: bool = False) -> tuple[Tensor, Tensor]:
    """Mean and standard deviation of a video's latent, unscaled and in the VAE's own precision."""
    parts = video.permute(0, 4, 1, 2, 3).split(1 if one_by_one else len(video))
    with _without_autocast(vae):
        posteriors = [vae.encode(part.to(vae.dtype)).latent_dist for part in parts]
    mean, std = torch.cat([one.mean for one in posteriors]), torch.cat([one.std for one in posteriors])
    return mean.transpose(1, 2).contiguous(), std.transpose(1, 2).contiguous()


def _without_autocast(vae: VideoVAE) -> AbstractContextManager[Any]:
    """Turns autocast off for a VAE that was frozen in half precision: it would keep the largest maps in float32."""
    return nullcontext() if vae.dtype == torch.float32 else torch.autocast("cuda", enabled=False)


def _scaled_moments(vae: VideoVAE, mean: Tensor, std: Tensor) -> Moments:
    scale = _scaling_factor(vae)
    return Moments(mean=mean.float() * scale, std=std.float() * scale)


def _scaling_factor(vae: VideoVAE) -> float:
    """The factor from the VAE's scale to the transformer's; 1 for VAEs without a factor."""
    return getattr(vae.config, "scaling_factor", 1.0)


def image_condition(
    vae: VideoVAE, image: Float[Tensor, "B H W 3"], frames: int, noise: Noise, *, blur: bool
) -> Float32[Tensor, "B F C h w"]:
    """The first frame's latent in latent frame 0, zeros elsewhere.

    `blur` adds noise to the image, as the base was trained; never when sampling.
    """
    if blur:
        image = add_image_noise(image, noise)
    latent = encode(vae, image[:, None]).sample(noise, "image_posterior")
    padding = latent.new_zeros(len(latent), frames - 1, *latent.shape[2:])
    return torch.cat((latent, padding), dim=1)


def add_image_noise(image: Float[Tensor, " B *any"], noise: Noise) -> Float[Tensor, " B *any"]:
    """Adds normal noise. Its standard deviation exp(N(-3, 0.5)) is drawn for each sample."""
    sigma = (noise.normal("image_sigma", (), image) * 0.5 - 3).exp()
    return image + sigma.reshape(-1, *[1] * (image.ndim - 1)) * noise.normal("image", tuple(image.shape[1:]), image)


def _depth_range(batch: Batch, config: LatentConfig) -> tuple[Float32[Tensor, " B"], Float32[Tensor, " B"]]:
    """The smallest and the largest depth of each clip, by quantiles; 0 and 1 for clips without depth."""
    low, high = _quantiles(batch.depth, batch.depth_valid, config.depth_low, config.depth_high)
    high = torch.maximum(high, low + 1e-3 * low.abs() + 1e-12)  # all of a wall seen head-on is equally far
    has_depth = batch.depth_valid.flatten(1).any(1)
    return torch.where(has_depth, low, 0.0), torch.where(has_depth, high, 1.0)


def _quantiles(
    values: Float32[Tensor, " B *map"], valid: Bool[Tensor, " B *map"], *shares: float
) -> list[Float32[Tensor, " B"]]:
    """Quantiles of each sample's valid values, by nearest rank. `torch.quantile` stops at 2^24 values.

    A GPU sorts faster than it selects, because selection uses one block of threads a row.
    """
    flat = values.masked_fill(~valid, torch.inf).flatten(1)
    last = (valid.flatten(1).sum(1) - 1).clamp_min(0)
    ranks = [(last.double() * share).round().long() for share in shares]
    if flat.device.type != "cpu":
        ordered = flat.sort(dim=1).values
        return [ordered.gather(1, rank[:, None])[:, 0] for rank in ranks]
    return [torch.stack([row.kthvalue(int(k) + 1).values for row, k in zip(flat, rank)]) for rank in ranks]


def _per_pixel(per_clip: Float32[Tensor, " B"]) -> Float32[Tensor, "B 1 1 1"]:
    return per_clip[:, None, None, None]
