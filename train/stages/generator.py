"""The stage `generator` (the paper's stage 1a) trains the diffusion transformer.

    L_diff = L_diff(rgb) + L_diff(gm)        (equation 1)

The transformer denoises the joint latent z = [z_rgb; z_gm]. The frozen VAE encodes z_rgb from the video, and the
geometry-motion latent z_gm from its depth and optical flow. The code calls z_gm the geometry latent.
"""

from dataclasses import dataclass, replace

import torch
from jaxtyping import Float
from torch import Tensor, nn

from ..bases import diffusion
from ..config import Denoising, Generator
from ..data.noise import Noise
from ..data.sample import Batch, copy_to_device
from ..encoding import latents
from ..loss import GEOMETRY
from ..losses import supervised
from ..models import conditioning, dit, lora
from ..models.world_model import Models
from .averaging import Losses, add_up, rescale_to_labeled


def trainable(stage: Generator, models: Models) -> dict[str, nn.Module]:
    """Returns the transformer, or with LoRA its adapters and its first and last layers."""
    return {"dit": lora.trainable(models.dit)}


def loss(stage: Generator, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the two diffusion losses of each sample, and L_diff as their `total`."""
    losses = rescale_to_labeled(denoise(stage, models, batch, noise).losses, stage, models, batch)
    return losses | {"total": add_up(losses)}


@dataclass(frozen=True, kw_only=True, eq=False)
class Denoised:
    """The diffusion losses and the predicted clean latents of a training batch."""

    losses: Losses
    x0: Float[Tensor, "B F Z h w"]
    """The predicted clean latents."""
    signal: Float[Tensor, " B"]
    """The share of signal in the noisy latents."""


def denoise(stage: Denoising, models: Models, batch: Batch, noise: Noise) -> Denoised:
    """Noises a batch's RGB and geometry latents, runs the transformer, and computes the v-prediction losses.

    Each sample gets one random timestep, and independent noise for its two latents.
    """
    encoded = models.latents(batch)
    inputs = conditioning.from_batch(
        models, batch, noise, caption_dropout=stage.caption_dropout, image_dropout=stage.image_dropout
    )
    inputs = replace(inputs, first_latent=encoded.image)
    image, context = conditioning.assemble(models, inputs, encoded.rgb.mean.shape[1], noise, blur=True)

    x0 = models.base.with_image(_sample_latents(models, encoded, noise), image)
    t = noise.times(len(models.alpha_bar), x0, stage.least_time)
    signal = copy_to_device(models.alpha_bar, x0.device)[t]
    eps = noise.normal("diffusion", tuple(x0.shape[1:]), x0)
    xt = diffusion.add_noise(x0, eps, signal)
    target = diffusion.velocity(x0, eps, signal)
    if dit.has_geometry(models.dit):
        xt = _hide_missing_geometry(xt, eps, batch, models.base.channels)

    v = dit.predict(models.dit, xt, image, context, t)
    losses = _diffusion_losses(stage, models, v, target, batch, encoded)
    if models.base.min_noise:  # some base models count the nearly clean timesteps less
        damping = ((1 - signal) / models.base.min_noise).clamp(max=1).to(x0.dtype)
        losses = {name: loss * damping for name, loss in losses.items()}
    return Denoised(losses=losses, x0=diffusion.x0_of(xt, v, signal), signal=signal.to(x0.dtype))


def _diffusion_losses(
    stage: Denoising,
    models: Models,
    v: Float[Tensor, "B F Z h w"],
    target: Float[Tensor, "B F Z h w"],
    batch: Batch,
    encoded: latents.Latents,
) -> Losses:
    """Compares the predicted velocity with its target: L_diff(rgb), and L_diff(gm) if there is a geometry latent."""
    channels = models.base.channels
    losses = {"diffusion_rgb": supervised.diffusion(v[:, :, :channels], target[:, :, :channels], batch.overlay)}
    if dit.has_geometry(models.dit):
        weight = encoded.geometry_weight
        if stage.foreground:
            weight = weight * (1 + stage.foreground * supervised.dynamic_cells(batch, v))
        losses["diffusion_geometry"] = supervised.diffusion(
            v[:, :, channels:], target[:, :, channels:], batch.overlay, weight
        )
    return losses


def _hide_missing_geometry(
    xt: Float[Tensor, "B F Z h w"], eps: Float[Tensor, "B F Z h w"], batch: Batch, channels: int
) -> Float[Tensor, "B F Z h w"]:
    """Gives a clip without geometry labels pure noise as its geometry latent, which follows the first `channels`.

    The latent of missing labels never occurs in sampling, so the transformer should not learn to rely on it.
    """
    is_labeled = batch.has(GEOMETRY)[:, None, None, None, None]
    geometry = torch.where(is_labeled, xt[:, :, channels:], eps[:, :, channels:])
    return torch.cat((xt[:, :, :channels], geometry), dim=2)


def _sample_latents(models: Models, encoded: latents.Latents, noise: Noise) -> Float[Tensor, "B F Z h w"]:
    """Samples clean latents from the VAE's posteriors: RGB, followed by geometry if the transformer denoises it."""
    rgb = encoded.rgb.sample(noise, "rgb_posterior")
    if not dit.has_geometry(models.dit):
        return rgb
    return torch.cat((rgb, encoded.geometry.sample(noise, "geometry_posterior")), dim=2)
