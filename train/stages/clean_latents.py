"""Gives the decoder its input in the stages without a transformer: noise-free latents, from a cache if possible."""

import torch
from jaxtyping import Float
from torch import Tensor

from ..data.sample import Batch, copy_to_device, normalize_rgb
from ..encoding import latents
from ..encoding.geometry import geometry_video
from ..models.world_model import Models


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
