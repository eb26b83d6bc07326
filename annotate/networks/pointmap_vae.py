"""GeometryCrafter's point-map VAE, and the encoder of Stable Video Diffusion's VAE, whose latents it corrects.

Channels of a point map, in this order: focal angle θ, log z, disparity in -1..1, validity in -1..1.
"""

from typing import Any, NamedTuple

import torch
from diffusers.models.autoencoders.autoencoder_kl_temporal_decoder import TemporalDecoder
from diffusers.models.autoencoders.vae import Encoder
from diffusers.models.resnet import SpatioTemporalResBlock
from jaxtyping import Float
from torch import Tensor, nn

from .loading import Weights, load_strictly, read_state_dict

OFFSET_SCALE = 0.1
"""Factor of the point-map encoder's output when it is added to the latent of the disparity."""
LATENT_CHANNELS = 4


class PointMaps(NamedTuple):
    theta: Float[Tensor, "T 1 H W"]
    log_z: Float[Tensor, "T 1 H W"]
    valid_logit: Float[Tensor, "T 1 H W"]
    """The logit of validity; positive where a pixel is valid."""


class PointmapVAE(nn.Module):
    """GeometryCrafter's VAE for videos of point maps.

    The encoder predicts a correction to the latent that Stable Video Diffusion's VAE gives for the disparity. The
    decoder processes several frames together.
    """

    def __init__(
        self,
        *,
        encoder_widths: tuple[int, ...] = (128, 256, 512, 512),
        encoder_layers: int = 2,
        decoder_widths: tuple[int, ...] = (128, 256, 512, 512),
        decoder_layers: int = 2,
    ) -> None:
        super().__init__()
        self.encoder = _encoder(4, encoder_widths, encoder_layers, double_z=False)
        self.decoder = Decoder(decoder_widths, decoder_layers)
        self.eval()

    def load_checkpoint(self, weights: Weights) -> "PointmapVAE":
        """Loads the official safetensors. Raises InputError naming the keys that differ."""
        return load_strictly(self, *read_state_dict(weights))

    def encode(
        self, maps: Float[Tensor, "T 4 H W"], disparity_latent: Float[Tensor, "T 8 h w"]
    ) -> Float[Tensor, "T 8 h w"]:
        """Encodes point maps into a latent's mean and log-variance, concatenated along the channels.

        The encoder only adds an offset to the mean of `disparity_latent`, which comes from `SVDEncoder`.
        """
        mean, log_variance = disparity_latent.chunk(2, dim=1)
        return torch.cat((mean + OFFSET_SCALE * self.encoder(maps), log_variance), dim=1)

    def decode(self, latents: Float[Tensor, "T 4 h w"]) -> PointMaps:
        """Decodes latents to point maps.

        Temporal convolutions mix the frames of one call, so the result depends on the chunking.
        """
        return PointMaps(*self.decoder(latents))


class SVDEncoder(nn.Module):
    """The encoder of Stable Video Diffusion's VAE, which returns the mean and log-variance of unscaled latents."""

    def __init__(self, *, widths: tuple[int, ...] = (128, 256, 512, 512), layers: int = 2) -> None:
        super().__init__()
        self.encoder = _encoder(3, widths, layers, double_z=True)
        self.quant_conv = nn.Conv2d(2 * LATENT_CHANNELS, 2 * LATENT_CHANNELS, 1)
        self.eval()

    def load_checkpoint(self, weights: Weights) -> "SVDEncoder":
        """Loads the encoder from the official safetensors of the whole VAE.

        Raises InputError naming the keys that differ.
        """
        state, name = read_state_dict(weights)
        return load_strictly(self, {key: t for key, t in state.items() if not key.startswith("decoder.")}, name)

    def forward(self, images: Float[Tensor, "T 3 H W"]) -> Float[Tensor, "T 8 h w"]:
        """Encodes images in -1..1 whose sides are multiples of 8."""
        return self.quant_conv(self.encoder(images))


def _encoder(inputs: int, widths: Any, layers: int, *, double_z: bool) -> Encoder:
    blocks = ("DownEncoderBlock2D",) * len(widths)
    return Encoder(inputs, LATENT_CHANNELS, blocks, widths, layers, double_z=double_z)


class Decoder(TemporalDecoder):
    """Stable Video Diffusion's temporal VAE decoder, with heads for field of view, log depth and validity."""

    def __init__(self, widths: Any, layers: int) -> None:
        super().__init__(LATENT_CHANNELS, block_out_channels=widths, layers_per_block=layers)
        del self.conv_norm_out, self.conv_out, self.time_conv_out
        self.out_blocks = nn.ModuleList(_build_output_head(widths[0]) for _ in range(3))
        self.time_conv_outs = nn.ModuleList(nn.Conv3d(1, 1, (3, 1, 1), padding=(1, 0, 0)) for _ in range(3))

    def forward(self, latents: Float[Tensor, "T 4 h w"]) -> list[Float[Tensor, "T 1 H W"]]:
        """Decodes the latents of a video to three maps: field of view, log depth and the logit of validity."""
        is_image = latents.new_zeros(1, len(latents))  # the blocks read the number of frames from its length
        frames = list(self.mid_block(self.conv_in(latents), is_image).split(1))
        blocks: Any = self.up_blocks
        for block in blocks:
            _apply_in_place([*block.resnets, *(block.upsamplers or ())], frames)

        maps = []
        for head, temporal_conv in zip(self.out_blocks, self.time_conv_outs):
            video = temporal_conv(torch.stack(_apply_in_place(head, frames.copy()), dim=2))
            maps.append(video[0].transpose(0, 1))
        return maps


def _apply_in_place(layers: Any, frames: list[Tensor]) -> list[Tensor]:
    """Runs decoder layers on a list of per-frame features, and overwrites the list with their outputs.

    Only the temporal layers get all frames at once, which more than halves the peak memory.
    """
    for layer in layers:
        is_temporal = isinstance(layer, SpatioTemporalResBlock)
        for t in range(len(frames)):
            frames[t] = layer.spatial_res_block(frames[t], None) if is_temporal else layer(frames[t])
        if is_temporal:
            video = torch.stack(frames, dim=2)
            frames.clear()
            temporal_share = layer.time_mixer(video.new_zeros(1), video.new_ones(1))
            frames += video.lerp(layer.temporal_res_block(video, None), temporal_share).unbind(2)
            del video
    return frames


def _build_output_head(channels: int) -> nn.ModuleList:
    """Builds a decoder head with one output channel. The order of its layers matches the official checkpoint."""
    half = channels // 2
    no_time: Any = None
    resnet = SpatioTemporalResBlock(
        half, half, no_time, 1e-6, 1e-5, merge_factor=0.0, merge_strategy="learned", switch_spatial_to_temporal_mix=True
    )
    norm = nn.GroupNorm(32, channels, eps=1e-6)
    return nn.ModuleList(
        [norm, nn.ReLU(), nn.Conv2d(channels, half, 3, padding=1), resnet, nn.ReLU(), nn.Conv2d(half, 1, 1)]
    )
