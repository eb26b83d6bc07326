"""Adapts Wan 2.2 TI2V-5B to the trainer. Its latents have 48 channels, and cells of 16 x 16 pixels.

The other bases get the first frame in separate channels. Here its clean latent takes the place of the first latent
frame, whose tokens get the timestep 0. The geometry of that frame is still noisy, so the transformer learns to infer
its timestep from the others.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from jaxtyping import Float
from torch import Tensor

from ..data.noise import Noise
from ..data.sample import copy_to_device
from ..encoding import latents
from . import diffusion
from .base import ImageChannels, Noisy, Text, Times, is_float32
from .wan import Wan


class Wan22(Wan):
    """Adapts the video diffusion model Wan2.2-TI2V-5B to the trainer.

    The model is conditioned on an image by replacing the first noisy latent frame with the image's clean latent. So the
    `image` channels hold a mask of that frame, followed by the clean latent.
    """

    wide_pipeline = "WorldReelWan22Pipeline"
    pipeline_options: ClassVar[Mapping[str, Any]] = {"expand_timesteps": True}
    other_pipelines = ("WanPipeline",)
    channels = 48
    cell = 16
    image_channels = 0
    extra_parts = ()
    shift = 5.0

    @classmethod
    def fits(cls, config: Mapping[str, Any]) -> bool:
        return config["out_channels"] in (cls.channels, 2 * cls.channels)

    def predict(self, transformer: Any, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
        """Predicts the velocity of the noisy latents. That of the given first frame's RGB latent is exact."""
        v = super().predict(transformer, noisy, image, text, t)
        signal = copy_to_device(self.alpha_bar(transformer), noisy.device)[t]
        exact_v = diffusion.velocity_of(noisy, self.with_image(noisy, image), signal)
        return torch.where(self._first_frame_mask(v, image), exact_v, v)

    def _predict_flow(
        self, transformer: Any, x: Noisy, image: ImageChannels, text: Text, times: Float[Tensor, " B *tokens"]
    ) -> Noisy:
        """Runs the transformer with the image's clean latent as the first frame, whose tokens get the timestep 0."""
        unknown = 1 - image[:, :, 0, ::2, ::2].flatten(1)
        conditions = image[:, :, 1 + self.channels :]
        return super()._predict_flow(transformer, self.with_image(x, image), conditions, text, times[:, None] * unknown)

    def num_condition_channels(self, transformer: Any) -> int:
        """Counts the conditioning channels, including the mask and first-frame latent that are not input channels."""
        return 1 + self.channels + super().num_condition_channels(transformer)

    def num_float32_flops(self, transformer: Any, num_tokens: int) -> float:
        """Counts the FLOPs of a time embedding in float32. They matter here, because each token has its own."""
        layers = filter(is_float32, transformer.condition_embedder.children())
        return 2.0 * num_tokens * sum(weight.numel() for layer in layers for weight in layer.parameters())

    def with_image(self, x0: Noisy, image: ImageChannels) -> Noisy:
        latent = torch.cat((image[:, :, 1 : 1 + self.channels], x0[:, :, self.channels :]), dim=2)
        return torch.where(self._first_frame_mask(x0, image), latent, x0)

    def num_image_latent_frames(self, frames: int) -> int:
        return 1

    def image_latent(self, vae: Any, image: Float[Tensor, "B H W 3"], frames: int) -> Float[Tensor, "B F C h w"]:
        """Encodes the conditioning image alone, into one latent frame."""
        return latents.encode(vae, image[:, None]).mean

    def _to_image_channels(self, latent: Float[Tensor, "B G D h w"], frames: int, noise: Noise | None) -> ImageChannels:
        first = torch.cat((torch.ones_like(latent[:, :, :1]), latent), dim=2)
        return torch.cat((first, first.new_zeros(len(first), frames - 1, *first.shape[2:])), dim=1)

    def _first_frame_mask(self, like: Noisy, image: ImageChannels) -> Tensor:
        """Returns a mask of the latents that the conditioning image provides: the first frame's RGB channels."""
        rgb_mask = (image[:, :, :1] > 0).expand(-1, -1, self.channels, -1, -1)
        return torch.cat((rgb_mask, torch.zeros_like(like[:, :, self.channels :], dtype=torch.bool)), 2)
