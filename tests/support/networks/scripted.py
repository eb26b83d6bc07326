"""TorchScript files that stand in for the networks of `evaluate model`."""

import warnings
from pathlib import Path

import torch
from torch import Tensor, nn


class _MeanColor(nn.Module):
    def forward(self, pixels: Tensor) -> Tensor:
        return pixels.float().flatten(2).mean(-1)


class _Blend(nn.Module):
    def forward(self, before: Tensor, after: Tensor) -> Tensor:
        return (before + after) / 2


def mean_color(path: Path) -> str:
    """Writes a network whose features are the mean color of a frame or a video."""
    return save(_MeanColor(), path)


def blend(path: Path) -> str:
    """Writes an interpolator that averages two frames."""
    return save(_Blend(), path)


def save(network: nn.Module, path: Path) -> str:
    # torch calls the format deprecated, and 2.16 has only this private function.
    with warnings.catch_warnings(action="ignore"):
        torch.jit._script.script(network).save(str(path))
    return str(path)
