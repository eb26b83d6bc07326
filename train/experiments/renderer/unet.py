"""A small U-Net with attention at its coarsest level, used by the renderer and by its geometry head."""

from collections.abc import Sequence
from itertools import pairwise

import torch
from jaxtyping import Float
from torch import Tensor, nn
from torch.nn import functional as F

from ....shared import camera
from ...models.dpt import Block, ResidualConvUnit

HEAD_CHANNELS = 32


class UNet(nn.Module):
    """A U-Net whose output has `widths[0]` channels. Each level has half the resolution of the one before."""

    def __init__(self, channels: int, widths: Sequence[int], *, extra_channels: int = 0, blocks: int = 1) -> None:
        """Builds a U-Net with one level for each of `widths`. Its bottleneck takes `extra_channels` further inputs."""
        super().__init__()
        self.into = nn.Conv2d(channels, widths[0], 1)
        self.left = nn.ModuleList(_residual(width) for width in widths[:-1])
        self.down = nn.ModuleList(nn.Conv2d(a, b, 2, stride=2) for a, b in pairwise(widths))
        self.bottom = Bottleneck(widths[-1] + extra_channels, widths[-1], blocks)
        self.up = nn.ModuleList(nn.Conv2d(b, 4 * a, 1) for a, b in pairwise(widths))
        self.right = nn.ModuleList(_residual(width) for width in widths[:-1])

    def forward(
        self, x: Float[Tensor, "N C H W"], *extra: Float[Tensor, "N E h w"]
    ) -> tuple[Float[Tensor, "N D H W"], Float[Tensor, "N G h w"]]:
        """Runs the U-Net on `x`, and returns its full-resolution features and its bottleneck features.

        `extra` are further low-resolution feature maps, which are concatenated to the bottleneck's input.
        """
        x = self.into(x.contiguous(memory_format=torch.channels_last))
        skips = []
        for encoder_block, down in zip(self.left, self.down):
            skips.append(encoder_block(x))
            x = down(skips[-1])

        x = coarsest = self.bottom(x, *extra)
        for up, decoder_block in zip(reversed(self.up), reversed(self.right)):
            x = decoder_block(skips.pop() + F.pixel_shuffle(up(x), 2))
        return x, coarsest


class Bottleneck(nn.Module):
    """A U-Net bottleneck that concatenates feature maps with pixel coordinates, and applies global self-attention."""

    def __init__(self, channels: int, width: int, blocks: int) -> None:
        super().__init__()
        self.into = nn.Conv2d(channels + 2, width, 1)
        self.near = _residual(width)
        self.blocks = nn.Sequential(*(Block(width, width // HEAD_CHANNELS) for _ in range(blocks)))

    def forward(self, *maps: Float[Tensor, "N _ h w"]) -> Float[Tensor, "N D h w"]:
        count, _, rows, columns = maps[0].shape
        positions = (4 * camera.pixel_centers(rows, columns, like=maps[0].float()) / columns - 2).movedim(-1, 0)
        x = torch.cat((*maps, positions.expand(count, -1, -1, -1)), dim=1)
        x = self.near(self.into(x.contiguous(memory_format=torch.channels_last)))
        return self.blocks(x.movedim(1, -1).flatten(1, 2)).unflatten(1, (rows, columns)).movedim(-1, 1)


def zero_init(layer: nn.Module) -> nn.Module:
    for parameter in layer.parameters():
        nn.init.zeros_(parameter)
    return layer


def _residual(width: int) -> ResidualConvUnit:
    """Builds a residual block that is initialized to the identity."""
    residual = ResidualConvUnit(width)
    zero_init(residual.conv2)
    return residual
