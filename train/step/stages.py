"""Defines which losses each stage of training minimizes, and which weights it updates.

A training loop calls only `loss(stage, models, batch, noise)`. It returns every loss as one number, and `total` to
differentiate. Means over the batch are Σ weight · loss / Σ weight, so a sample of weight 0 contributes exactly nothing.
Each loss is averaged over the samples that have its labels.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import torch
from jaxtyping import Float
from torch import Tensor, nn

from ...shared.errors import InputError
from ..bases import diffusion
from ..config import Autoencoder, Decoder, Generator, Joint, Phase, Rendering, SelfSupervised, Stage
from ..data.noise import Noise
from ..data.sample import Batch, copy_to_device, normalize_rgb
from ..encoding import latents
from ..encoding.geometry import geometry_video
from ..extensions import Slot
from ..loss import GEOMETRY
from ..losses import autoencoder, subsample, supervised, terms
from ..models import conditioning, dit, lora
from ..models.world_model import Models

Losses = dict[str, Tensor]
RENDERER_LOSSES = Slot[Callable[[Rendering, Models, Batch, Noise], Losses]]("the losses of the stage `renderer`")


def trainable(stage: Stage, models: Models) -> dict[str, nn.Module]:
    """Returns the modules that a training stage updates, by their attribute path in `Models`, such as "dpt.heads"."""
    if isinstance(stage, Decoder) and stage.trains != "all":
        if not models.dpt.config.motion_branch:
            raise InputError(
                f"A phase has trains={stage.trains}, but the decoder has no motion branch. "
                "Set trains=all, or add a branch by setting model.decoder.motion_branch to its width."
            )
        return {f"dpt.{stage.trains}": models.dpt.get_submodule(stage.trains)}
    if isinstance(stage, Decoder | SelfSupervised):
        return {"dpt": models.dpt}
    if isinstance(stage, Autoencoder):
        return {"vae": models.vae}

    if isinstance(stage, Rendering):
        if models.renderer is None:
            raise InputError(
                "The stage `renderer` has nothing to train, because the model has no renderer: set model.renderer=true"
            )
        renderer: dict[str, nn.Module] = {"renderer": models.renderer}
        return renderer | ({"dit": lora.trainable(models.dit)} if stage.latent_weight else {})

    transformer: dict[str, nn.Module] = {"dit": lora.trainable(models.dit)}
    if isinstance(stage, Generator):
        return transformer
    return transformer | ({"dpt.heads": models.dpt.heads} if stage.freeze_backbone else {"dpt": models.dpt})


def networks(phases: Iterable[Phase], models: Models) -> set[str]:
    """Returns the names of the networks that any phase trains wholly or in part, such as "dit" and "dpt"."""
    return {name.partition(".")[0] for phase in phases for name in trainable(phase.stage, models)}


def loss(stage: Stage, models: Models, batch: Batch, noise: Noise, total_weight: Tensor | None = None) -> Losses:
    """Runs the forward pass of a training stage, and returns each loss as a weighted mean over the batch.

    The entry `total` is the one to backpropagate. `total_weight` replaces the sum of the batch's sample weights as the
    divisor. Training passes the rank's number of samples in the whole step, so that its micro-batches add up to a mean.
    """
    match stage:
        case Autoencoder():
            total = autoencoder.reconstruction(stage, models, batch, noise)
            losses = {"reconstruction": total}
        case Generator():
            losses = _rescale_to_labeled(denoise(stage, models, batch, noise).losses, stage, models, batch)
            total = _sum(losses)
        case Decoder():
            only_branch = stage.trains == "motion_branch"
            predicted = models.dpt(encode_clean_latent(models, batch), only_branch=only_branch)
            losses = terms.decoding(stage.decoding, predicted, subsample.halve(batch, noise) if only_branch else batch)
            losses = _rescale_to_labeled(losses, stage, models, batch)
            total = terms.weighted_sum(stage.decoding, losses)
        case Joint():
            losses, total = _joint_losses(stage, models, batch, noise)
        case SelfSupervised():
            losses = terms.self_supervising(stage.supervision, models.dpt(encode_clean_latent(models, batch)), batch)
            losses = _rescale_to_labeled(losses, stage, models, batch)
            total = terms.weighted_sum(stage.supervision, losses)
        case Rendering():
            losses = _rescale_to_labeled(RENDERER_LOSSES.get()(stage, models, batch, noise), stage, models, batch)
            total = _sum(losses)
    return _average_over_batch(losses, total, batch, total_weight)


def divisors(names: Iterable[str], stage: Stage, models: Models, batch: Batch) -> Losses:
    """Returns the batch's weight in each loss's mean over several steps. Samples without its labels add nothing."""
    return {
        name: (batch.weight * _labeled_sample_weights(stage.labels_of(name, models.config), batch)).sum()
        for name in names
    }


def _rescale_to_labeled(losses: Losses, stage: Stage, models: Models, batch: Batch) -> Losses:
    """Scales each loss so that its mean over all samples of the step is the mean over those that have its labels."""
    return {
        name: loss * _labeled_sample_weights(stage.labels_of(name, models.config), batch)
        for name, loss in losses.items()
    }


def _labeled_sample_weights(labels: tuple[str, ...], batch: Batch) -> Float[Tensor, " B"]:
    """Returns per-sample factors that turn a mean over all samples into a mean over those that have these labels.

    A sample that lacks a label gets 0. If 2 of a step's 8 samples have the labels, for example, each of them gets 4.
    Samples are counted over all ranks and micro-batches if the batch belongs to a step.
    """
    has_labels = batch.has(labels).float()
    if not batch.unusable_in_step:
        return has_labels * batch.weight.sum() / (has_labels * batch.weight).sum().clamp_min(1e-6)
    num_labeled = sum(unusable_labels.isdisjoint(labels) for unusable_labels in batch.unusable_in_step)
    return has_labels * (len(batch.unusable_in_step) / max(num_labeled, 1))


def _joint_losses(stage: Joint, models: Models, batch: Batch, noise: Noise) -> tuple[Losses, Float[Tensor, " B"]]:
    """Computes the losses for training the diffusion transformer and the geometry decoder together.

    The decoder reads the predicted clean latent. Returns the per-sample losses by name, and their total. That total is
    L_diff + ᾱ_t (λ_dpt L_dpt + λ_reg L_reg), where the factor ᾱ_t applies only with `weigh_by_signal`.
    """
    denoised = denoise(stage, models, batch, noise)
    predicted = models.dpt(models.decoder_input(denoised.x0))
    denoising = _rescale_to_labeled(denoised.losses, stage, models, batch)
    decoding = _rescale_to_labeled(terms.decoding(stage.decoding, predicted, batch), stage, models, batch)
    regularizing = _rescale_to_labeled(
        terms.regularizing(stage.regularizing, predicted, batch, noise), stage, models, batch
    )

    geometry = torch.zeros_like(denoised.signal)
    if decoding:
        geometry = geometry + stage.dpt_weight * terms.weighted_sum(stage.decoding, decoding)
    if regularizing:
        geometry = geometry + stage.reg_weight * terms.weighted_sum(stage.regularizing, regularizing)
    if stage.weigh_by_signal:
        geometry = denoised.signal * geometry
    return denoising | decoding | regularizing, _sum(denoising) + geometry


@dataclass(frozen=True, kw_only=True, eq=False)
class Denoised:
    """The diffusion losses and the predicted clean latents of a training batch."""

    losses: Losses
    x0: Float[Tensor, "B F Z h w"]
    """The predicted clean latents."""
    signal: Float[Tensor, " B"]
    """The share of signal in the noisy latents."""


def denoise(stage: Generator | Joint, models: Models, batch: Batch, noise: Noise) -> Denoised:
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

    has_geometry = batch.has(GEOMETRY)
    channels = models.base.channels
    if dit.has_geometry(models.dit):
        # A clip without geometry labels gets pure noise, because the latent of missing labels never occurs in sampling.
        is_labeled = has_geometry[:, None, None, None, None]
        geometry = torch.where(is_labeled, xt[:, :, channels:], eps[:, :, channels:])
        xt = torch.cat((xt[:, :, :channels], geometry), dim=2)

    v = dit.predict(models.dit, xt, image, context, t)
    losses = {"diffusion_rgb": supervised.diffusion(v[:, :, :channels], target[:, :, :channels], batch.overlay)}
    if dit.has_geometry(models.dit):
        weight = encoded.geometry_weight
        if stage.foreground:
            weight = weight * (1 + stage.foreground * supervised.dynamic_cells(batch, v))
        losses["diffusion_geometry"] = supervised.diffusion(
            v[:, :, channels:], target[:, :, channels:], batch.overlay, weight
        )
    if models.base.min_noise:
        damping = ((1 - signal) / models.base.min_noise).clamp(max=1).to(x0.dtype)
        losses = {name: loss * damping for name, loss in losses.items()}
    return Denoised(losses=losses, x0=diffusion.x0_of(xt, v, signal), signal=signal.to(x0.dtype))


def _sample_latents(models: Models, encoded: latents.Latents, noise: Noise) -> Float[Tensor, "B F Z h w"]:
    """Samples clean latents from the VAE's posteriors: RGB, followed by geometry if the transformer denoises it."""
    rgb = encoded.rgb.sample(noise, "rgb_posterior")
    if not dit.has_geometry(models.dit):
        return rgb
    return torch.cat((rgb, encoded.geometry.sample(noise, "geometry_posterior")), dim=2)


