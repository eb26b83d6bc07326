"""Small models of CogVideoX's classes that need no file: random weights, and a VAE that averages blocks of pixels."""

from pathlib import Path
from typing import Any

from diffusers.models.autoencoders.autoencoder_kl_cogvideox import AutoencoderKLCogVideoX
from diffusers.models.transformers.cogvideox_transformer_3d import CogVideoXTransformer3DModel

from ...bases.cogvideox import CogVideoX
from ...config import ModelConfig
from . import pooling

SHAPES: dict[str, dict[str, Any]] = {
    "tiny": {
        "num_attention_heads": 2,
        "attention_head_dim": 16,
        "num_layers": 2,
        "time_embed_dim": 32,
        "sample_height": 8,
        "sample_width": 12,
        "sample_frames": 9,
    },
    "small": {
        "num_attention_heads": 4,
        "attention_head_dim": 32,
        "num_layers": 4,
        "time_embed_dim": 128,
        "sample_height": 12,
        "sample_width": 16,
        "sample_frames": 17,
    },
    "medium": {
        "num_attention_heads": 8,
        "attention_head_dim": 64,
        "num_layers": 10,
        "time_embed_dim": 256,
        "sample_height": 12,
        "sample_width": 18,
        "sample_frames": 17,
    },
}
"""Shapes of the transformers that need no file."""

VAE_SHAPE: dict[str, Any] = {
    "block_out_channels": (8, 8, 16, 32),
    "layers_per_block": 1,
    "norm_num_groups": 1,
    "down_block_types": ("CogVideoXDownBlock3D",) * 4,
    "up_block_types": ("CogVideoXUpBlock3D",) * 4,
}
VAE_SCALING_FACTOR = 0.7
"""The VAE's latent scaling factor, as in all 5B models of CogVideoX."""


class SmallCogVideoX(CogVideoX):
    """A small base model that needs no download: a random transformer, and a VAE that is set to average pooling."""

    def networks(self, folder: str | Path, config: ModelConfig) -> tuple[Any, Any]:
        vae = pooling.init_as_average_pooling(AutoencoderKLCogVideoX(scaling_factor=VAE_SCALING_FACTOR, **VAE_SHAPE))
        return vae, new_transformer(CogVideoXTransformer3DModel, config, SHAPES[config.base])


def new_transformer(transformer_class: Any, config: ModelConfig, shape: dict[str, Any]) -> Any:
    """Builds a randomly initialized CogVideoX image-to-video transformer that fits the config's text encoder."""
    return transformer_class(
        in_channels=CogVideoX.channels + CogVideoX.image_channels,
        out_channels=CogVideoX.channels,
        text_embed_dim=config.text.width,
        max_text_seq_length=config.text.length,
        use_rotary_positional_embeddings=True,
        **shape,
    )
