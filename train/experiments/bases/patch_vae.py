"""A video VAE that trains in minutes on a CPU.

Its latents have the shape of CogVideoX's, and it computes only on their small grid.

A patch of 8 x 8 pixels of the first frame, or of four later frames together, becomes one vector. A few convolutions
over neighboring vectors lead to 16 channels and back. CogVideoX's decoder works at full resolution, which costs twenty
times as much.
"""

from functools import reduce
from typing import Any

import numpy as np
import torch
from diffusers.configuration_utils import ConfigMixin, register_to_config
from diffusers.models.autoencoders.vae import DecoderOutput, DiagonalGaussianDistribution
from diffusers.models.modeling_outputs import AutoencoderKLOutput
from diffusers.models.modeling_utils import ModelMixin
from jaxtyping import Float
from scipy.fft import dct
from torch import Tensor, nn
from torch.nn import functional as F

SIDE, GROUP = 8, 4
"""The side of a patch in pixels, and the number of frames that it spans."""
LOG_VARIANCE = -4.6
"""The posterior's fixed log variance.

Noise of a tenth of a latent's standard deviation trains the decoder to tolerate small errors.
"""
LUMA_SPREAD, CHROMA_SPREAD, FALLOFF = 0.35, 0.25, 6.0
"""The usual standard deviations of a patch's mean brightness and color, and their decay with frequency.

At frequency f they are 1 + `FALLOFF` f times smaller.
"""


class PatchVAE(ModelMixin, ConfigMixin):
    """A video VAE on patches, with the `encode` and `decode` of `AutoencoderKLCogVideoX`."""

    @register_to_config
    def __init__(
        self,
        latent_channels: int = 16,
        width: int = 128,
        encoder_blocks: int = 2,
        decoder_blocks: int = 3,
        scaling_factor: float = 1.0,
    ) -> None:
        """Builds the VAE, with separate patch projections for the first frame and for groups of four later frames."""
        super().__init__()
        pixels = 3 * SIDE * SIDE
        self.first_in = nn.Linear(pixels, width)
        self.later_in = nn.Linear(GROUP * pixels, width)
        self.encoder = nn.Sequential(*(Residual(width, frames=1) for _ in range(encoder_blocks)))
        self.to_latent = nn.Conv3d(width, latent_channels, 1)
        self.unit = nn.BatchNorm3d(latent_channels, affine=False, momentum=0.02)
        self.from_latent = nn.Conv3d(latent_channels, width, 3, padding=1)
        self.decoder = nn.Sequential(*(Residual(width, frames=3) for _ in range(decoder_blocks)))
        self.first_out = nn.Linear(width, pixels)
        self.later_out = nn.Linear(width, GROUP * pixels)

    @torch.no_grad()
    def start_as_dct(self) -> None:
        """Initializes the VAE so that its latents are the strongest DCT coefficients of each patch, as in JPEG.

        From random weights, a VAE stays worse than a linear code for thousands of steps.
        """
        channels, width = self.to_latent.weight.shape[:2]
        for input_layer, output_layer, frames in (
            (self.first_in, self.first_out, 1),
            (self.later_in, self.later_out, GROUP),
        ):
            basis, spread = (part[:width] for part in _dct_basis(frames))
            spread = spread.clamp_min(spread[channels])[:, None]  # weak coefficients are not amplified
            input_layer.weight.copy_(basis / spread)
            output_layer.weight.copy_((basis * spread).T)

        self.unit = BatchRenorm(channels, affine=False, momentum=0.05)
        self.to_latent.weight[..., 0, 0, 0] = torch.eye(channels, width)
        self.from_latent.weight.mul_(0.1)  # small, so that the other features of the decoder start to learn
        self.from_latent.weight[:channels, :, 1, 1, 1] = torch.eye(channels)
        for name, bias in self.named_parameters():
            if name.endswith("bias"):
                bias.zero_()

    def encode(self, video: Float[Tensor, "B 3 T H W"]) -> AutoencoderKLOutput:
        """Encodes a video of 4N + 1 frames into a Gaussian posterior with a fixed variance.

        Each latent frame depends only on its own video frames.
        """
        first = self.first_in(_patchify(video[:, :, :1], 1))
        later = self.later_in(_patchify(video[:, :, 1:], GROUP))
        latent = self.to_latent(self.encoder(torch.cat((first, later), dim=1).movedim(-1, 1)))
        mean = self.unit(latent.to(self.unit.get_buffer("running_mean").dtype)).float()
        return AutoencoderKLOutput(
            latent_dist=DiagonalGaussianDistribution(torch.cat((mean, torch.full_like(mean, LOG_VARIANCE)), dim=1))
        )

    def decode(self, latent: Float[Tensor, "B C F h w"]) -> Any:
        """Decodes latents. `.sample` of the result is the video, in -1..1 or slightly beyond."""
        vectors = self.decoder(self.from_latent(latent)).movedim(1, -1)
        first = _unpatchify(self.first_out(vectors[:, :1]), 1)
        later = _unpatchify(self.later_out(vectors[:, 1:]), GROUP)
        return DecoderOutput(sample=torch.cat((first, later), dim=2))