def encode_clean_latent(models: Models, batch: Batch) -> Float[Tensor, "B F C h w"]:
    """Returns the geometry decoder's input for a batch: the noise-free latents (the mean of the VAE's posterior)."""
    # The decoder reads either the RGB or the geometry video. Encode both only if the cache will keep them.
    if batch.encoded is None and (models.cache is None or models.cache.is_full):
        return _encode_decoder_input(models, batch)
    encoded = models.latents(batch)
    return encoded.rgb.mean if models.dpt.config.reads == "rgb" else encoded.geometry.mean


def _encode_decoder_input(models: Models, batch: Batch) -> Float[Tensor, "B F C h w"]:
    """Encodes a batch's videos into the VAE latents that the geometry decoder reads, reusing any cached in memory.

    Samples are encoded one at a time, so that the latents are bit-identical to those cached on disk.
    """
    kept_latents = models.clean_latents
    windows = batch.windows
    if kept_latents is None or not windows:
        return torch.cat([latents.encode(models.vae, video).mean for video in _decoder_video(models, batch).split(1)])

    if not kept_latents.keys() >= set(windows):
        for window, video in zip(windows, _decoder_video(models, batch).split(1)):
            if window not in kept_latents:
                kept_latents[window] = latents.encode(models.vae, video).mean.cpu()
    return copy_to_device(torch.cat([kept_latents[window] for window in windows]), batch.weight.device)


