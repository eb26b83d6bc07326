"""A small model of our own for simulated rooms. It trains on a CPU; its weights ship in `train/weights/rooms`.

The transformer is CogVideoX's, but narrow: too narrow to predict the noise in a velocity, so it predicts the clean latent. Its
image channels show the latent of a video that repeats the first frame, so that it has to learn only the motion.
"""

from pathlib import Path
from typing import Any

import torch
from diffusers.models.transformers.cogvideox_transformer_3d import CogVideoXTransformer3DModel
from jaxtyping import Float
from torch import Tensor

from train.bases import words
from train.bases.base import ImageChannels, Noisy, Text, Times, pretrained
from train.bases.cogvideox import CogVideoX, new_transformer
from train.bases.patch_vae import GROUP, PatchVAE
from train.config import ModelConfig, TextConfig
from train.data.noise import Noise
from train.data.sample import sent
from train.models import diffusion, latents

ROOMS = "rooms"
DCT = "dct"
"""The value of `model.vae` for a new VAE that starts as a cosine transform."""
WORDS = (
    "a an red orange yellow green blue purple pink white ball box rolls bounces slides to the left right closer away camera pans "
    "orbits moves forward back stands still"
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
    """The model with random weights, or a trained one from a folder. `model.vae` can name a trained VAE for random weights."""

    transformer = RoomsTransformer
    vae = PatchVAE
    pipeline = ""
    needs_files = False
    min_noise = 1.0

    def networks(self, folder: str | Path, config: ModelConfig) -> tuple[Any, Any]:
        if folder != ROOMS:
            return super().networks(folder, config)
        vae = PatchVAE() if config.vae in ("", DCT) else pretrained(PatchVAE, config.vae, "vae", torch.float32)
        if config.vae == DCT:
            vae.start_as_dct()
        return vae, new_transformer(RoomsTransformer, config, SHAPE)

    def text(self, folder: str | Path, config: TextConfig) -> latents.T5:
        if str(folder) != ROOMS:
            return super().text(folder, config)
        tokenizer = words.tokenizer(WORDS, config.skipped)
        return latents.T5(tokenizer, words.encoder(len(tokenizer), config.width), config.length)

    def scheduler(self, transformer: Any) -> Any:
        scheduler = super().scheduler(transformer)
        scheduler.register_to_config(prediction_type="sample")
        return scheduler

    def predict(self, transformer: Any, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
        x0 = super().predict(transformer, noisy, image, text, t)
        return diffusion.velocity_of(noisy, x0, sent(self.alpha_bar(transformer), noisy.device)[t])

    def image_latent(self, vae: Any, image: Float[Tensor, "B H W 3"], frames: int) -> Float[Tensor, "B F C h w"]:
        video = image[:, None].expand(-1, GROUP * (frames - 1) + 1, -1, -1, -1)
        return latents.encode(vae, video).mean

    def image_condition(
        self,
        vae: Any,
        image: Float[Tensor, "B H W 3"],
        frames: int,
        noise: Noise,
        *,
        blur: bool,
        latent: Float[Tensor, "B G D h w"] | None = None,
    ) -> ImageChannels:
        """The latent of a video that repeats the image; `blur` adds noise to the latent, not to the image."""
        latent = self.image_latent(vae, image, frames) if latent is None else latent
        return latents.add_image_noise(latent, noise) if blur else latent
