"""LoRA adapters on the transformer's attention, by peft. The widened first and last layers are trained fully."""

import copy
from typing import Any

from peft import LoraConfig
from peft.tuners.lora import LoraLayer
from torch import nn

from .. import bases
from .dit import Transformer

ADAPTED = ["to_q", "to_k", "to_v", "to_out.0"]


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
    return nn.ModuleList([*adapters, *widened_layers(transformer).values()])


def _adapted_layers(transformer: Transformer) -> list[Any]:
    return [layer for layer in transformer.modules() if isinstance(layer, LoraLayer)]


def widened_layers(transformer: Transformer) -> dict[str, nn.Module]:
    """Returns the first and the last layer, which have new channels for the geometry latent, by their names."""
    return {name: transformer.get_submodule(name) for name in (bases.of(transformer).input_layer, "proj_out")}
