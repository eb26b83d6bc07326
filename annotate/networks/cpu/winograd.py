"""Winograd 3x3 convolutions (arXiv 1509.09308) in float32, from the NNPACK in some releases of torch."""

from functools import cache

import torch
import torch.nn.functional as F
from jaxtyping import Float32
from torch import Tensor, nn

from . import self_test

MIN_CHANNELS = 64
"""The fewest channels of a convolution that is converted.

With fewer, transforming the tiles costs more than it saves.
"""


def is_fast() -> bool:
    """Whether Winograd's algorithm works and beats oneDNN on this CPU. NNPACK has no kernels for AVX-512."""
    return torch.backends.cpu.get_cpu_capability() == "AVX2" and _kernels_work()


@cache
def _kernels_work() -> bool:
    nnpack = getattr(torch.backends, "nnpack", None)
    if nnpack is None or not nnpack.is_available():  # this also initializes NNPACK
        return False
    layer = nn.Conv2d(MIN_CHANNELS, MIN_CHANNELS, 3, padding=1, padding_mode="replicate", device="meta")
    return self_test.agrees(Conv2d, layer, (1, MIN_CHANNELS, 8, 8), tolerance=1e-3)


def convert(*nets: nn.Module) -> None:
    """Replaces wide 3x3 convolutions with replicate padding by faster Winograd convolutions, which need a CPU."""
    for net in nets:
        for name, layer in net.named_children():
            if type(layer) is nn.Conv2d and _can_convert(layer):
                setattr(net, name, Conv2d(layer))
            else:
                convert(layer)


def _can_convert(layer: nn.Conv2d) -> bool:
    is_plain = layer.stride == layer.dilation == layer.padding == (1, 1) and layer.groups == 1
    is_wide = min(layer.in_channels, layer.out_channels) >= MIN_CHANNELS
    return is_plain and is_wide and layer.kernel_size == (3, 3) and layer.padding_mode == "replicate"


class Conv2d(nn.Module):
    """A 3x3 convolution with replicate padding that uses NNPACK's Winograd kernel. Its output is channels first."""

    def __init__(self, layer: nn.Conv2d) -> None:
        super().__init__()
        self._weight = layer.weight.detach().contiguous()
        self._bias = layer.bias

    def forward(self, x: Float32[Tensor, "B I H W"]) -> Float32[Tensor, "B O H W"]:
        padded = F.pad(x.contiguous(), (1, 1, 1, 1), "replicate")
        # NNPACK takes another algorithm for a batch, which rounds differently
        outputs = [torch._nnpack_spatial_convolution(image, self._weight, self._bias, 0) for image in padded.split(1)]
        return outputs[0] if len(outputs) == 1 else torch.cat(outputs)
