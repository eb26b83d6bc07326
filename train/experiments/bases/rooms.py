"""A small model of our own for simulated rooms, in two versions.

It trains on a CPU; its weights ship in `train/weights/rooms`.

The transformer is CogVideoX's, but narrow: too narrow to predict the noise in a velocity, so it predicts the clean
latent. Its image channels show the latent of a video that repeats the first frame, so it need only learn the motion.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

import torch
from diffusers.models.transformers.cogvideox_transformer_3d import CogVideoXTransformer3DModel
from jaxtyping import Float
from torch import Tensor

from ...bases import diffusion
from ...bases.base import ImageChannels, Noisy, Text, Times, pretrained
from ...bases.cogvideox import CogVideoX
from ...config import ModelConfig, TextConfig
from ...data.sample import copy_to_device
from ...encoding import latents, text_encoders
from . import words
from .patch_vae import GROUP, PatchVAE
from .small import new_transformer

DCT = "dct"
"""The value of `model.vae` for a new VAE that starts as a cosine transform."""
WORDS = (
    "a an red orange yellow green blue purple pink white ball box rolls bounces slides to the left right closer away "
    "camera pans orbits moves forward back stands still"
)
"""All words that occur in captions of rooms."""
SHAPE = {
    "num_attention_heads": 8,
    "attention_head_dim": 32,
    "num_layers": 6,
    "time_embed_dim": 128,
    "sample_height": 8,
    "sample_width": 12,
    "sample_frames": 9,
}


class RoomsTransformer(CogVideoXTransformer3DModel):
    """CogVideoX's class under another name, which marks saved models that predict the clean latent."""


class Rooms(CogVideoX):
    """A small CogVideoX-style base model for videos of synthetic rooms, which trains on a CPU.

    It is created with random weights or loaded from a folder. A new model can take a trained VAE from `model.vae`.
    """

    name: ClassVar[str] = "rooms"
    """The value of `model.base` for random weights."""
    shape: ClassVar[dict[str, Any]] = SHAPE
    transformer = RoomsTransformer
    vae = PatchVAE
    pipeline = ""
    prediction_type = "sample"
    min_noise = 1.0

    def networks(self, folder: str | Path, config: ModelConfig) -> tuple[Any, Any]:
        """Builds a new transformer with a new or trained VAE, or loads both if `folder` is that of a saved model."""
        if folder != self.name:
            return super().networks(folder, config)
        vae = PatchVAE() if config.vae in ("", DCT) else pretrained(PatchVAE, config.vae, "vae", torch.float32)
        if config.vae == DCT:
            vae.start_as_dct()
        return vae, new_transformer(RoomsTransformer, config, self.shape)

    def loads_vae(self, config: ModelConfig) -> bool:
        return config.vae not in ("", DCT)

    def text(self, folder: str | Path, config: TextConfig) -> text_encoders.T5:
        if str(folder) != self.name:
            return super().text(folder, config)
        tokenizer = words.tokenizer(WORDS, config.skipped)
        return text_encoders.T5(tokenizer, words.build_encoder(len(tokenizer), config.width), config.length)

    def predict(self, transformer: Any, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
        """Runs the transformer, which predicts the clean latent, and converts its output into a velocity."""
        signal = copy_to_device(self.alpha_bar(transformer), noisy.device)[t]
        clean = super().predict(transformer, self._prepare(transformer, noisy, signal), image, text, t)
        return diffusion.velocity_of(noisy, clean, signal)

    def _prepare(self, transformer: Any, noisy: Noisy, signal: Float[Tensor, " B"]) -> Noisy:
        """Returns the transformer's input for noisy latents whose share of signal (alpha_bar) is `signal`."""
        return noisy

    def num_image_latent_frames(self, frames: int) -> int:
        return frames

    def image_latent(self, vae: Any, image: Float[Tensor, "B H W 3"], frames: int) -> Float[Tensor, "B F C h w"]:
        """Encodes a video that repeats the image."""
        video = image[:, None].expand(-1, GROUP * (frames - 1) + 1, -1, -1, -1)
        return latents.encode(vae, video).mean


class Rooms2(Rooms):
    """The second version of the small base model for synthetic rooms, which learns in fewer steps.

    It adds sinusoidal position embeddings, because with rotary ones alone, all later latent frames of a repeated image
    look the same. It also scales the noisy latents to their best linear estimate of the clean ones, so that the
    transformer never sees pure noise.
    """

    name = "rooms2"
    shape: ClassVar[dict[str, Any]] = SHAPE | {
        "use_learned_positional_embeddings": True,
        "spatial_interpolation_scale": 1.0,
    }

    @classmethod
    def fits(cls, config: Mapping[str, Any]) -> bool:
        return config["use_learned_positional_embeddings"]

    def _prepare(self, transformer: Any, noisy: Noisy, signal: Float[Tensor, " B"]) -> Noisy:
        transformer.patch_embed.use_positional_embeddings = True  # at other sizes diffusers computes the sines again
        return diffusion.x0_of(noisy, torch.zeros_like(noisy), signal)
