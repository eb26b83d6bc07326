"""Linear layers and convolutions in 8-bit integers, which an x86 CPU multiplies at least twice as fast as float32.

Nothing is calibrated: weights have a scale for each output channel, and inputs get theirs when they arrive, for each
token or image. So the result for a frame does not depend on the other frames of its batch. Inputs and outputs stay
float32.
"""

from functools import cache, lru_cache

import torch
import torch.nn.functional as F
from jaxtyping import Float32, Int8, UInt8
from torch import Tensor, nn

from . import self_test

MAX_WEIGHT, MAX_INPUT = 64, 255
"""The largest quantized weight and input.

A CPU without VNNI adds two products in 16 bits, which these cannot overflow.
"""
MIN_CHANNELS = 64
"""A layer with fewer inputs or outputs stays float32: converting them would take longer than multiplying them."""
PACKED_SHAPES = 4
"""The number of recent input shapes for which a convolution keeps its packed weights."""


def is_fast() -> bool:
    """Whether oneDNN has working 8-bit kernels for this CPU. On others, such as Arm, networks stay float32."""
    has_vectors = torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")
    return has_vectors and torch.backends.mkldnn.is_available() and _kernels_work()


@cache
def _kernels_work() -> bool:
    linear = nn.Linear(MIN_CHANNELS, MIN_CHANNELS, device="meta")
    if not self_test.agrees(Linear, linear, (8, MIN_CHANNELS), tolerance=0.05):
        return False
    convolution = nn.Conv2d(MIN_CHANNELS, MIN_CHANNELS, 3, padding=1, device="meta")
    return self_test.agrees(Conv2d, convolution, (1, MIN_CHANNELS, 8, 8), tolerance=0.05)


def precision_on(device: str) -> str:
    """Returns "int8" on a CPU with fast 8-bit kernels, and "float32" on any other device."""
    return "int8" if device == "cpu" and is_fast() else "float32"


def quantize(*nets: nn.Module) -> None:
    """Replaces the large linear layers and convolutions of these networks by int8 versions, which need a CPU."""
    for net in nets:
        for name, layer in net.named_children():
            if type(layer) is nn.Linear and min(layer.weight.shape) >= MIN_CHANNELS:
                setattr(net, name, Linear(layer))
            elif type(layer) is nn.Conv2d and _is_worth_quantizing(layer):
                setattr(net, name, Conv2d(layer))
            else:
                quantize(layer)


def _is_worth_quantizing(layer: nn.Conv2d) -> bool:
    is_plain = layer.groups == 1 and layer.padding_mode == "zeros" and not isinstance(layer.padding, str)
    outputs_per_input = layer.out_channels * layer.kernel_size[0] * layer.kernel_size[1]
    return is_plain and min(layer.in_channels, outputs_per_input) >= MIN_CHANNELS


class _QuantizedLayer(nn.Module):
    """The base class of the int8 linear and convolution layers, which speed up inference on a CPU.

    An input is quantized to integer `levels`, as `low + step * levels`. The layer's output is then `step * (weights @
    levels) + low * sum(weights) + bias`.
    """

    def _quantize_weights(self, layer: nn.Linear | nn.Conv2d) -> Int8[Tensor, "O I *kernel"]:
        """Returns the layer's weights in int8, and stores their per-channel scales and sums, and the bias."""
        rows = layer.weight.detach().flatten(1)
        self._scales = torch.maximum(rows.amax(1), -rows.amin(1)).clamp_(min=1e-20) / MAX_WEIGHT
        self._zero_points = torch.zeros(len(rows), dtype=torch.int64)
        self._bias = torch.zeros(len(rows)) if layer.bias is None else layer.bias.detach().clone()
        levels = (rows / self._scales[:, None]).round_()
        self._sums = levels.sum(1) * self._scales
        return levels.to(torch.int8).view(layer.weight.shape)


class Linear(_QuantizedLayer):
    """An int8 replacement for `nn.Linear` on the CPU, which dynamically quantizes each input token."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self._packed = torch.ops.onednn.qlinear_prepack(self._quantize_weights(layer), None)

    def forward(self, x: Float32[Tensor, "*batch I"]) -> Float32[Tensor, "*batch O"]:
        tokens = x.reshape(-1, x.shape[-1]).contiguous()
        low = tokens.amin(1, keepdim=True)
        step = (tokens.amax(1, keepdim=True) - low).clamp_(min=1e-12) / MAX_INPUT
        weights = (self._packed, self._scales, self._zero_points)
        y = torch.ops.onednn.qlinear_pointwise(_quantize_input(tokens, low, step), 1.0, 0, *weights, None, *_AS_FLOAT)
        return y.mul_(step).addcmul_(low, self._sums).add_(self._bias).view(*x.shape[:-1], -1)


class Conv2d(_QuantizedLayer):
    """An int8 replacement for `nn.Conv2d` on the CPU, which dynamically quantizes each input image.

    Its output has the channels-last memory format.
    """

    def __init__(self, layer: nn.Conv2d) -> None:
        super().__init__()
        rows, columns = map(int, layer.padding)
        self._padding = (columns, columns, rows, rows)
        self._geometry = (list(layer.stride), [0, 0], list(layer.dilation), 1)
        self._weights = self._quantize_weights(layer)
        self._packed_for = lru_cache(PACKED_SHAPES)(self._pack)

    def _pack(self, input_shape: torch.Size) -> Tensor:
        """Packs the weights for an input shape. Otherwise oneDNN repacks them in each call, up to ten times slower."""
        return torch.ops.onednn.qconv_prepack(self._weights, self._scales, 1.0, 0, *self._geometry, input_shape)

    def forward(self, x: Float32[Tensor, "B I H W"]) -> Float32[Tensor, "B O h w"]:
        outputs = [self._convolve(image) for image in x.contiguous(memory_format=torch.channels_last).split(1)]
        return outputs[0] if len(outputs) == 1 else torch.cat(outputs)

    def _convolve(self, image: Float32[Tensor, "1 I H W"]) -> Float32[Tensor, "1 O h w"]:
        """Quantizes one image to 8 bits, convolves it with the int8 weights, and returns the result in float32."""
        low, high = image.amin().clamp(max=0), image.amax().clamp(min=0)
        step = (high - low).clamp(min=1e-12) / (MAX_INPUT - 1)  # one level is spare, so that 0 can have its own
        zero_point = (-low / step).ceil().nan_to_num()
        levels = _quantize_input(image, -zero_point * step, step)
        if any(self._padding):  # oneDNN's own padding with a zero point is a fifth slower
            levels = F.pad(levels, self._padding, value=int(zero_point))

        weights = (self._packed_for(levels.shape), self._scales * step, self._zero_points)
        bias = self._bias - zero_point * step * self._sums
        return torch.ops.onednn.qconv_pointwise(levels, 1.0, 0, *weights, bias, *self._geometry, *_AS_FLOAT)


_AS_FLOAT = (1.0, 0, torch.float32, "none", [], "")
"""oneDNN's arguments for an output in float32 without an activation."""


def _quantize_input(x: Float32[Tensor, " *shape"], low: Tensor, step: Tensor) -> UInt8[Tensor, " *shape"]:
    """Rounds each value to its nearest quantization level. The cast truncates, so half a step is added."""
    return (x - (low - step / 2)).mul_(1 / step).to(torch.int16).to(torch.uint8)
