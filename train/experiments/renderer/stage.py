"""The stage `renderer`, which trains on latents that the transformer generates."""

from dataclasses import replace

import torch
from jaxtyping import Float
from torch import Tensor, nn

from ....shared.clip import num_keys
from ....shared.errors import InputError
from ...bases import diffusion
from ...config import Rendering
from ...data.noise import Noise
from ...data.sample import Batch, copy_to_device, normalize_rgb
from ...encoding import latents
from ...encoding.geometry import cell_weights, geometry_video
from ...losses import supervised
from ...models import conditioning, dit, lora
from ...models.world_model import Models
from ...stages.averaging import Losses, add_up, rescale_to_labeled
from .. import detail
from .losses import weighted_losses
from .network import Renderer


def trainable(stage: Rendering, models: Models) -> dict[str, nn.Module]:
    """Returns the renderer, and with `latent_weight` also the transformer. Raises InputError without a renderer."""
    if models.renderer is None:
        raise InputError(
            "The stage `renderer` has nothing to train, because the model has no renderer: set model.renderer=true"
        )
    renderer: dict[str, nn.Module] = {"renderer": models.renderer}
    return renderer | ({"dit": lora.trainable(models.dit)} if stage.latent_weight else {})


def loss(stage: Rendering, models: Models, batch: Batch, noise: Noise) -> Losses:
    """Computes the losses of the renderer, the network that sharpens generated videos, and their `total`.

    A video is generated from each clip's first frame, sharpened, and compared with the real clip. If
    `stage.latent_weight` is positive, the diffusion transformer is trained too, with an added loss on its latents.
    """
    assert isinstance(models.renderer, Renderer)
    coarse = detail.downscale_video(normalize_rgb(batch.rgb), models.config.detail)
    inputs = replace(conditioning.from_batch(models, batch, noise), first=coarse[:, 0])
    with torch.set_grad_enabled(stage.latent_weight > 0):
        z = _generate_in_one_step(models, inputs, coarse.shape[1], noise)
        decoded, predicted = detail.decode(models, z)

    terms = weighted_losses(stage, models.renderer, z, decoded, predicted, batch)
    if stage.latent_weight:
        terms["latent"] = stage.latent_weight * _latent_error(models, z, batch)
    losses = rescale_to_labeled(terms, stage, models, batch)
    return losses | {"total": add_up(losses)}


def _generate_in_one_step(
    models: Models, inputs: conditioning.Inputs, frames: int, noise: Noise
) -> Float[Tensor, "B F Z h w"]:
    """Generates clean latents from pure noise in a single denoising step.

    More steps give nearly the same result if the image and the caption determine the clip.
    """
    first_frame = inputs.first
    num_latent = num_keys(frames)
    latent_size = first_frame.shape[1] // models.base.cell, first_frame.shape[2] // models.base.cell
    pure_noise = noise.normal("start", (num_latent, models.dit.config.out_channels, *latent_size), first_frame)

    image, context = conditioning.assemble(models, inputs, num_latent, noise, blur=False)
    t = torch.full((len(first_frame),), len(models.alpha_bar) - 1, device=first_frame.device)
    v = dit.predict(models.dit, pure_noise, image, context, t)
    return diffusion.x0_of(pure_noise, v, copy_to_device(models.alpha_bar, first_frame.device)[t])


def _latent_error(models: Models, z: Float[Tensor, "B F Z h w"], batch: Batch) -> Float[Tensor, " B"]:
    """Computes the squared error between the generated latents `z` and the VAE's encoding of the true clip.

    If the model has a geometry latent, its error is added, with the loss weights of the clip's depth and flow labels.
    """

    def error(generated: Tensor, video: Tensor, weight: Tensor | float = 1.0) -> Tensor:
        target = latents.encode(models.vae, detail.downscale_video(video, models.config.detail)).mean
        return supervised.diffusion(generated, target, batch.overlay, weight)

    channels = models.base.channels
    total = error(z[:, :, :channels], normalize_rgb(batch.rgb))
    if dit.has_geometry(models.dit):
        geometry = geometry_video(batch, models.config.latent)[0]
        total = total + error(z[:, :, channels:], geometry, cell_weights(batch, z))
    return total
