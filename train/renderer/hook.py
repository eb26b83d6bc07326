"""All that the rest of the trainer knows of the renderer: how it is built, trained and used."""

from collections.abc import Callable
from pathlib import Path

import torch
from jaxtyping import Float
from safetensors.torch import load_file
from torch import Tensor

from shared.clip import KEY_STRIDE, AnnotatedClip, Clip
from shared.errors import InputError
from train import upgrade
from train.config import ModelConfig
from train.data.sample import Predicted
from train.renderer import labels
from train.renderer.losses import weighted_losses
from train.renderer.network import Renderer

__all__ = ["Renderer", "build", "render_clip", "weighted_losses"]


def build(config: ModelConfig, channels: int, cell: int, weights: Path | None) -> Renderer | None:
    """Builds the model's renderer, if it has one, with the weights of this file or else with new ones."""
    if not config.renderer:
        return None
    with torch.device("cpu"):  # it is small: every rank can read it
        renderer = Renderer(channels, config.detail * cell, config.detail * KEY_STRIDE)
    if weights is not None:
        state = {upgrade.rename_renderer_weight(name): value for name, value in load_file(weights).items()}
        expected = {name: value.shape for name, value in renderer.state_dict().items()}
        if {name: value.shape for name, value in state.items()} != expected:
            raise InputError(
                f"{weights}: is not a renderer for model.detail={config.detail}; take the value that its model.yaml names, "
                "or remove its folder to train a new one"
            )
        renderer.load_state_dict(state)
    return renderer


def render_clip(
    renderer: Renderer,
    first: Float[Tensor, "H W 3"],
    z0: Float[Tensor, "1 F Z h w"],
    decoded: Float[Tensor, "1 T H W 3"],
    predicted: Predicted,
    clip_of: Callable[[Float[Tensor, "T H W 3"]], Clip],
    *,
    keep_video: bool,
) -> AnnotatedClip:
    """Renders a clip and its labels from the first frame. With `keep_video` its frames are the VAE's, `decoded`."""
    geometry, rendered = renderer(first[None], z0, decoded, predicted)
    rgb = decoded[0] if keep_video else torch.cat((first[None], rendered.video[0, 1:]))
    return labels.annotate(clip_of(rgb), geometry, rendered)
