"""The latents of videos and of geometry.

Only this module knows the scaling of the video VAE.

Latents are `B F C h w` (diffusers' order for the transformer), F = (T - 1) / 4 + 1 latent frames of H/8 x W/8 cells.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from jaxtyping import Float, Float32
from torch import Tensor

from ..config import LatentConfig
from ..data.noise import Noise
from ..data.sample import Batch, Encoded, unit
from .geometry import cell_weights, geometry_video

VideoVAE = Any
"""A video VAE of diffusers: the class that `Base.vae` names."""
ImageLatent = Callable[[VideoVAE, Tensor, int], Tensor | None]
"""Encodes the first frame for a number of latent frames, as `Base.image_latent` does."""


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
    geometry_weight: Float32[Tensor, "B F 1 h w"]
    image: Float32[Tensor, "B G C h w"] | None
    """The latent of the first frame; None for a base that encodes it under fresh noise at every step."""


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
        rgb_mean=rgb_mean,
        rgb_std=rgb_std,
        geometry_mean=mean,
        geometry_std=std,
        geometry_weight=cell_weights(batch, mean),
        image=image,
        **vars(ranges),
    )


def scale_latents(vae: VideoVAE, encoded: Encoded) -> Latents:
    """The latents in float32 and in the transformer's scale."""
    return Latents(
        rgb=_scaled_moments(vae, encoded.rgb_mean, encoded.rgb_std),
        geometry=_scaled_moments(vae, encoded.geometry_mean, encoded.geometry_std),
        geometry_weight=encoded.geometry_weight,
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
