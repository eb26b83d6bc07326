"""All that the rest of the trainer knows of the renderer: how it is built, trained and used."""

from pathlib import Path

import torch
from safetensors.torch import load_file

from shared.clip import KEY_STRIDE
from shared.errors import InputError
from train import upgrade
from train.config import ModelConfig
from train.renderer.labels import annotate
from train.renderer.losses import weighted_losses
from train.renderer.network import Renderer

__all__ = ["Renderer", "annotate", "build", "weighted_losses"]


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
