"""Checks a layer that calls private functions of torch, which any release may change or remove."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn


def agrees(convert: Callable[[Any], nn.Module], layer: nn.Module, shape: tuple[int, ...], tolerance: float) -> bool:
    """Checks that an optimized layer, `convert(layer)`, runs and matches the original on a random input of `shape`.

    `tolerance` is relative. `layer` must be on the meta device. It gets random weights here, from a generator of its
    own, so that the global random state does not change.
    """
    generator = torch.Generator().manual_seed(0)

    def sample(size: tuple[int, ...]) -> Tensor:
        return torch.randn(size, generator=generator, dtype=torch.float32)

    with torch.device("cpu"), torch.no_grad(), torch.autocast("cpu", enabled=False):
        layer.load_state_dict({name: sample(weight.shape) for name, weight in layer.named_parameters()}, assign=True)
        example = sample(shape)
        expected = layer(example)
        try:
            error = convert(layer)(example) - expected
        except AttributeError, RuntimeError, TypeError:
            return False
        return bool(error.norm() <= tolerance * expected.norm())
