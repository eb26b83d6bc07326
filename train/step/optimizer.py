"""The optimizer: AdamW, whose two running means of each weight can be kept in 8 bits, or Muon."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn

from ..config import Adam, Phase
from .muon import Muon


def build(
    config: Adam,
    phase: Phase,
    parameters: Iterable[nn.Parameter],
    *,
    networks: Iterable[nn.Module],
    fused: bool,
    dtype: torch.dtype,
) -> torch.optim.Optimizer:
    """Builds a phase's optimizer for `parameters`, which `networks` own. `fused` updates all weights in one kernel; the 8-bit
    optimizer is always compiled. `dtype` is the precision of Muon's matrix products."""
    options = {"lr": phase.learning_rate, "betas": config.betas, "weight_decay": config.weight_decay}
    if config.bits == 8:
        from torchao.optim import AdamW8bit  # pyright: ignore[reportMissingImports]

        return AdamW8bit(parameters, **options)
    if phase.optimizer == "muon":
        return Muon(parameters, networks, dtype, **options, fused=fused)
    return torch.optim.AdamW(parameters, **options, fused=fused)


def set_rate(optimizer: torch.optim.Optimizer, learning_rate: float) -> None:
    for group in optimizer.param_groups:
        if isinstance(group["lr"], Tensor):  # compiled code reads it there
            group["lr"].fill_(learning_rate)
        else:
            group["lr"] = learning_rate


def create_state(optimizer: torch.optim.Optimizer, parameters: Iterable[nn.Parameter]) -> None:
    """Creates what the optimizer keeps of these parameters, by a step that changes none of them."""
    chosen = list(parameters)
    learning_rate = float(optimizer.param_groups[0]["lr"])
    set_rate(optimizer, 0.0)
    for parameter in chosen:
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    for parameter in chosen:
        parameter.grad = None
    set_rate(optimizer, learning_rate)


def restore_quantized(mean: Any, values: Tensor, scale: Tensor) -> None:
    """Sets an 8-bit running mean to what it was, from its dequantized values and the scales of its blocks.

    `copy_` would choose new scales, and so round the values again.
    """
    mean.scale.copy_(scale)
    scaled = values.to(mean.device).view(len(scale), -1) / mean.scale[:, None]
    mean.codes.copy_(torch.bucketize(scaled, (mean.qmap[1:] + mean.qmap[:-1]) / 2).view_as(mean.codes))
