"""Encodes RGB videos and geometry videos with the video VAE, and applies its scaling factor.

Latents are `B F C h w` (diffusers' order for the transformer), with F = (T - 1) / 4 + 1 latent frames. A latent cell
covers `Base.cell` pixels along each side, usually 8.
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
from ..data.sample import Batch, Encoded, normalize_rgb
from .geometry import cell_weights, geometry_video

VideoVAE = Any
"""A video VAE of diffusers: the class that `Base.vae` names."""
ImageLatent = Callable[[VideoVAE, Tensor, int], Tensor | None]
"""Encodes the first frame for a number of latent frames, as `Base.image_latent` does."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Moments:
    """The mean and standard deviation of the VAE's posterior, multiplied by the VAE's scaling factor."""

    mean: Float32[Tensor, "B F C h w"]
    std: Float32[Tensor, "B F C h w"]

    def sample(self, noise: Noise, purpose: str) -> Float32[Tensor, "B F C h w"]:
        """Samples a latent from the posterior, for the transformer. The decoder is trained on the mean instead."""
        return self.mean + self.std * noise.normal(purpose, tuple(self.mean.shape[1:]), self.mean)


@dataclass(frozen=True, kw_only=True, eq=False)
class Latents:
    """A batch's scaled VAE latents: those of its RGB videos, and those of its videos of depth and flow (`geometry`)."""

    rgb: Moments
    geometry: Moments
    geometry_weight: Float32[Tensor, "B F 1 h w"]
    image: Float32[Tensor, "B G C h w"] | None
    """The latent of the first frame; None for a base that encodes it under fresh noise at every step."""


def encode(vae: VideoVAE, video: Float[Tensor, "B T H W 3"]) -> Moments:
    """Encodes a video in -1..1 with the frozen VAE, and returns its scaled posterior."""
    return _scaled_moments(vae, *_encode_unscaled(vae, video))


def decode(vae: VideoVAE, latent: Float[Tensor, "B F C h w"]) -> Float32[Tensor, "B T H W 3"]:
    """Decodes a latent into a video, whose values are in -1..1 or slightly beyond."""
    latent = latent.transpose(1, 2).to(vae.dtype) / _scaling_factor(vae)
    with _without_autocast(latent.dtype):
        return vae.decode(latent).sample.float().permute(0, 2, 3, 4, 1)


def encode_batch(vae: VideoVAE, batch: Batch, config: LatentConfig, image_latent: ImageLatent | None = None) -> Encoded:
    """Encodes a batch's RGB videos, and its videos of depth and flow, with the VAE.

    Each sample is encoded alone, so that its bits do not depend on the other samples. The latent cache needs that.
    `image_latent` is a function that encodes the first frame for image conditioning, if that is wanted too.
    """
    video, ranges = geometry_video(batch, config)

    # Encoding both videos in one call would need twice the memory.
    rgb_mean, rgb_std = _encode_unscaled(vae, normalize_rgb(batch.rgb), one_by_one=True)
    geometry_mean, geometry_std = _encode_unscaled(vae, video, one_by_one=True)

    image = None
    if image_latent is not None:
        images = normalize_rgb(batch.rgb[:, 0]).split(1)
        results = [image_latent(vae, chunk, rgb_mean.shape[1]) for chunk in images]
        image_latents = [latent for latent in results if latent is not None]
        image = torch.cat(image_latents).to(rgb_mean.dtype) if image_latents else None

    return Encoded(
        rgb_mean=rgb_mean,
        rgb_std=rgb_std,
        geometry_mean=geometry_mean,
        geometry_std=geometry_std,
        geometry_weight=cell_weights(batch, geometry_mean),
        image=image,
        **vars(ranges),
    )


def scale_latents(vae: VideoVAE, encoded: Encoded) -> Latents:
    """Converts the VAE's raw posteriors to float32, and applies the scaling factor that the transformer expects."""
    return Latents(
        rgb=_scaled_moments(vae, encoded.rgb_mean, encoded.rgb_std),
        geometry=_scaled_moments(vae, encoded.geometry_mean, encoded.geometry_std),
        geometry_weight=encoded.geometry_weight,
        image=None if encoded.image is None else encoded.image.float(),
    )


@torch.no_grad()
def _encode_unscaled(
    vae: VideoVAE, video: Float[Tensor, "B T H W 3"], one_by_one: bool = False
) -> tuple[Tensor, Tensor]:
    """Encodes videos, and returns the posterior's mean and standard deviation, unscaled and in the VAE's precision."""
    chunks = video.permute(0, 4, 1, 2, 3).split(1 if one_by_one else len(video))
    dtype = vae.dtype  # diffusers searches all modules for it
    with _without_autocast(dtype):
        posteriors = [vae.encode(chunk.to(dtype)).latent_dist for chunk in chunks]
    mean = torch.cat([posterior.mean for posterior in posteriors])
    std = torch.cat([posterior.std for posterior in posteriors])
    return mean.transpose(1, 2).contiguous(), std.transpose(1, 2).contiguous()


def _without_autocast(dtype: torch.dtype) -> AbstractContextManager[Any]:
    """Turns autocast off for a VAE that was frozen in half precision: it would keep the largest maps in float32."""
    return nullcontext() if dtype == torch.float32 else torch.autocast("cuda", enabled=False)


def _scaled_moments(vae: VideoVAE, mean: Tensor, std: Tensor) -> Moments:
    scale = _scaling_factor(vae)
    return Moments(mean=mean.float() * scale, std=std.float() * scale)


def _scaling_factor(vae: VideoVAE) -> float:
    """Returns the factor that scales the VAE's latents for the transformer, or 1 if the VAE has none."""
    return getattr(vae.config, "scaling_factor", 1.0)


def image_condition(
    vae: VideoVAE, image: Float[Tensor, "B H W 3"], frames: int, noise: Noise, *, blur: bool
) -> Float32[Tensor, "B F C h w"]:
    """Encodes the input image for image-to-video conditioning, and pads its latent with zeros to `frames` frames.

    `blur` adds noise to the image first, as in the base model's training. Generation does not use it.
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
