"""Assembles all that the transformer is shown beside the noisy latents: for training, previews and generation alike."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from jaxtyping import Float
from torch import Tensor

from ...shared.clip import KEY_STRIDE
from ...shared.errors import InputError
from ..bases.base import ImageChannels
from ..data.noise import Noise
from ..data.sample import Batch, sent, unit
from .world_model import Models


@dataclass(frozen=True, kw_only=True, eq=False)
class Inputs:
    """What clips are generated from. One image may have several prompts, as guidance needs."""

    first: Float[Tensor, "B H W 3"]
    prompts: Sequence[str]
    values: Mapping[str, Tensor] = field(default_factory=dict)
    """The values of the conditions that are given, by their names."""
    shown: Mapping[str, Tensor] = field(default_factory=dict)
    """For `image` and for a condition, True for the samples that get it. All get what is not named."""
    first_latent: Float[Tensor, "B G C h w"] | None = None
    """The latent of `first`, if it is known already."""


def from_batch(
    models: Models, batch: Batch, noise: Noise, *, caption_dropout: float = 0.0, image_dropout: float = 0.0
) -> Inputs:
    """The inputs of a training batch. Each is dropped at random, and a condition also if its labels are excluded."""
    first = unit(batch.rgb[:, 0])
    host = torch.empty(0)  # a draw that decides about text must not wait for a device
    draws = noise.uniform("caption_dropout", host).tolist()
    prompts = ["" if draw < caption_dropout else caption for draw, caption in zip(draws, batch.captions)]
    shown = {"image": noise.uniform("image_dropout", first) >= image_dropout}
    values = {}
    for name, condition in models.config.conditions.active.items():
        dropout = torch.tensor([condition.dropout_of(prompt) for prompt in prompts])
        is_kept = noise.uniform(f"{name}_dropout", host) >= dropout
        shown[name] = sent(is_kept, first.device) & condition.is_available(batch)
        values[name] = _at_latent_frames(name, condition.from_batch(batch), batch)[:, :: models.config.detail]
    return Inputs(first=first, prompts=prompts, values=values, shown=shown)


def _at_latent_frames(name: str, values: Tensor, batch: Batch) -> Tensor:
    """Returns a condition's values for the latent frames, also if it has given one for every frame."""
    if values.ndim < 2 or len(values) != len(batch.ids):
        raise InputError(
            f"`from_batch` of the condition `{name}` returned the shape {tuple(values.shape)}. It must begin with the "
            f"numbers of samples and of latent frames, which are {tuple(batch.key_depth.shape[:2])}."
        )
    return values[:, ::KEY_STRIDE] if values.shape[1] == batch.rgb.shape[1] else values


def assemble(models: Models, inputs: Inputs, frames: int, noise: Noise, *, blur: bool) -> tuple[ImageChannels, Tensor]:
    """The input channels and the tokens for each prompt. `frames` counts latent frames; see `Base.image_condition` for `blur`."""
    image = models.base.image_condition(models.vae, inputs.first, frames, noise, blur=blur, latent=inputs.first_latent)
    channels = {"image": image}
    for name, condition in models.config.conditions.active.items():
        maps = image.new_zeros(len(image), frames, condition.channels, *image.shape[3:])
        if name in inputs.values:
            maps.copy_(condition.maps(inputs.values[name], *image.shape[3:]))
        channels[name] = maps
    for name, is_shown in inputs.shown.items():
        channels[name] = channels[name] * is_shown[:, None, None, None, None]
    count = len(inputs.prompts)
    context = models.context(inputs.prompts, inputs.first.expand(count, -1, -1, -1))
    return torch.cat(list(channels.values()), dim=2).expand(count, -1, -1, -1, -1), context
