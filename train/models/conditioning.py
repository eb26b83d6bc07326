"""Builds the transformer's conditioning inputs, in the same way for training, previews and generation."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import torch
from jaxtyping import Float
from torch import Tensor

from ...shared.clip import KEY_STRIDE
from ...shared.errors import InputError
from ..bases.base import ImageChannels
from ..data.noise import Noise
from ..data.sample import Batch, copy_to_device, normalize_rgb
from .world_model import Models


@dataclass(frozen=True, kw_only=True, eq=False)
class Inputs:
    """The conditioning of video generation: first frames, prompts, and optional conditions such as a camera path.

    One image may have several prompts, as classifier-free guidance needs.
    """

    first: Float[Tensor, "B H W 3"]
    prompts: Sequence[str]
    values: Mapping[str, Tensor] = field(default_factory=dict)
    """The values of the conditions that are given, by their names."""
    shown: Mapping[str, Tensor] = field(default_factory=dict)
    """For `image` or a condition, a mask of the samples that receive it. Without an entry, all samples do."""
    first_latent: Float[Tensor, "B G C h w"] | None = None
    """The latent of `first`, if it is known already."""


def from_batch(
    models: Models, batch: Batch, noise: Noise, *, caption_dropout: float = 0.0, image_dropout: float = 0.0
) -> Inputs:
    """Builds the conditioning of a training batch (first frames, prompts and others), with random condition dropout.

    A condition is also dropped where a sample has no usable labels for it, such as a camera path without poses.
    """
    first_frame = normalize_rgb(batch.rgb[:, 0])
    on_cpu = torch.empty(0)  # a draw that decides about text must not wait for a device
    draws = noise.uniform("caption_dropout", on_cpu).tolist()
    prompts = ["" if draw < caption_dropout else caption for draw, caption in zip(draws, batch.captions)]
    shown = {"image": noise.uniform("image_dropout", first_frame) >= image_dropout}

    values = {}
    for name, condition in models.config.conditions.active.items():
        dropout = torch.tensor([condition.dropout_of(prompt) for prompt in prompts])
        is_kept = noise.uniform(f"{name}_dropout", on_cpu) >= dropout
        shown[name] = copy_to_device(is_kept, first_frame.device) & condition.is_available(batch)
        values[name] = _select_latent_frames(name, condition.from_batch(batch), batch)[:, :: models.config.detail]
    return Inputs(first=first_frame, prompts=prompts, values=values, shown=shown)


def _select_latent_frames(name: str, values: Tensor, batch: Batch) -> Tensor:
    """Checks the shape of a conditioning tensor, and subsamples it to the latent frames if it covers every frame."""
    if values.ndim < 2 or len(values) != len(batch.ids):
        raise InputError(
            f"`from_batch` of the condition `{name}` returned the shape {tuple(values.shape)}. It must begin with the "
            f"numbers of samples and of latent frames, which are {tuple(batch.key_depth.shape[:2])}."
        )
    return values[:, ::KEY_STRIDE] if values.shape[1] == batch.rgb.shape[1] else values


def assemble(models: Models, inputs: Inputs, frames: int, noise: Noise, *, blur: bool) -> tuple[ImageChannels, Tensor]:
    """Encodes the conditioning inputs for the transformer, with one row for each prompt.

    `frames` is the number of latent frames. `blur` adds noise to the first frame if the base model was trained so.

    Returns the extra input channels (the first frame, then the other conditions) and the context tokens for attention.
    """
    image = models.base.image_condition(models.vae, inputs.first, frames, noise, blur=blur, latent=inputs.first_latent)
    channels = {"image": image}
    for name, condition in models.config.conditions.active.items():
        maps = image.new_zeros(len(image), frames, condition.channels, *image.shape[3:])
        if name in inputs.values:
            maps.copy_(condition.maps(inputs.values[name], *image.shape[3:]))
        channels[name] = maps

    # A dropped input is represented by zeros.
    for name, is_shown in inputs.shown.items():
        channels[name] = channels[name] * is_shown[:, None, None, None, None]

    num_prompts = len(inputs.prompts)
    context = models.context(inputs.prompts, inputs.first.expand(num_prompts, -1, -1, -1))
    return torch.cat(list(channels.values()), dim=2).expand(num_prompts, -1, -1, -1, -1), context
