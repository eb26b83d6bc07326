"""The optimizer of a phase: AdamW with 32-bit or 8-bit state, or Muon, with its learning rates and the EMA."""

from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from .. import stages
from ..config import Adam, Phase, ScheduledPhase
from . import parallel, update_check
from .muon import Muon
from .networks import Networks


class Optimizer:
    """Wraps the torch optimizer of one training phase with gradient clipping, a learning rate schedule and the EMA.

    Its methods take steps that are counted from the start of the run.
    """

    def __init__(self, parameters: list[nn.Parameter], networks: Networks, phase: ScheduledPhase, config: Adam) -> None:
        self.parameters = parameters
        self.networks = networks
        self.phase = phase
        self.config = config
        self.torch_optimizer = build(config, phase.options, parameters, networks=networks)
        self._check: update_check.UpdateCheck | None = None

    def clip_gradient(self, batch_weight: float) -> float:
        """Rescales the gradient to a mean over the readable samples, and clips it. Returns its norm before clipping."""
        if batch_weight and batch_weight != self.phase.batch:
            for parameter in self.parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(self.phase.batch / batch_weight)
        return float(parallel.clip(self.parameters, self.config.max_norm))

    def learning_rate_at(self, step: int) -> float:
        """Returns the learning rate at `step`: a linear warm-up, a constant rate, then a linear cooldown."""
        phase_step = step - self.phase.steps.start
        warmup = (phase_step + 1) / max(1, self.config.warmup_steps)
        return self.phase.options.learning_rate * min(warmup, self.phase.options.cooling(phase_step))

    def step(self, step: int, learning_rate: float) -> None:
        """Takes an optimizer step at this learning rate.

        In the first steps of a training phase, it raises InputError if a tensor that should change does not.
        """
        set_rate(self.torch_optimizer, learning_rate)
        if step == self.phase.steps.start:
            modules = stages.trainable(self.phase.stage, self.networks.models)
            self._check = update_check.UpdateCheck(modules, self.torch_optimizer, self.networks.world)
        elif step >= self.phase.steps.start + update_check.NUM_STEPS:
            self._check = None
        with self._check.step(f"step {step}: the stage `{self.phase.stage.kind}`") if self._check else nullcontext():
            self.torch_optimizer.step()

    def update_ema(self, step: int) -> None:
        """Updates the EMA of the trained weights. The decay starts low, so that early weights are soon forgotten."""
        if self.config.ema_decay is None:
            return

        phase_step = step - self.phase.steps.start
        decay = min(self.config.ema_decay, (1 + phase_step) / (10 + phase_step))
        trained_ids = {id(parameter) for parameter in self.parameters}
        for name, parameter in self.networks.parameters().items():
            if id(parameter) in trained_ids:
                self.networks.ema[name].lerp_(parameter.detach(), 1 - decay)


def build(config: Adam, phase: Phase, parameters: list[nn.Parameter], *, networks: Networks) -> torch.optim.Optimizer:
    """Builds the torch optimizer of a training phase: AdamW, 8-bit AdamW or Muon."""
    options = {"lr": phase.learning_rate, "betas": config.betas, "weight_decay": config.weight_decay}
    if config.bits == 8:
        from torchao.optim import AdamW8bit  # pyright: ignore[reportMissingImports]

        return AdamW8bit(parameters, **options)
    fused = networks.world.device.type == "cuda"
    if phase.optimizer == "muon":
        dtype = parallel.computes_in(networks.config, networks.world.device)
        return Muon(parameters, networks.trained.values(), dtype, **options, fused=fused)
    return torch.optim.AdamW(parameters, **options, fused=fused)


def set_rate(optimizer: torch.optim.Optimizer, learning_rate: float) -> None:
    for group in optimizer.param_groups:
        if isinstance(group["lr"], Tensor):  # compiled code reads it there
            group["lr"].fill_(learning_rate)
        else:
            group["lr"] = learning_rate


def create_state(optimizer: torch.optim.Optimizer, parameters: list[nn.Parameter]) -> None:
    """Makes the optimizer allocate its state for these parameters, by a dummy step with a learning rate of 0."""
    learning_rate = float(optimizer.param_groups[0]["lr"])
    set_rate(optimizer, 0.0)
    for parameter in parameters:
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    for parameter in parameters:
        parameter.grad = None
    set_rate(optimizer, learning_rate)


def restore_quantized(moment: Any, values: Tensor, scale: Tensor) -> None:
    """Restores a moment of 8-bit Adam exactly, from its dequantized values and its per-block scales.

    `copy_` would choose new scales, and so round the values again.
    """
    moment.scale.copy_(scale)
    scaled = values.to(moment.device).view(len(scale), -1) / moment.scale[:, None]
    moment.codes.copy_(torch.bucketize(scaled, (moment.qmap[1:] + moment.qmap[:-1]) / 2).view_as(moment.codes))
