"""Counts what the frozen encoders cost for one sample: their operations, and the size of the cached result."""

import math
import tarfile
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from ...shared.clip import num_keys
from ..bases.base import Base
from ..config import Size
from ..encoding import latents, text_encoders
from ..models.world_model import Models

_ENTRY_HEADER_BYTES = 3300
"""The approximate size of the headers and checksums in a file of the latent cache."""


@dataclass(frozen=True, kw_only=True)
class EncoderFlops:
    """The FLOPs that the frozen VAE, text encoder and image encoder need for one training sample."""

    video: float
    """Encoding one video with the VAE."""
    window: float
    """Encoding all that the latent cache holds: the RGB and geometry videos, and for most bases the first frame."""
    conditioning: float
    """What every step of the transformer encodes anew: the prompt, and for some bases the first frame."""


def count_flops(models: Models, size: Size) -> EncoderFlops:
    """Counts the FLOPs of the frozen VAE, text encoder and image encoder for one sample. It needs no weights."""
    video = _count_vae(models.vae, size.frames, size)
    num_latent_frames = num_keys(size.frames)
    num_image_frames = models.base.num_image_latent_frames(num_latent_frames)
    image = video if num_image_frames == num_latent_frames else _count_vae(models.vae, 1, size)

    conditioning = sum(map(_count_image_encoder, models.extra_networks))
    if isinstance(models.text, text_encoders.T5):
        conditioning += _count_linear_layers(models.text.encoder, models.text.length)

    if num_image_frames:
        return EncoderFlops(video=video, window=2 * video + image, conditioning=float(conditioning))
    return EncoderFlops(video=video, window=2 * video, conditioning=conditioning + image)


def cache_entry_bytes(base: Base, size: Size, dtype: torch.dtype) -> int:
    """Estimates the file size of one training sample in the latent cache, if the VAE computes in `dtype`."""
    num_latent_frames = num_keys(size.frames)
    cells_per_frame = (size.height // base.cell) * (size.width // base.cell)
    # Both videos have a mean and a standard deviation.
    num_stored_frames = 4 * num_latent_frames + base.num_image_latent_frames(num_latent_frames)
    latent_bytes = num_stored_frames * base.channels * cells_per_frame * dtype.itemsize
    weight_bytes = num_latent_frames * cells_per_frame * torch.float32.itemsize
    first_frame_bytes = size.height * size.width * 3

    content_bytes = _ENTRY_HEADER_BYTES + latent_bytes + weight_bytes + first_frame_bytes
    return math.ceil(content_bytes / tarfile.RECORDSIZE) * tarfile.RECORDSIZE


def _count_vae(vae: latents.VideoVAE, num_frames: int, size: Size) -> float:
    # The counter does not know the fused attention of CPUs.
    with torch.device("meta"), sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        empty_vae = type(vae).from_config(vae.config).eval().requires_grad_(False)
        latents.encode(empty_vae, torch.empty(1, num_frames, size.height, size.width, 3))
    return float(counter.get_total_flops())


def _count_image_encoder(encoder: Any) -> float:
    num_patches = (encoder.config.image_size // encoder.config.patch_size) ** 2
    return _count_linear_layers(encoder, num_patches)


def _count_linear_layers(encoder: nn.Module, num_tokens: int) -> float:
    """Counts two operations for each weight and token. With a few hundred tokens, attention adds little to that."""
    return 2.0 * num_tokens * sum(layer.weight.numel() for layer in encoder.modules() if isinstance(layer, nn.Linear))
