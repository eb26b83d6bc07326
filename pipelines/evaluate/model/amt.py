"""AMT-S (arXiv 2304.09790): interpolates the frame halfway between two, with the official keys and outputs.

Flow from the middle frame to both inputs is predicted at the coarsest resolution and refined up to the finest, using
their correlation around the flow targets. The finest resolution gives three flows; the inputs are warped by each and
blended. Axes: B pairs, C channels, H W pixels, h w cells of 8x8 pixels.
"""

from itertools import pairwise

import torch
import torch.nn.functional as F
from jaxtyping import Float
from torch import Tensor, nn

from ....annotate.networks.loading import Weights, load_strictly, read_state_dict
from ....annotate.networks.sea_raft import LEVELS, Correlation
from ....shared.errors import InputError
from ....shared.geometry import warp

CHANNELS = 20, 32, 44, 56
"""Feature channels at a half, a quarter, an eighth and a sixteenth of the size."""
SIDE_CHANNELS = 20
"""The number of channels that a residual block also processes on their own."""
FLOWS = 3
RADIUS = 3
"""The lookup radius of the correlation around the flow target, in cells."""
MAX_VOLUME_MIB = 4096
SMALLEST_SIDE = 128
"""The minimum image side in pixels. Below it the coarsest correlation level is a single cell."""


class AMT(nn.Module):
    """The AMT-S frame interpolation network, which predicts the frame halfway between two images in 0..1."""

    def __init__(self) -> None:
        """Builds the encoders and the four decoder levels of AMT-S, named as in the official checkpoint."""
        super().__init__()
        half, quarter, eighth, sixteenth = CHANNELS
        self.feat_encoder = MatchingEncoder()
        self.encoder = PyramidEncoder()
        self.decoder4 = Decoder(2 * sixteenth + 1, 2 * sixteenth, eighth + 4)
        self.decoder3 = Decoder(3 * eighth + 4, 3 * eighth, quarter + 4)
        self.decoder2 = Decoder(3 * quarter + 4, 3 * quarter, half + 4)
        self.decoder1 = Decoder(3 * half + 4, 3 * half, 8 * FLOWS)
        self.update4 = UpdateBlock(eighth)
        self.update3 = UpdateBlock(quarter)
        self.update2 = UpdateBlock(half)
        self.comb_block = nn.Sequential(
            nn.Conv2d(3 * FLOWS, 6 * FLOWS, 3, padding=1), nn.PReLU(6 * FLOWS), nn.Conv2d(6 * FLOWS, 3, 3, padding=1)
        )
        self.eval()

    def load_checkpoint(self, weights: Weights) -> "AMT":
        """Loads the official `amt-s.pth`, or its state dict."""
        state, name = read_state_dict(weights)
        return load_strictly(self, state.get("state_dict", state), name)

    def forward(self, first: Float[Tensor, "B 3 H W"], second: Float[Tensor, "B 3 H W"]) -> Float[Tensor, "B 3 H W"]:
        """Interpolates the middle frame. Raises InputError for frames that are too small for the network."""
        height, width = first.shape[2:]
        if min(height, width) < SMALLEST_SIDE:
            raise InputError(f"AMT was given {height}x{width} pixels, expected at least {SMALLEST_SIDE} a side")

        # The network needs sides that are multiples of 16.
        rows, columns = -height % 16, -width % 16
        left, top = columns // 2, rows // 2
        padding = (left, columns - left, top, rows - top)
        between = self._interpolate(*(F.pad(image, padding, mode="replicate") for image in (first, second)))
        return between[..., top : top + height, left : left + width]

    def _interpolate(self, first: Tensor, second: Tensor) -> Float[Tensor, "B 3 H W"]:
        """Synthesizes the frame halfway between two images, whose sides must be multiples of 16."""
        mean = torch.cat((first, second), 2).mean((1, 2, 3), keepdim=True)
        images = first - mean, second - mean
        features1, features2 = self.feat_encoder(torch.cat(images)).chunk(2)
        correlations = (
            Correlation(features1, features2, MAX_VOLUME_MIB, radius=RADIUS),
            Correlation(features2, features1, MAX_VOLUME_MIB, radius=RADIUS),
        )
        pyramids = [self.encoder(image) for image in images]

        # Estimate the flows from the middle frame to both inputs, from coarse to fine.
        coarsest = torch.cat([pyramid[3] for pyramid in pyramids], 1)
        time = torch.full_like(coarsest[:, :1], 0.5)
        flows, features = self.decoder4(torch.cat((coarsest, time), 1)).split((4, CHANNELS[2]), 1)
        flows, features = _refine_with_correlation(self.update4, correlations, flows, features, 1)
        for level, decoder, update in ((2, self.decoder3, self.update3), (1, self.decoder2, self.update2)):
            decoded = decoder(_decoder_input(features, pyramids, level, flows))
            change, features = decoded.split((4, CHANNELS[level - 1]), 1)
            flows = change + 2 * _resize(flows, 2)
            flows, features = _refine_with_correlation(update, correlations, flows, features, 2 ** (3 - level))

        # The finest level predicts several flows. Each gives a candidate frame, and the candidates are merged.
        decoded = self.decoder1(_decoder_input(features, pyramids, 0, flows))
        *changes, blend, residual = decoded.split((2 * FLOWS, 2 * FLOWS, FLOWS, 3 * FLOWS), 1)
        warped = []
        for image, change, flow in zip(images, changes, flows.chunk(2, 1)):
            finest = change + 2 * _resize(flow, 2).repeat(1, FLOWS, 1, 1)
            warped.append(torch.stack([_warp(image, candidate_flow) for candidate_flow in finest.split(2, 1)], 1))
        blend = blend.sigmoid()[:, :, None]
        candidates = blend * warped[0] + (1 - blend) * warped[1] + mean[:, None] + residual.unflatten(1, (FLOWS, 3))
        return (candidates.mean(1) + self.comb_block(candidates.flatten(1, 2))).clamp(0, 1)


