"""Hand-set weights for CogVideoX's VAE, for small models: latents average 4 x 4 pixels and 4 frames.

A VAE with random weights loses most of its input, and training one takes longer than the small models that need it. So
these weights are the simplest compression that the architecture can express. Twelve of the 16 latent channels are the
four quarters of a cell in each of three colors. The residual branches start at zero, as the identity.

The two nonlinear layers are canceled. Every signal x enters twice, as x and -x, because silu(x) - silu(-x) = x. And the
single group of the last norm also contains constants much larger than any signal, so that it always divides by almost
the same number.
"""

from itertools import product
from typing import Any

import torch
from torch import Tensor

COLORS = 3
QUARTERS = list(product(range(COLORS), range(2), range(2)))
"""The color, row and column of the quarter of a cell that each latent channel holds."""
SIGNALS = len(QUARTERS)
LATENT_GAIN = 2.0
"""The factor that gives the latents of usual images and depth maps a standard deviation near 1."""
NORM_CONSTANT = 20.0
"""The value of the last norm's constant channels. Signals are at most 1, so its divisor varies by under 1 %."""
LOG_VARIANCE = -6.0
LEFT, RIGHT = (0.0, 0.25, 0.25), (0.25, 0.25, 0.0)
"""The kernels for the left and right half of a latent cell.

On upsampled values they smooth neighboring halves by (1/4, 1/2, 1/4).
"""


@torch.no_grad()
def init_as_average_pooling(vae: Any) -> Any:
    """Sets the weights of an `AutoencoderKLCogVideoX` so that it encodes by average pooling, and needs no training.

    The VAE is changed in place and returned. It must have one norm group and at least (8, 8, 12, 26) channels, the last
    two different.
    """
    for module in (vae.encoder, vae.decoder):
        for resnet in (part for part in module.modules() if type(part).__name__ == "CogVideoXResnetBlock3D"):
            _zero(resnet.conv2.conv)
            if resnet.in_channels != resnet.out_channels:
                _set_to_identity(resnet.conv_shortcut)
    _init_encoder(vae.encoder)
    _init_decoder(vae.decoder)
    return vae


def _init_encoder(encoder: Any) -> None:
    """Sets a VAE encoder's weights by hand so that it performs average pooling, and needs no training.

    Each 8 x 8 block of pixels becomes 12 latent channels: the mean R, G and B of each of its four quarters. The
    architecture itself averages over time.
    """
    _zero(encoder.conv_in.conv)
    for color in range(COLORS):
        encoder.conv_in.conv.weight[color, color, -1, 1, 1] = 1

    # Two downsamplers average 2 x 2 pixels. The third moves each of its 2 x 2 inputs to a separate channel.
    halve, halve_again, quarter = (block.downsamplers[0].conv for block in encoder.down_blocks[:3])
    for conv in (halve, halve_again):
        _zero(conv)
        for color in range(COLORS):
            conv.weight[color, color, :2, :2] = 0.25
    _zero(quarter)
    for signal, (color, row, column) in enumerate(QUARTERS):
        quarter.weight[signal, color, row, column] = 1

    # Cancel the last norm and activation: silu(x) - silu(-x) = x, and large constants fix the norm's divisor.
    doubled = encoder.down_blocks[3].resnets[0].conv_shortcut
    _set_to_signed_pairs(doubled, SIGNALS)
    num_constants = doubled.out_channels - 2 * SIGNALS
    encoder.norm_out.weight.fill_(NORM_CONSTANT * (num_constants / doubled.out_channels) ** 0.5)
    _set_to_pair_differences(encoder.conv_out.conv, SIGNALS, LATENT_GAIN)
    encoder.conv_out.conv.bias[len(encoder.conv_out.conv.bias) // 2 :] = LOG_VARIANCE


def _init_decoder(decoder: Any) -> None:
    """Sets the VAE decoder's weights so that it upsamples average-pooled latents back to an RGB video.

    Each of 12 latent channels holds one color of one quarter of an 8 x 8 block of pixels.
    """
    _zero(decoder.conv_in.conv)
    for signal in range(SIGNALS):
        decoder.conv_in.conv.weight[signal, signal, -1, 1, 1] = 1 / LATENT_GAIN

    # The first upsampler puts the quarters back in their places, smoothed. The others only repeat pixels.
    place, spread, last = (block.upsamplers[0].conv for block in decoder.up_blocks[:3])
    _zero(place)
    for signal, (color, row, column) in enumerate(QUARTERS):
        rows, columns = (torch.tensor(RIGHT if side else LEFT) for side in (row, column))
        place.weight[color, signal] = rows[:, None] * columns
    _set_to_identity(spread)

    # Cancel the last norm and activation, as in the encoder.
    _set_to_signed_pairs(last, COLORS)
    num_constants = last.out_channels - 2 * COLORS
    decoder.norm_out.norm_layer.weight.fill_(NORM_CONSTANT * (num_constants / last.out_channels) ** 0.5)
    for conv, value in ((decoder.norm_out.conv_y.conv, 1.0), (decoder.norm_out.conv_b.conv, 0.0)):
        _zero(conv)
        conv.bias.fill_(value)
    _set_to_pair_differences(decoder.conv_out.conv, COLORS, 1.0)


def _zero(conv: Any) -> None:
    for value in conv.parameters():
        value.zero_()


def _set_to_identity(conv: Any) -> None:
    """Sets a convolution to the identity, for the channels that input and output share."""
    _zero(conv)
    for channel in range(min(conv.in_channels, conv.out_channels)):
        _center(conv)[channel, channel] = 1


def _set_to_signed_pairs(conv: Any, signals: int) -> None:
    """Sets a convolution's weights so that its input can be recovered after the following norm and SiLU.

    Each of the first `signals` channels is output as x and -x, because silu(x) - silu(-x) = x. The other outputs are
    large constants of alternating sign, so that the norm always divides by nearly the same number.
    """
    _zero(conv)
    for signal in range(signals):
        _center(conv)[2 * signal, signal] = 1
        _center(conv)[2 * signal + 1, signal] = -1
    conv.bias[2 * signals :: 2] = NORM_CONSTANT
    conv.bias[2 * signals + 1 :: 2] = -NORM_CONSTANT


def _set_to_pair_differences(conv: Any, signals: int, gain: float) -> None:
    """Sets a convolution to output `gain` times the difference of each of the first `signals` pairs of channels."""
    _zero(conv)
    for signal in range(signals):
        _center(conv)[signal, 2 * signal] = gain
        _center(conv)[signal, 2 * signal + 1] = -gain


def _center(conv: Any) -> Tensor:
    """Returns a view of the kernel's weights for the center pixel of the current frame, of shape (out, in)."""
    weight = conv.weight
    if weight.ndim == 5:
        weight = weight[:, :, -1]
    return weight[:, :, weight.shape[-2] // 2, weight.shape[-1] // 2]
