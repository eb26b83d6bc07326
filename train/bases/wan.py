"""Adapts Wan 2.1 image-to-video to the trainer.

It uses flow matching, whitened latents, a mask that marks the first frame, and CLIP features of that frame.

Wan has x = (1 - s) x_0 + s eps and v = eps - x_0. Divided by c = sqrt((1 - s)^2 + s^2), x is the noisy latent of
`train.bases.diffusion` with alpha_bar = ((1 - s) / c)^2, and its velocity is (1 - 2 s) x / c + c v. So the rest of the
trainer is the same for both kinds of diffusion. The loss is that of flow matching times c^2, a factor from 1/2 to 1.
"""

import html
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, ClassVar

import diffusers
import torch
from diffusers.models.autoencoders.vae import DiagonalGaussianDistribution
from diffusers.models.modeling_outputs import AutoencoderKLOutput
from diffusers.models.transformers.transformer_wan import WanTimeTextImageEmbedding, WanTransformer3DModel
from diffusers.schedulers.scheduling_unipc_multistep import UniPCMultistepScheduler
from jaxtyping import Float, Float64, Int64
from torch import Tensor
from torch.nn import functional as F

from ...shared.errors import InputError
from ..config import TextConfig
from ..data.noise import Noise
from ..data.sample import copy_to_device
from ..encoding import latents, text_encoders
from .base import (
    Base,
    Guide,
    ImageChannels,
    Noisy,
    Sample,
    Text,
    Times,
    check_schedule,
    network_config,
    pretrained,
    schedule_of,
)
from .diffusion import NUM_TIMESTEPS

TEXT_TOKENS = 512
"""The number of text tokens at the end of the context. The transformer takes those before them as image tokens."""
IMAGE_TOKENS = 257
"""The number of tokens that the published CLIP makes of the first frame."""
MASK_CHANNELS = 4
"""Input channels that say which frames are given."""


class AutoencoderKLWan(diffusers.AutoencoderKLWan):
    """Wan's VAE, with latents normalized by their per-channel mean and standard deviation as the transformer expects.

    It has the same name as the class of diffusers, so a saved model loads as that class.
    """

    is_sharded_whole = True
    """Its blocks pass on their state in lists. FSDP2 would give each sharded block a copy, and lose its changes."""
    computes_in_float32 = True
    """It ignores mixed precision, as in Wan's own code."""

    def encode(self, x: Tensor, return_dict: bool = True) -> Any:
        with _without_autocast(x.device):
            encoded: Any = super().encode(x)
        raw = encoded.latent_dist
        mean, std = self._latent_mean_and_std(x)
        whitened = torch.cat(((raw.mean - mean) / std, raw.logvar - 2 * std.log()), dim=1)
        return AutoencoderKLOutput(latent_dist=DiagonalGaussianDistribution(whitened))

    def decode(self, z: Tensor, return_dict: bool = True) -> Any:
        mean, std = self._latent_mean_and_std(z)
        with _without_autocast(z.device):
            return super().decode(z * std + mean, return_dict=return_dict)

    def _latent_mean_and_std(self, like: Tensor) -> tuple[Tensor, Tensor]:
        config: Any = self.config
        units = torch.tensor([config.latents_mean, config.latents_std])
        mean, std = copy_to_device(units, like.device).to(like.dtype)[:, None, :, None, None, None]
        return mean, std


class Float32TimeEmbedding(WanTimeTextImageEmbedding):
    """Embeds the timestep in float32, as Wan's authors do. The text and the image still follow mixed precision.

    The class of diffusers rounds the time embedding to the precision of the text, even if its weights are float32.
    """

    @classmethod
    def convert(cls, embedder: Any) -> None:
        """Turns the embedder of diffusers into this class, in place. Its weights keep their names."""
        embedder.__class__ = cls
        for layer in (embedder.time_embedder, embedder.time_proj):
            layer.computes_in_float32 = True
            for weight in layer.parameters():  # with `model.dtype=bfloat16`, they were loaded in that dtype
                weight.data = weight.data.float()

    def forward(
        self,
        timestep: Tensor,
        encoder_hidden_states: Tensor,
        encoder_hidden_states_image: Tensor | None = None,
        timestep_seq_len: int | None = None,
    ) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
        """Returns the time embedding, the modulation of the blocks, and the embeddings of the text and the image."""
        with _without_autocast(timestep.device):
            sinusoids = self.timesteps_proj(timestep)
            if timestep_seq_len is not None:  # each token has its own timestep
                sinusoids = sinusoids.unflatten(0, (-1, timestep_seq_len))
            time = self.time_embedder(sinusoids)
            modulation = self.time_proj(self.act_fn(time))

        text = self.text_embedder(encoder_hidden_states)
        image = None if self.image_embedder is None else self.image_embedder(encoder_hidden_states_image)
        return time, modulation, text, image


def _without_autocast(device: torch.device) -> AbstractContextManager[Any]:
    return nullcontext() if device.type == "meta" else torch.autocast(device.type, enabled=False)