def _decoder_input(features: Tensor, pyramids: list[list[Tensor]], level: int, flows: Tensor) -> Tensor:
    """Concatenates a level's features, the features of both frames warped by the flows, and the flows."""
    warped = [_warp(pyramid[level], flow) for pyramid, flow in zip(pyramids, flows.chunk(2, 1))]
    return torch.cat((features, *warped, flows), 1)


def _refine_with_correlation(
    update: "UpdateBlock", correlations: tuple[Correlation, Correlation], flows: Tensor, features: Tensor, factor: int
) -> tuple[Tensor, Tensor]:
    """Refines the flows and features of one decoder level with a RAFT-style lookup in the correlation volumes.

    The level's resolution is `factor` times that of the volumes. Returns the updated flows and features.
    """
    coarse = _resize(flows, 1 / factor) / factor
    to_first, to_second = coarse.chunk(2, 1)

    # Under linear motion, the flow from one input to the other is twice that from the middle frame.
    taps = torch.cat((correlations[0](2 * to_second), correlations[1](2 * to_first)), 1)
    flow_change, feature_change = update(_resize(features, 1 / factor), coarse, taps)
    return flows + factor * _resize(flow_change, factor), features + _resize(feature_change, factor)


def _resize(maps: Tensor, factor: int | float) -> Tensor:
    return maps if factor == 1 else F.interpolate(maps, scale_factor=factor, mode="bilinear", align_corners=False)


def _warp(image: Float[Tensor, "B C h w"], flow: Float[Tensor, "B 2 h w"]) -> Float[Tensor, "B C h w"]:
    """Samples the image at the flow targets, replicating the border."""
    return warp.sample(image.movedim(1, -1), warp.targets(flow.movedim(1, -1))).movedim(-1, 1)


class UpdateBlock(nn.Module):
    """AMT's update block, which predicts residuals for the flows and the features from correlation lookups."""

    def __init__(self, features: int) -> None:
        super().__init__()
        hidden = 76
        taps = 2 * LEVELS * (2 * RADIUS + 1) ** 2
        self.convc1 = nn.Conv2d(taps, 64, 1)
        self.convf1 = nn.Conv2d(4, 40, 7, padding=3)
        self.convf2 = nn.Conv2d(40, 20, 3, padding=1)
        self.conv = nn.Conv2d(84, 68, 3, padding=1)
        self.gru = _two_convolutions(68 + 4 + features, hidden, hidden)
        self.feat_head = _two_convolutions(hidden, hidden, features)
        self.flow_head = _two_convolutions(hidden, hidden, 4)

    def forward(self, features: Tensor, flows: Tensor, taps: Tensor) -> tuple[Tensor, Tensor]:
        from_flow = _leaky_relu(self.convf2(_leaky_relu(self.convf1(flows))))
        joined = torch.cat((_leaky_relu(self.convc1(taps)), from_flow), 1)
        hidden = self.gru(torch.cat((_leaky_relu(self.conv(joined)), flows, features), 1))
        return self.flow_head(hidden), self.feat_head(hidden)


