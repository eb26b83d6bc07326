"""A small U-Net that predicts the motion mask of a frame from its motion cues (`annotate/motion/cues.py`).

Its weights are beside this file. `python -m tests.benchmarks.motion_unet.train_motion_unet` trains them, on synthetic
scenes only.
"""

from itertools import pairwise
from pathlib import Path

import torch
from jaxtyping import Float, Int8
from torch import Tensor, nn
from torch.nn import functional as F

from ..networks.loading import Weights, load_strictly, read_state_dict
from . import cues

SHIPPED = Path(__file__).with_suffix(".safetensors")
WIDTHS = (16, 32, 48, 64, 96)
"""Channels from the finest level to the coarsest."""


class MotionUNet(nn.Module):
    """A small U-Net that segments moving pixels from flow and color residuals. It takes inputs of any size."""

    def __init__(self) -> None:
        """Builds the U-Net's encoder, a layer of global context, and a decoder with additive skip connections."""
        super().__init__()
        self.into = nn.Sequential(_layer(cues.NUM_CHANNELS, 2 * WIDTHS[0], 1), _layer(2 * WIDTHS[0], WIDTHS[0]))
        self.down = nn.ModuleList(nn.Sequential(_layer(a, b, stride=2), _layer(b, b)) for a, b in pairwise(WIDTHS))
        self.whole = nn.Conv2d(WIDTHS[-1], WIDTHS[-1], 1)
        self.up = nn.ModuleList(nn.Conv2d(b, a, 1) for a, b in pairwise(WIDTHS))
        self.join = nn.ModuleList(_layer(width, width) for width in WIDTHS[:-1])
        self.out = nn.Conv2d(WIDTHS[0], 1, 3, padding=1)

    def load_checkpoint(self, weights: Weights = SHIPPED) -> "MotionUNet":
        """Loads the weights. Raises InputError if their keys or shapes differ from the network's."""
        load_strictly(self, *read_state_dict(weights))
        return self.float().eval()

    def forward(self, features: Int8[Tensor, "B C h w"]) -> Float[Tensor, "B h w"]:
        """Predicts the logit that each pixel is moving, from the int8 features of a batch of frames."""
        levels = [self.into(features.contiguous(memory_format=torch.channels_last) / cues.INT8_SCALE)]
        for down in self.down:
            levels.append(down(levels[-1]))
        x = levels.pop()

        # Add global context, because a residual that is everywhere comes from camera errors.
        x = F.relu(x + self.whole(x.mean((2, 3), keepdim=True)))

        for up, join, fine in zip(reversed(self.up), reversed(self.join), reversed(levels)):
            x = F.interpolate(up(x), scale_factor=2.0)[..., : fine.shape[2], : fine.shape[3]] + fine
            x = x + join(x)
        return self.out(x)[:, 0]


def _layer(in_channels: int, out_channels: int, side: int = 3, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(in_channels, out_channels, side, stride, side // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(out_channels), nn.ReLU(inplace=True))