class BatchRenorm(nn.BatchNorm3d):
    """Batch renormalization (Ioffe, 2017): normalizes by the running statistics even during training.

    Gradients still flow through the batch statistics. With plain batch norm on a few videos, every latent would be
    shifted by the colors of the other videos, which the decoder cannot undo.
    """

    def forward(self, input: Float[Tensor, "B C F h w"]) -> Float[Tensor, "B C F h w"]:
        """Normalizes each channel by its running mean and variance, which are first updated in training mode."""
        if not self.training:
            return super().forward(input)

        running_mean, running_var, count = map(self.get_buffer, ("running_mean", "running_var", "num_batches_tracked"))
        x = input.movedim(1, -1)
        var, mean = torch.var_mean(x.flatten(0, -2), dim=0, correction=0)
        with torch.no_grad():
            update_rate = (1 / count.add_(1)).clamp_min(self.momentum or 0).to(mean)
            running_var.lerp_(var + (1 - update_rate) * (mean - running_mean).square(), update_rate)
            running_mean.lerp_(mean, update_rate)

        # The batch statistics cancel in the value, and only contribute their gradient.
        std = (var + self.eps).sqrt()
        running_std = (running_var + self.eps).sqrt()
        return (((x - mean) / std * std.detach() + mean.detach() - running_mean) / running_std).movedim(-1, 1)


class Residual(nn.Module):
    """A residual block of two 3-D convolutions that span `frames` latent frames.

    The second starts with zero weights.
    """

    def __init__(self, width: int, *, frames: int) -> None:
        super().__init__()
        size = (frames, 3, 3)
        padding = (frames // 2, 1, 1)
        self.conv1, self.conv2 = (nn.Conv3d(width, width, size, padding=padding) for _ in range(2))
        nn.init.zeros_(self.conv2.weight)

    def forward(self, x: Float[Tensor, "B D F h w"]) -> Float[Tensor, "B D F h w"]:
        return x + self.conv2(F.gelu(self.conv1(F.gelu(x))))


def _dct_basis(frames: int) -> tuple[Float[Tensor, "P P"], Float[Tensor, " P"]]:
    """Returns the orthonormal DCT basis of a video patch, and the typical standard deviation of each coefficient.

    Both are sorted by decreasing standard deviation.
    """
    sides = 3, frames, SIDE, SIDE
    basis = reduce(
        torch.kron, (torch.tensor(dct(np.eye(side), axis=0, norm="ortho")).float().contiguous() for side in sides)
    )

    frequencies = torch.cartesian_prod(*(torch.arange(float(side)) for side in sides))
    by_color = torch.where(frequencies[:, 0] > 0, CHROMA_SPREAD, LUMA_SPREAD)
    spread = by_color * len(basis) ** 0.5 / (1 + FALLOFF * frequencies[:, 1:].norm(dim=1))
    order = spread.argsort(descending=True, stable=True)
    return basis[order], spread[order]


def _patchify(video: Float[Tensor, "B 3 T H W"], frames: int) -> Float[Tensor, "B F h w P"]:
    """Splits a video into patches of `frames` frames, and flattens each patch into a vector."""
    split = video.unflatten(4, (-1, SIDE)).unflatten(3, (-1, SIDE)).unflatten(2, (-1, frames))  # B 3 F t h y w x
    return split.permute(0, 2, 4, 6, 1, 3, 5, 7).flatten(4)


def _unpatchify(patches: Float[Tensor, "B F h w P"], frames: int) -> Float[Tensor, "B 3 T H W"]:
    split = patches.unflatten(4, (3, frames, SIDE, SIDE))  # B F h w 3 t y x
    return split.permute(0, 4, 1, 5, 2, 6, 3, 7).flatten(6, 7).flatten(4, 5).flatten(2, 3)
