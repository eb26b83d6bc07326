"""Shortcuts through diffusers and torch that save time and change no result, as `test_shortcuts.py` checks."""

from importlib import import_module

import torch
from diffusers.models.autoencoders.autoencoder_kl_cogvideox import CogVideoXResnetBlock3D
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils._python_dispatch import TorchDispatchMode, is_in_torch_dispatch_mode

ADAM = import_module("torch.optim.adam")
PLAIN_UPDATE = ADAM._single_tensor_adam
PLAIN_FORWARD = CogVideoXResnetBlock3D.forward


def install() -> None:
    CogVideoXResnetBlock3D.forward = _skip_empty_branch
    ADAM._single_tensor_adam = _update_local_shards


def _skip_empty_branch(block, inputs, *arguments, **options):
    """Runs a residual block of the VAE, but leaves its branch out if that ends in a convolution with weights of 0.

    All branches of the tiny models' VAE do, and they take most of its time. A branch still runs if it may be trained,
    if it is not on the CPU, or if its operators are being counted.
    """
    last = block.conv2.conv
    must_run = last.weight.requires_grad or inputs.device.type != "cpu" or is_in_torch_dispatch_mode()
    if must_run or last.weight.any() or last.bias.any():
        return PLAIN_FORWARD(block, inputs, *arguments, **options)

    outputs = inputs if block.in_channels == block.out_channels else block.conv_shortcut(inputs)
    return outputs.contiguous(), {}


def _update_local_shards(weights, gradients, means, variances, *arguments, **options):
    """Runs Adam on this rank's shards if all tensors are sharded alike, because each operator of DTensor is slow."""
    lists = weights, gradients, means, variances
    if all(map(_are_sharded_alike, zip(*lists))):
        lists = [[tensor.to_local() for tensor in tensors] for tensors in lists]
    PLAIN_UPDATE(*lists, *arguments, **options)


def _are_sharded_alike(tensors) -> bool:
    if not all(isinstance(tensor, DTensor) and tensor.device.type == "cpu" for tensor in tensors):
        return False
    return len({(tensor.device_mesh, tensor.placements, tensor.shape) for tensor in tensors}) == 1


class CachedShapes(TorchDispatchMode):
    """Remembers the shapes that operators return on the device `meta`, where torch derives them slowly in Python."""

    def __init__(self):
        super().__init__()
        self._results = {}

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        first = args[0][0] if operator is torch.ops.aten.cat.default else next(iter(args), None)
        if types or operator.is_view or not _is_meta(first):
            return operator(*args, **kwargs)

        key = operator, _describe(args), _describe(list(kwargs.items()))
        if key in self._results:
            shape, strides, dtype = self._results[key]
            return torch.empty_strided(shape, strides, dtype=dtype, device="meta")

        result = operator(*args, **kwargs)
        is_pure = _is_meta(result) and not operator._schema.is_mutable
        if is_pure and result.untyped_storage() is not first.untyped_storage():
            self._results[key] = _describe(result)
        return result


def _is_meta(value) -> bool:
    return type(value) in (Tensor, nn.Parameter) and value.is_meta


def _describe(value):
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_describe, value))
    return type(value), value
