"""Halves a batch's resolution for training the motion branch, whose losses would cost more than the branch itself."""

from dataclasses import replace

import torch
from torch import Tensor

from ...data.noise import Noise
from ...data.sample import Batch
from ...models import pose


def halve(batch: Batch, noise: Noise) -> Batch:
    """Downsamples a batch to half its height and width, and adapts its optical flow and intrinsics.

    It keeps every second row and column. Even or odd ones are chosen at random, because a fixed choice would shift
    edges and never train on the other pixels.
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