def _decoder_video(models: Models, batch: Batch) -> Float[Tensor, "B T H W 3"]:
    """Returns the video whose latent is the decoder's input: either RGB, or the video of depth and optical flow."""
    if models.dpt.config.reads == "rgb":
        return normalize_rgb(batch.rgb)
    return geometry_video(batch, models.config.latent)[0]


def _sum(losses: Losses) -> Float[Tensor, " B"]:
    return torch.stack(list(losses.values())).sum(0)


def _average_over_batch(
    losses: Losses, total: Float[Tensor, " B"], batch: Batch, total_weight: Tensor | None
) -> Losses:
    """Reduces the per-sample losses and their `total` to weighted means over the batch.

    A non-finite total becomes NaN in a way that also makes its gradients NaN, so that the divergence check stops the
    run before the update. Checking the value here would synchronize the GPU in the middle of a step.
    """
    losses = losses | {"total": total}
    per_sample = torch.stack([loss.float() for loss in losses.values()])
    divisor = batch.weight.sum() if total_weight is None else total_weight
    means = (per_sample * batch.weight).sum(1) / torch.where(divisor > 0, divisor, torch.ones_like(divisor))
    losses = dict(zip(losses, means))
    return losses | {"total": losses["total"] * (1 + 0 * losses["total"].detach())}
