"""DETR with a ResNet-50 (arXiv 2005.12872), by `transformers`.

The published configuration names a backbone of timm, which needs torchvision. The ResNet of `transformers` is the same
network under other key names, so the weights are renamed here.
"""

import re
from typing import Any

import torch
from torch import nn
from torch.nn.utils.fusion import fuse_conv_bn_weights

from .cpu import int8
from .loading import Weights, load_strictly, read_state_dict

_COCO = dict(enumerate(("person", "bicycle", "car", "motorcycle", "airplane", "bus", "train", "truck", "boat"), 1))
_COCO |= dict(enumerate(("bird", "cat", "dog", "horse", "sheep", "cow", "elephant", "bear", "zebra", "giraffe"), 16))
_COCO |= dict(enumerate(("frisbee", "skis", "snowboard", "sports ball", "kite", "baseball bat"), 34))
_COCO |= dict(enumerate(("skateboard", "surfboard", "tennis racket"), 41))
"""The categories of objects that can move, among COCO's 91."""

_RENAMED = (
    (r"backbone\.conv_encoder\.", "backbone."),
    (r"backbone\.model\.conv1", "backbone.model.embedder.embedder.convolution"),
    (r"backbone\.model\.bn1", "backbone.model.embedder.embedder.normalization"),
    (r"\.layer(\d)\.", lambda match: f".encoder.stages.{int(match[1]) - 1}.layers."),
    (r"\.conv(\d)\.", lambda match: f".layer.{int(match[1]) - 1}.convolution."),
    (r"\.bn(\d)\.", lambda match: f".layer.{int(match[1]) - 1}.normalization."),
    (r"downsample\.0", "shortcut.convolution"),
    (r"downsample\.1", "shortcut.normalization"),
    (r"out_proj", "o_proj"),
    (r"\.mlp\.fc", ".fc"),
)
"""Substitutions that normalize the keys of the published file and of every version of `transformers`."""
_NORM_EPS = 1e-5


class Detr(nn.Module):
    """The DETR object detector with a ResNet-50 backbone, for the categories of COCO."""

    def __init__(self) -> None:
        super().__init__()
        from transformers import DetrConfig, DetrForObjectDetection, ResNetConfig

        config = DetrConfig(
            backbone_config=ResNetConfig(out_features=["stage4"]),  # pyright: ignore[reportCallIssue]
            id2label={number: _COCO.get(number, f"category {number}") for number in range(91)},
        )
        self.model = DetrForObjectDetection(config)

    def load_checkpoint(self, weights: Weights) -> "Detr":
        """Loads the published DETR weights under the key names that the installed `transformers` uses.

        Raises InputError if keys or shapes do not match.
        """
        state, name = read_state_dict(weights)
        model_keys = {_normalize_key(key): key for key in self.model.state_dict()}
        renamed_state = {
            model_keys.get(_normalize_key(key), key): state[key]
            for key in state
            if not key.endswith("num_batches_tracked")
        }
        load_strictly(self.model, renamed_state, name)
        return self

    def tune_for_cpu(self) -> None:
        """Speeds DETR up for a CPU, in place: fuses its batch norms and, if the CPU supports it, quantizes it to int8.

        The heads for boxes and classes stay float32.
        """
        for layer in list(self.model.modules()):
            if hasattr(layer, "convolution"):
                _fold_normalization(layer)
        self.model.to(memory_format=torch.channels_last)  # pyright: ignore[reportCallIssue]
        if int8.is_fast():
            int8.quantize(self.model.model)


def _fold_normalization(layer: Any) -> None:
    """Fuses the frozen batch normalization of a ResNet layer into its convolution, in place."""
    convolution = layer.convolution
    norm = layer.normalization
    convolution.weight, convolution.bias = fuse_conv_bn_weights(
        convolution.weight, convolution.bias, norm.running_mean, norm.running_var, _NORM_EPS, norm.weight, norm.bias
    )
    layer.normalization = nn.Identity()


def _normalize_key(key: str) -> str:
    for pattern, replacement in _RENAMED:
        key = re.sub(pattern, replacement, key)
    return key
