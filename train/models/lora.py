"""LoRA adapters on the transformer's attention, by peft. The widened first and last layers are trained fully."""

import copy
from pathlib import Path
from typing import Any

import diffusers
from peft import LoraConfig
from peft.tuners.lora import LoraLayer
from peft.utils import get_peft_model_state_dict
from safetensors.torch import save_file
from torch import nn

from .. import bases
from .dit import Transformer

ADAPTED = ["to_q", "to_k", "to_v", "to_out.0"]
WIDENED = "widened.safetensors"


def add(transformer: Transformer, rank: int) -> Transformer:
    """Adds adapters to every attention layer, in place. Before training they change nothing."""
    transformer.add_adapter(LoraConfig(r=rank, lora_alpha=rank, target_modules=ADAPTED))
    return transformer


def merge(transformer: Transformer) -> Transformer:
    """Returns a copy of the transformer with its LoRA adapters merged into the weights, or itself if it has none."""
    if not _adapted_layers(transformer):
        return transformer
    merged = copy.deepcopy(transformer)
    merged.fuse_lora()
    merged.unload_lora()
    return merged


def trainable(transformer: Transformer) -> nn.Module:
    """Returns the modules to train: the LoRA adapters and the first and last layers, or without LoRA all of them."""
    layers = _adapted_layers(transformer)
    if not layers:
        return transformer
    adapters = [adapter for layer in layers for adapter in (layer.lora_A, layer.lora_B)]
    return nn.ModuleList([*adapters, *_widened_layers(transformer).values()])


def save(transformer: Transformer, pipeline: str, folder: Path) -> None:
    """Saves the LoRA adapters in diffusers' format, and the fully trained first and last layers in a file beside them.

    `pipeline` is the name of the diffusers pipeline whose `load_lora_weights` will read the adapters.
    """
    layers = get_peft_model_state_dict(transformer)
    getattr(diffusers, pipeline).save_lora_weights(folder, transformer_lora_layers=layers)

    widened = {
        f"{name}.{key}": value.contiguous()
        for name, layer in _widened_layers(transformer).items()
        for key, value in layer.state_dict().items()
    }
    save_file(widened, folder / WIDENED)


def _adapted_layers(transformer: Transformer) -> list[Any]:
    return [layer for layer in transformer.modules() if isinstance(layer, LoraLayer)]


def _widened_layers(transformer: Transformer) -> dict[str, nn.Module]:
    return {name: transformer.get_submodule(name) for name in (bases.of(transformer).input_layer, "proj_out")}
