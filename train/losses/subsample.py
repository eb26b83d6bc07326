"""Halves a batch's resolution, which quarters the cost of the losses. They cost more than a small network."""

from dataclasses import replace

import torch
from torch import Tensor

from ..data.noise import Noise
from ..data.sample import Batch
from ..models import pose


def halve(batch: Batch, noise: Noise) -> Batch:
    """Downsamples a batch to half its height and width, and adapts its optical flow and intrinsics.

    It keeps one pixel of every 2 x 2. Which one is random, so that all labels are used and no edge is shifted on
    average.
    """
    row, column = divmod(int(4 * noise.uniform("kept_pixel", torch.empty(0))[0]), 2)
    size = batch.key_depth.shape[2:]
    maps = {}
    for name, value in vars(batch).items():
        if isinstance(value, Tensor) and value.shape[2:4] == size:
            maps[name] = value[:, :, row::2, column::2]

    shift = pose.row(batch.intrinsics, 0, 0, 0.5 - column, 0.5 - row)
    halved = replace(batch, **maps)
    return replace(
        halved,
        flow=halved.flow / 2,
        key_flow=halved.key_flow / 2,
        intrinsics=(batch.intrinsics + shift) / 2,
        frame_intrinsics=(batch.frame_intrinsics + shift) / 2,
    )
