"""Pre- and post-processes frames for ZoeDepth (arXiv 2302.12288) of `transformers`, and speeds it up on a CPU."""

import functools
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn.functional import interpolate, pad

from . import int8

NUM_PIXELS_ON_CPU = 256 * 384
"""The input area on a CPU, in pixels.

It gives depth as good as the processor's size in half the time; less is far worse.
"""
MARGIN_PX = 16
"""The input has a mirrored margin of one patch: the network's outermost three pixels are off by up to a tenth."""
MIN_OUTDOOR_SHARE = 0.2
"""A clip is outdoors if this share of its frames is.

The classifier often takes a street for a room, and rarely the reverse.
"""
SIDE_MULTIPLE = 32
"""The number that the input's height and width must be multiples of."""


class Prediction(NamedTuple):
    depth: Float[Tensor, "B H W"]
    """Depth in meters."""
    head_logits: Float[Tensor, "B heads"] | None
    """How well each metric head suits each frame: indoors or outdoors. None for a model with one head."""


def choose_head(net: Any, votes: Sequence[int]) -> int:
    """Chooses ZoeDepth's indoor or outdoor head for a whole clip, given the head that each frame voted for."""
    by_max_depth = sorted(set(votes), key=lambda head: net.config.bin_configurations[head]["max_depth"])
    is_outdoors = votes.count(by_max_depth[-1]) >= MIN_OUTDOOR_SHARE * len(votes)
    return by_max_depth[-1] if is_outdoors else by_max_depth[0]


@contextmanager
def use_head(net: Any, head: int) -> Iterator[None]:
    """Forces ZoeDepth to use one metric head (indoor or outdoor) within this block, overriding its classifier."""

    def overrule(module: torch.nn.Module, inputs: Any, logits: Tensor) -> Tensor:
        forced = torch.zeros_like(logits)
        forced[:, head] = 1
        return forced

    with net.metric_head.mlp_classifier.register_forward_hook(overrule):
        yield


def tune_for_cpu(net: Any) -> None:
    """Speeds ZoeDepth up for a CPU, in place, with int8 layers and cached position biases.

    The metric head stays float32, because quantized depth turns smooth surfaces into stairs.
    """
    if int8.is_fast():
        int8.quantize(net.backbone, net.neck, net.relative_head)
    for parameter in net.parameters():  # while one tensor is mapped from the file, the whole file stays in memory
        parameter.data = parameter.data.clone()
    net.to(memory_format=torch.channels_last)
    for module in net.modules():
        if type(module).__name__ == "BeitRelativePositionBias":  # its output depends only on the size of the frame
            module.forward = functools.lru_cache(maxsize=1)(module.forward)


def predict(net: Any, processor: Any, rgb: UInt8[np.ndarray, "B H W 3"]) -> Prediction:
    """Predicts metric depth with ZoeDepth, at the resolution and with the padding of its published image processor."""
    outputs = net(**processor(images=list(rgb), return_tensors="pt").to(net.device))
    depth = without_padding(outputs.predicted_depth, (rgb.shape[1], rgb.shape[2]), processor.do_pad)
    return Prediction(depth, outputs.domain_logits)


def predict_small(net: Any, processor: Any, rgb: UInt8[np.ndarray, "B H W 3"]) -> Prediction:
    """Predicts metric depth with ZoeDepth at a reduced resolution and with little padding, to save time on a CPU."""
    height, width = (side - 2 * MARGIN_PX for side in small_size(rgb.shape[1], rgb.shape[2]))
    options = {"do_pad": False, "keep_aspect_ratio": False, "size": {"height": height, "width": width}}
    images = processor(images=list(rgb), return_tensors="pt", **options).pixel_values
    outputs = net(pad(images, (MARGIN_PX,) * 4, "reflect"))
    inner = outputs.predicted_depth[:, None, MARGIN_PX:-MARGIN_PX, MARGIN_PX:-MARGIN_PX]
    return Prediction(interpolate(inner, rgb.shape[1:3], mode="bilinear")[:, 0], outputs.domain_logits)


def small_size(height: int, width: int) -> tuple[int, int]:
    """Returns the reduced height and width at which `predict_small` runs ZoeDepth, including the margin."""
    scale = math.sqrt(NUM_PIXELS_ON_CPU / (height * width))
    rows, columns = (SIDE_MULTIPLE * max(round(side * scale / SIDE_MULTIPLE), 2) for side in (height, width))
    return rows, columns


def without_padding(depth: Float[Tensor, "B h w"], size: tuple[int, int], padded: bool) -> Float[Tensor, "B H W"]:
    """Resizes ZoeDepth's output to the frame size, and crops the padding that the image processor added.

    The processor's own method for this needs torchvision.
    """
    top, left = (int(3 * math.sqrt(side / 2)) if padded else 0 for side in size)
    resized = interpolate(depth[:, None], (size[0] + 2 * top, size[1] + 2 * left), mode="bilinear")
    return resized[:, 0, top : top + size[0], left : left + size[1]]
