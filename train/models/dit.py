"""The denoiser: a published video transformer, widened to denoise a geometry-motion latent together with the RGB latent.

Its input channels are [ noisy rgb | first frame | noisy geometry ], 16 each for most bases; its output channels are
[ rgb | geometry ]. Only the first convolution and the last linear layer change. Their new weights start at zero, so at
step 0 the RGB half equals the base model bit for bit, and all new weights still receive gradients.
"""

import copy
from typing import Any, Literal

import torch
from torch import nn

from ...shared.errors import InputError
from .. import bases
from ..bases.base import ImageChannels, Noisy, Text, Times

Transformer = Any
"""A transformer of diffusers: the class that `Base.transformer` names."""


def widen(
    transformer: Transformer,
    extra_in: int = 16,
    extra_out: int = 16,
    *,
    rows: Literal["zero", "copy"] = "zero",
) -> Transformer:
    """Returns the model with `extra_in` more input channels and `extra_out` more output channels.

    New input weights are zero; `rows` makes new output weights zero, or copies of the RGB ones. Exactly three tensors change. All
    others are shared with the given model, because memory would not hold 5 billion weights twice. Raises InputError for a model
    that is widened already, and for unsupported versions of a base.
    """
    base = bases.of(transformer)
    config = transformer.config
    base.check(transformer)
    if has_geometry(transformer):
        raise InputError(
            f"the transformer has {config.out_channels} output channels, expected {base.channels}: is it widened?"
        )
    first = _widen_input(transformer.get_submodule(base.input_layer), extra_in)
    last = _widen_output(transformer.proj_out, base.channels, extra_out, rows, by_channel=base.rows_by_channel)
    wide = _replace_part(_replace_part(transformer, base.input_layer, first), "proj_out", last)
    wide.register_to_config(in_channels=config.in_channels + extra_in, out_channels=base.channels + extra_out)
    return wide


def has_geometry(transformer: Transformer) -> bool:
    """Whether the transformer denoises a geometry-motion latent too."""
    return transformer.config.out_channels > bases.of(transformer).channels


def predict(transformer: Transformer, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
    """Predicts the velocity of the noisy latents (RGB, and geometry if the model has it), in float32."""
    return bases.of(transformer).predict(transformer, noisy, image, text, t)


def _replace_part(module: nn.Module, path: str, part: nn.Module) -> Any:
    """A copy of the module with another part at `path`. All other parts are shared; the given module does not change."""
    replaced: Any = copy.copy(module)
    for members in ("_modules", "_parameters", "_buffers"):
        replaced.__dict__[members] = module.__dict__[members].copy()
    name, _, rest = path.partition(".")
    setattr(replaced, name, _replace_part(module.get_submodule(name), rest, part) if rest else part)
    return replaced


def _widen_input(conv: nn.Module, extra: int) -> nn.Module:
    wide: Any = copy.deepcopy(conv)
    wide.in_channels += extra
    zeros = wide.weight.new_zeros(wide.out_channels, extra, *wide.kernel_size)
    wide.weight = nn.Parameter(torch.cat((wide.weight.detach(), zeros), dim=1))
    return wide


def _widen_output(
    linear: nn.Linear, channels: int, extra: int, rows: Literal["zero", "copy"], *, by_channel: bool
) -> nn.Linear:
    """Adds `extra` output channels to the last linear layer. They follow the old ones, in the base's order of rows."""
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
