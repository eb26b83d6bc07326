"""Builds the renderer, and loads its weights."""

from pathlib import Path

import torch
from safetensors.torch import load_file

from ....shared.clip import KEY_STRIDE
from ....shared.errors import InputError
from ...config import ModelConfig
from ...saved import upgrade
from .network import Renderer


def build_renderer(config: ModelConfig, channels: int, cell: int, weights: Path) -> Renderer:
    """Builds the network that sharpens generated videos, and loads the file `weights` if it exists.

    `channels` is the number of latent channels, and `cell` the VAE's spatial downsampling factor.
    """
    with torch.device("cpu"):  # it is small: every rank can read it
        renderer = Renderer(channels, config.detail * cell, config.detail * KEY_STRIDE)

    if weights.exists():
        state = {upgrade.rename_renderer_weight(name): value for name, value in load_file(weights).items()}
        expected_shapes = {name: value.shape for name, value in renderer.state_dict().items()}
        if {name: value.shape for name, value in state.items()} != expected_shapes:
            raise InputError(
                f"{weights}: is not a renderer for model.detail={config.detail}; use the value in the base's "
                "model.yaml, or remove the renderer's folder from the base to train a new renderer"
            )
        renderer.load_state_dict(state)
    return renderer