class UMT5(text_encoders.T5):
    """Wan's text encoder. Unlike the T5 of CogVideoX, it masks the padding, and returns zeros for it."""

    @staticmethod
    def repair(text: str) -> str:
        """Replaces curly quotes, full-width punctuation and wrongly decoded characters, as Wan's authors do."""
        import ftfy

        return ftfy.fix_text(text)

    def __call__(self, captions: Sequence[str]) -> Float[Tensor, "B L D"]:
        cleaned = [" ".join(html.unescape(html.unescape(self.repair(caption))).split()) for caption in captions]
        tokens = self.tokenize(cleaned)
        ids, mask = (copy_to_device(tokens[name], self.encoder.device) for name in ("input_ids", "attention_mask"))
        with torch.no_grad():
            return self.encoder(ids, mask)[0] * mask[..., None]


class Wan(Base):
    """Adapts the pretrained image-to-video model Wan2.1-I2V-14B, for 480p or 720p, to the trainer."""

    transformer = WanTransformer3DModel
    vae = AutoencoderKLWan
    pipeline = "WanImageToVideoPipeline"
    wide_pipeline = "WorldReelWanPipeline"
    video_pipeline = "WorldReelWanVideoPipeline"
    image_channels = MASK_CHANNELS + 16
    input_layer = "patch_embedding"
    rows_by_channel = False
    extra_parts = ("image_encoder", "image_processor")
    shift: ClassVar[float] = 3.0
    """The flow-matching timestep shift for a model without a scheduler. It is the published value for 480p."""
    guidance = 5.0

    def check(self, transformer: Any, vae: Any = None) -> None:
        """Raises InputError unless the networks and the noise schedule are those of a supported Wan model."""
        takes_last_frame = transformer.config.pos_embed_seq_len is not None
        is_text_to_video = transformer.config.in_channels < self.channels + self.image_channels
        if (vae and vae.config.z_dim != self.channels) or is_text_to_video or takes_last_frame:
            raise InputError(
                "this is not the 14B image-to-video model of Wan 2.1: use Wan-AI/Wan2.1-I2V-14B-480P-Diffusers"
            )
        self._check_channels(transformer)

        allowed = {
            "prediction_type": ("flow_prediction",),
            "use_flow_sigmas": (True,),
            "use_dynamic_shifting": (False,),
        }
        classes = (UniPCMultistepScheduler.__name__, "FlowMatchEulerDiscreteScheduler")
        check_schedule(transformer, allowed | {"_class_name": classes, "num_train_timesteps": (NUM_TIMESTEPS,)})

    def set_published_precision(self, transformer: Any) -> None:
        """Keeps the time embedding in float32."""
        Float32TimeEmbedding.convert(transformer.condition_embedder)

    def negative_prompt(self) -> str:
        from .pipeline import wan_negative_prompt  # imported late: it loads the pipelines of diffusers

        return wan_negative_prompt()

    def sampling_method(self, transformer: Any) -> str:
        return "scheduler"

    def sample(
        self, transformer: Any, start: Sample, image: ImageChannels, text: Text, steps: int, guide: Guide
    ) -> Sample:
        """Denoises one video from the noise `start` with Wan's flow-matching scheduler.

        `image` and `text` have a row for each prompt, and `guide` combines the predictions for these prompts.
        """
        scheduler = self.scheduler(transformer)
        x = start
        scheduler.set_timesteps(steps)
        for t in scheduler.timesteps:
            times = copy_to_device(t.float().expand(len(text)).contiguous(), x.device)
            flow = self._predict_flow(transformer, x.expand(len(text), -1, -1, -1, -1), image, text, times)
            with torch.autocast(x.device.type, enabled=False):
                x = scheduler.step(guide(flow), t, x).prev_sample
        return self.with_image(x, image[:1])

    def alpha_bar(self, transformer: Any) -> Float64[Tensor, " steps"]:
        sigma = self._sigma(transformer, torch.arange(NUM_TIMESTEPS))
        return ((1 - sigma) / _norm(sigma)) ** 2

    def scheduler(self, transformer: Any) -> Any:
        """Builds the noise scheduler that the transformer was published with, or by default a flow-matching UniPC."""
        if schedule := schedule_of(transformer):
            return getattr(diffusers, schedule["_class_name"]).from_config(schedule)
        return UniPCMultistepScheduler(
            prediction_type="flow_prediction",
            use_flow_sigmas=True,
            num_train_timesteps=NUM_TIMESTEPS,
            flow_shift=self.shift,
        )

    def text(self, folder: str | Path, config: TextConfig) -> text_encoders.T5:
        from transformers import AutoTokenizer, UMT5EncoderModel  # heavy, and not needed where captions are cached

        encoder = pretrained(UMT5EncoderModel, folder, "text_encoder", getattr(torch, config.dtype))
        return UMT5(pretrained(AutoTokenizer, folder, "tokenizer"), encoder, TEXT_TOKENS)

    def text_width(self, transformer: Any) -> int:
        return transformer.config.text_dim

    def predict(self, transformer: Any, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
        """Runs the transformer, and converts its flow-matching output into the v-prediction that the trainer uses."""
        sigma = self._sigma(transformer, t)
        norm, share = (value.to(noisy.dtype)[:, None, None, None, None] for value in (_norm(sigma), 1 - 2 * sigma))
        flow = self._predict_flow(transformer, norm * noisy, image, text, NUM_TIMESTEPS * sigma.float())
        return share * noisy + norm * flow

    def _predict_flow(
        self, transformer: Any, x: Noisy, image: ImageChannels, text: Text, times: Float[Tensor, " B *tokens"]
    ) -> Noisy:
        """Runs the Wan transformer on noisy latents, and returns its flow-matching prediction eps - x_0.

        `x` follows Wan's own noise schedule. `times` are between 0 and 1000, for each sample or for each token.
        """
        width = transformer.config.image_dim
        flow = transformer(
            hidden_states=self.transformer_input(x, image).transpose(1, 2).to(transformer.dtype),
            timestep=times,
            encoder_hidden_states=text[:, -TEXT_TOKENS:].to(transformer.dtype),
            encoder_hidden_states_image=text[:, :-TEXT_TOKENS, :width].to(transformer.dtype) if width else None,
            return_dict=False,
        )[0]
        return flow.float().transpose(1, 2)

    def num_image_latent_frames(self, frames: int) -> int:
        return frames

    def image_latent(self, vae: Any, image: Float[Tensor, "B H W 3"], frames: int) -> Float[Tensor, "B F C h w"]:
        """Encodes the conditioning image as a video whose other frames are gray."""
        gray = image.new_zeros(len(image), 4 * (frames - 1), *image.shape[1:])
        return latents.encode(vae, torch.cat((image[:, None], gray), dim=1)).mean

    def _to_image_channels(self, latent: Float[Tensor, "B G D h w"], frames: int, noise: Noise | None) -> ImageChannels:
        """Prepends mask channels that mark the first frame to the `image_latent`. Wan adds no noise to it."""
        mask = torch.zeros_like(latent[:, :, :MASK_CHANNELS])
        mask[:, 0] = 1
        return torch.cat((mask, latent), dim=2)

    def num_context_tokens(self, transformer: Any) -> int:
        return TEXT_TOKENS + (IMAGE_TOKENS if transformer.config.image_dim else 0)

    def layer_weights(self, transformer: Any) -> float:
        """Counts a block's weights per video token in width²: 4 in self-attention, 2 in cross-attention, the MLP's."""
        config = transformer.config
        return 4 + 2 + 2 * config.ffn_dim / (config.num_attention_heads * config.attention_head_dim)

    def load_extra_parts(self, folder: str | Path) -> dict[str, Any]:
        """Loads the CLIP image encoder and its processor, if the transformer takes image embeddings."""
        if not network_config(self.transformer, folder, "transformer").get("image_dim"):
            return {}
        from transformers import CLIPImageProcessor, CLIPVisionModel

        encoder = pretrained(CLIPVisionModel, folder, "image_encoder", torch.float32).eval().requires_grad_(False)
        return {"image_encoder": encoder, "image_processor": pretrained(CLIPImageProcessor, folder, "image_processor")}

    def context(
        self, text: Text, extra_parts: Mapping[str, Any], image: Float[Tensor, "B H W 3"]
    ) -> Float[Tensor, "B N D"]:
        """Builds the cross-attention context: the image's CLIP tokens, if the model has CLIP, and then the text.

        The CLIP tokens are zero-padded to the width of the text. Depending on the model's image processor, CLIP sees
        the central square or the whole image resized to a square.
        """
        if not extra_parts:
            return text
        encoder = extra_parts["image_encoder"]
        processor = extra_parts["image_processor"]

        if processor.do_center_crop and processor.size.get("shortest_edge"):
            height, width = image.shape[1:3]
            side = min(height, width)
            top, left = (height - side) // 2, (width - side) // 2
            image = image[:, top : top + side, left : left + side]
        size = encoder.config.image_size
        pixels = F.interpolate((image.movedim(-1, 1) + 1) / 2, (size, size), mode="bicubic", antialias=True).clamp(0, 1)
        statistics = torch.tensor([processor.image_mean, processor.image_std])
        mean, std = copy_to_device(statistics, image.device)[:, :, None, None]

        with torch.no_grad():
            states = encoder(((pixels - mean) / std).to(encoder.dtype), output_hidden_states=True).hidden_states[-2]
        return torch.cat((F.pad(states, (0, text.shape[-1] - states.shape[-1])).to(text.dtype), text), dim=1)

    def _sigma(self, transformer: Any, t: Int64[Tensor, " N"]) -> Float64[Tensor, " N"]:
        """Returns the noise level s in x = (1 - s) x_0 + s eps for each timestep. It is 1 at the last timestep."""
        unshifted = (t.double() + 1) / NUM_TIMESTEPS
        schedule = schedule_of(transformer)
        shift = schedule.get("flow_shift", schedule.get("shift", self.shift))
        return shift * unshifted / (1 + (shift - 1) * unshifted)


def _norm(sigma: Float64[Tensor, " N"]) -> Float64[Tensor, " N"]:
    """The standard deviation of (1 - sigma) x_0 + sigma eps, for latents and noise of unit variance."""
    return ((1 - sigma) ** 2 + sigma**2).sqrt()