def _leaky_relu(x: Tensor) -> Tensor:
    return F.leaky_relu(x, 0.1)


def _two_convolutions(inputs: int, hidden: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(inputs, hidden, 3, padding=1), nn.LeakyReLU(0.1), nn.Conv2d(hidden, outputs, 3, padding=1)
    )


def _convolution(inputs: int, outputs: int, stride: int = 1) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, stride, 1), nn.PReLU(outputs))


class PyramidEncoder(nn.Module):
    """A convolutional encoder that returns image features at 1/2, 1/4, 1/8 and 1/16 of the input resolution."""

    def __init__(self) -> None:
        super().__init__()
        for level, (inputs, outputs) in enumerate(pairwise((3, *CHANNELS)), 1):
            convolutions = nn.Sequential(_convolution(inputs, outputs, 2), _convolution(outputs, outputs))
            self.add_module(f"pyramid{level}", convolutions)

    def forward(self, x: Tensor) -> list[Tensor]:
        levels = []
        for level in self.children():
            x = level(x)
            levels.append(x)
        return levels


class Decoder(nn.Module):
    """One level of the frame interpolator's decoder: a convolution, a residual block and a 2x upsampling."""

    def __init__(self, inputs: int, hidden: int, outputs: int) -> None:
        super().__init__()
        self.convblock = nn.Sequential(
            _convolution(inputs, hidden), ResidualBlock(hidden), nn.ConvTranspose2d(hidden, outputs, 4, 2, 1)
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.convblock(x)


class ResidualBlock(nn.Module):
    """A residual block of five convolutions. The second and fourth process only the last `SIDE_CHANNELS` channels."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.conv1 = _convolution(channels, channels)
        self.conv3 = _convolution(channels, channels)
        self.conv2 = _convolution(SIDE_CHANNELS, SIDE_CHANNELS)
        self.conv4 = _convolution(SIDE_CHANNELS, SIDE_CHANNELS)
        self.conv5 = nn.Conv2d(channels, channels, 3, padding=1)
        self.prelu = nn.PReLU(channels)

    def forward(self, x: Tensor) -> Tensor:
        y = x
        for all_channels, last_channels in ((self.conv1, self.conv2), (self.conv3, self.conv4)):
            y = all_channels(y)
            y = torch.cat((y[:, :-SIDE_CHANNELS], last_channels(y[:, -SIDE_CHANNELS:])), 1)
        return self.prelu(x + self.conv5(y))


class MatchingEncoder(nn.Module):
    """A convolutional encoder whose features, at 1/8 resolution, are used to build the correlation volumes."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 32, 7, 2, 3)
        self.layer1 = nn.Sequential(Bottleneck(32, 32), Bottleneck(32, 32))
        self.layer2 = nn.Sequential(Bottleneck(32, 64, 2), Bottleneck(64, 64))
        self.layer3 = nn.Sequential(Bottleneck(64, 96, 2), Bottleneck(96, 96))
        self.conv2 = nn.Conv2d(96, 84, 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.conv2(self.layer3(self.layer2(self.layer1(F.instance_norm(self.conv1(x)).relu()))))


class Bottleneck(nn.Module):
    """A residual bottleneck block with instance normalization."""

    def __init__(self, inputs: int, outputs: int, stride: int = 1) -> None:
        super().__init__()
        narrow = outputs // 4
        self.conv1 = nn.Conv2d(inputs, narrow, 1)
        self.conv2 = nn.Conv2d(narrow, narrow, 3, stride, 1)
        self.conv3 = nn.Conv2d(narrow, outputs, 1)
        self.downsample = None if stride == 1 else nn.Sequential(nn.Conv2d(inputs, outputs, 1, stride))

    def forward(self, x: Tensor) -> Tensor:
        y = x
        for convolution in (self.conv1, self.conv2, self.conv3):
            y = F.instance_norm(convolution(y)).relu()
        return ((x if self.downsample is None else F.instance_norm(self.downsample(x))) + y).relu()
