"""Widens a published video transformer, so that it denoises a geometry-motion latent together with the RGB latent.

Its input channels are [ noisy rgb | first frame | conditions | noisy geometry ]; the paper has no conditions, and most
bases have 16 channels of each of the others. Its output channels are [ rgb | geometry ]. Only the first convolution and
the last linear layer change. The new input weights start at zero, so at step 0 the RGB half equals the base model bit
for bit, and all new weights still receive gradients.
"""

import copy
from collections.abc import Mapping
from typing import Any, Literal

import torch
from torch import Tensor, nn

from ...shared.errors import InputError
from .. import bases
from ..bases.base import ImageChannels, Noisy, Text, Times
from ..config import Conditions

Transformer = Any
"""A transformer of diffusers: the class that `Base.transformer` names."""


def widen(
    transformer: Transformer,
    extra_in: int = 16,
    extra_out: int = 16,
    *,
    rows: Literal["zero", "copy"] = "zero",
) -> Transformer:
    """Adds input and output channels to a video transformer, so that it can also denoise a geometry latent.

    New input weights are zero; `rows` makes new output weights zero, or copies of the RGB ones. Exactly three tensors
    change. The other layers are shared with the given model, because memory would not hold 5 billion weights twice.
    Raises InputError for a model that is widened already, and for unsupported versions of a base.
    """
    base = bases.of(transformer)
    base.check(transformer)
    if has_geometry(transformer):
        raise InputError(
            f"the transformer has {transformer.config.out_channels} output channels, expected {base.channels}. "
            "It seems to have been widened with geometry channels already; use the original base model."
        )

    weight = _input_weight(transformer)
    wide = _with_input_weights(transformer, weight, _zeros_like(weight, extra_in))
    last = _widen_output(transformer.proj_out, base.channels, extra_out, rows, by_channel=base.rows_by_channel)
    wide = _replace_submodule(wide, "proj_out", last)
    wide.register_to_config(out_channels=base.channels + extra_out)
    return wide


def remove_conditions(transformer: Transformer, conditions: Conditions) -> tuple[Transformer, dict[str, Tensor]]:
    """Removes the input channels of extra conditions, such as the camera path, from the transformer's first layer.

    Returns the narrower transformer and the removed weights by condition name, which `add_conditions` can restore.
    """
    sizes = {name: condition.channels for name, condition in conditions.active.items()}
    if not sizes:
        return transformer, {}

    weight = _input_weight(transformer)
    base = bases.of(transformer)
    start = base.channels + base.image_channels
    end = start + sum(sizes.values())
    expected = end + transformer.config.out_channels - base.channels
    if weight.shape[1] != expected:
        raise InputError(
            f"the transformer has {weight.shape[1]} input channels, expected {expected} with the conditions "
            f"{', '.join(sizes)}: install the version of their plug-in package that the model was trained with"
        )

    removed = dict(zip(sizes, weight[:, start:end].split(list(sizes.values()), dim=1)))
    return _with_input_weights(transformer, weight[:, :start], weight[:, end:]), removed


def add_conditions(
    transformer: Transformer, conditions: Conditions, trained_weights: Mapping[str, Tensor]
) -> Transformer:
    """Returns the transformer with additional input channels for conditions such as the camera path.

    The new weights are zero, unless `trained_weights` has them under the condition's name.
    """
    if not conditions.active:
        return transformer

    weight = _input_weight(transformer)
    base = bases.of(transformer)
    start = base.channels + base.image_channels
    added_weights = [
        trained_weights.get(name, _zeros_like(weight, condition.channels))
        for name, condition in conditions.active.items()
    ]
    return _with_input_weights(transformer, weight[:, :start], *added_weights, weight[:, start:])


def has_geometry(transformer: Transformer) -> bool:
    """Whether the transformer denoises a geometry-motion latent too."""
    return transformer.config.out_channels > bases.of(transformer).channels


def predict(transformer: Transformer, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
    """Predicts the velocity of the noisy latents (RGB, and geometry if the model has it), in float32."""
    return bases.of(transformer).predict(transformer, noisy, image, text, t)


def _replace_submodule(module: nn.Module, path: str, replacement: nn.Module) -> Any:
    """Returns a shallow copy of a module in which the submodule at the dotted `path` is replaced."""
    replaced: Any = copy.copy(module)
    for attribute in ("_modules", "_parameters", "_buffers"):
        replaced.__dict__[attribute] = module.__dict__[attribute].copy()

    name, _, rest = path.partition(".")
    setattr(replaced, name, _replace_submodule(module.get_submodule(name), rest, replacement) if rest else replacement)
    return replaced


def _input_weight(transformer: Transformer) -> Tensor:
    return transformer.get_submodule(bases.of(transformer).input_layer).weight.detach()


def _zeros_like(weight: Tensor, channels: int) -> Tensor:
    return weight.new_zeros(len(weight), channels, *weight.shape[2:])


def _with_input_weights(transformer: Transformer, *weights: Tensor) -> Transformer:
    """Returns a shallow copy of the transformer whose first convolution has `weights`, joined along input channels."""
    path = bases.of(transformer).input_layer
    conv = copy.deepcopy(transformer.get_submodule(path))
    conv.weight = nn.Parameter(torch.cat(weights, dim=1))
    conv.in_channels = conv.weight.shape[1]

    changed = _replace_submodule(transformer, path, conv)
    changed.register_to_config(in_channels=conv.in_channels)
    return changed


def _widen_output(
    linear: nn.Linear, channels: int, extra: int, rows: Literal["zero", "copy"], *, by_channel: bool
) -> nn.Linear:
    """Returns a copy of the transformer's output layer that predicts `channels + extra` latent channels.

    Args:
        rows: How the new channels' weights start: as zeros, or as copies of those of the first `extra` channels.
        by_channel: Whether the layer's outputs are ordered (channel, patch pixel), rather than (patch pixel, channel).
    """
    wide = copy.deepcopy(linear)
    pixels = linear.out_features // channels
    axis = 0 if by_channel else 1
    wide.out_features += extra * pixels

    for name in ("weight", "bias"):
        old = getattr(linear, name).detach().unflatten(0, (channels, pixels) if by_channel else (pixels, channels))
        shape = [extra if index == axis else size for index, size in enumerate(old.shape)]
        new = old.narrow(axis, 0, extra) if rows == "copy" else old.new_zeros(shape)
        setattr(wide, name, nn.Parameter(torch.cat((old, new), dim=axis).flatten(0, 1)))
    return wide
