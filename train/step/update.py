"""One optimizer step: gradients are summed over micro-batches and ranks, then normalized, clipped and applied once."""

import math
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from ...shared.errors import InputError
from ..config import Autoencoder, Generator, Joint, Phase, TrainRecipe
from ..data.noise import Noise
from ..data.reader import Failure, Loaded
from ..models.parts import Models
from . import optimizer, parallel, stages, update_check
from .health import Health
from .parallel import World
from .sums import Sums

TIME_RANGES = 4
"""The number of equal ranges of timesteps for which the diffusion loss is logged separately."""


@runtime_checkable
class EventLog(Protocol):
    """Where a step reports spikes and gradients that are not finite."""

    def event(self, kind: str, **facts: Any) -> None: ...


@runtime_checkable
class History(Protocol):
    """What a step needs to know of earlier steps: the clips that could not be read, and the usual gradient norm."""

    damaged: dict[str, int]
    health: Health


class NotFinite(InputError):
    """A gradient is not finite."""


@dataclass(frozen=True, kw_only=True)
class StepResult:
    """What happened in one step; the same on every rank."""

    loss: float
    norm: float
    """Norm of the gradient before clipping."""
    learning_rate: float
    skipped: bool
    failures: tuple[Failure, ...]
    stopping: bool
    """Whether any rank was asked to stop."""


@dataclass(kw_only=True)
class Stepper:
    """The optimizer steps of one phase."""

    recipe: TrainRecipe
    """The recipe with this phase's batch size, see `TrainRecipe.of_phase`."""
    phase: Phase
    models: Models
    trained: dict[str, nn.Module]
    """Modules that some phase of the run trains, by their name in `models`."""
    ema: dict[str, Tensor]
    world: World
    log: EventLog
    record: History

    def __post_init__(self) -> None:
        self.parameters = unfreeze(self.phase, self.models, self.trained)
        self.optimizer = optimizer.build(
            self.recipe.adam,
            self.phase,
            self.parameters,
            networks=self.trained.values(),
            fused=self.world.device.type == "cuda",
            dtype=parallel.computes_in(self.recipe.parallel, self.world.device),
        )
        self._check: update_check.UpdateCheck | None = None
        self.sums = Sums()
        """The sums of losses and sample weights since they were last read, see `mean_losses`."""
        self.waited = 0.0
        """Seconds spent waiting for data."""
        self.is_torn = False
        """Whether a step has begun to change the model and is not counted yet, so that the state must not be saved."""
        self._micro_batches: list[tuple[dict[str, Tensor], tuple[str, ...]]] = []
        """Losses and clip ids of the step's micro-batches."""

    def __call__(self, batches: Iterator[Loaded], step: int, phase_step: int, stop: threading.Event) -> StepResult:
        """Does step `step` of the run, which is `phase_step` of the phase (both from 0). `stop` asks this rank to end."""
        num_micro_batches = self.recipe.num_micro_batches(self.world.size)
        weight = 0.0
        failures = []
        self._micro_batches.clear()
        for index in range(num_micro_batches):
            loaded = self._next(batches)
            parallel.set_gradient_sync(self.trained.values(), self.recipe.parallel, last=index == num_micro_batches - 1)
            self._backward(loaded)
            weight += float(loaded.batch.weight.sum())
            failures.extend(loaded.failures)
        loss = self._sum_over_samples([losses for losses, _ in self._micro_batches])
        weight, loss, num_failures, num_stops = self.world.sum([weight, loss, len(failures), stop.is_set()])
        if num_failures:
            failures = self._gather(failures)
        learning_rate = self._learning_rate(phase_step)
        norm, skipped = self._update(step, phase_step, weight / self.world.sequence, learning_rate)
        return StepResult(
            loss=loss / weight if weight else 0.0,
            norm=norm,
            learning_rate=learning_rate,
            skipped=skipped,
            failures=tuple(failures),
            stopping=num_stops > 0,
        )

    def measure(self, batches: Iterator[Loaded]) -> float:
        """The loss of the next step's batch. It changes no weight and no statistics. Every rank must call it."""
        weight = 0.0
        measured = []
        statistics = [(buffer, buffer.clone()) for buffer in nn.ModuleDict(self.trained).buffers()]
        with torch.no_grad(), parallel.attention(self.recipe.parallel, self.world.device):
            try:
                for _ in range(self.recipe.num_micro_batches(self.world.size)):
                    loaded = self._next(batches)
                    measured.append(self._forward(loaded))
                    weight += float(loaded.batch.weight.sum())
            finally:
                for buffer, before in statistics:
                    buffer.copy_(before)
        weight, loss = self.world.sum([weight, self._sum_over_samples(measured)])
        return loss / weight if weight else 0.0

    def _sum_over_samples(self, micro_batches: list[dict[str, Tensor]]) -> float:
        """Σ weight · loss over this rank's samples."""
        return sum(float(losses["total"]) for losses in micro_batches) * self.recipe.batch / self.world.data_size

    def _forward(self, loaded: Loaded) -> dict[str, Tensor]:
        """The losses of a micro-batch, each as Σ weight · loss / (samples a rank)."""
        device = self.world.device
        noise = Noise(seed=self.recipe.seed, positions=loaded.positions)
        samples_per_rank = torch.full((), self.recipe.batch / self.world.data_size, device=device)
        with parallel.precision(self.recipe.parallel, device):
            return stages.loss(self.phase.stage, self.models, loaded.batch.to(device), noise, samples_per_rank)

    def _next(self, batches: Iterator[Loaded]) -> Loaded:
        """The next micro-batch. A clip that was damaged has no weight, even if some cache or stage could still read it."""
        started = time.perf_counter()
        with self.world.together():  # so that all ranks can save if one cannot read
            loaded = next(batches)
        self.waited += time.perf_counter() - started
        is_used = torch.tensor([clip not in self.record.damaged for clip in loaded.batch.ids])
        if is_used.all():
            return loaded
        weight = loaded.batch.weight
        return replace(loaded, batch=replace(loaded.batch, weight=weight * is_used.to(weight.device)))

    def _backward(self, loaded: Loaded) -> None:
        """Adds the gradient of Σ weight · loss / (samples a rank). Averaged over ranks, that is the mean over the whole batch."""
        batch = loaded.batch.to(self.world.device)
        self.is_torn = isinstance(self.phase.stage, Autoencoder)  # its forward pass updates running statistics
        noise = Noise(seed=self.recipe.seed, positions=loaded.positions)
        samples_per_rank = self.recipe.batch / self.world.data_size
        with parallel.attention(self.recipe.parallel, self.world.device):
            losses = self._forward(replace(loaded, batch=batch))
            losses["total"].backward()
        self._micro_batches.append(({name: loss.detach() for name, loss in losses.items()}, batch.ids))
        self.sums.add({f"loss.{name}": loss * samples_per_rank for name, loss in losses.items()})
        divisors = stages.divisors(losses, self.phase.stage, self.models, batch)
        self.sums.add({f"loss.{name}.weight": divisor for name, divisor in divisors.items()})
        if len(loaded.positions) == 1 and isinstance(stage := self.phase.stage, Generator | Joint):
            loss = losses["diffusion_rgb"] * samples_per_rank
            num_times = len(self.models.alpha_bar)
            drawn = noise.times(num_times, loss, stage.least_time)[0]
            self.sums.add(_loss_by_time(loss, batch.weight[0], drawn, num_times))

    def _update(self, step: int, phase_step: int, weight: float, learning_rate: float) -> tuple[float, bool]:
        """Clips and applies the gradient, unless it is a spike or no sample could be read.

        Returns its norm before clipping, and whether it was skipped. Raises NotFinite, or InputError if the update misses a tensor.
        """
        if weight and weight != self.recipe.batch:  # unreadable samples have no weight: divide by that of the others
            for parameter in self.parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(self.recipe.batch / weight)
        norm = float(parallel.clip(self.parameters, self.recipe.adam.max_norm))
        if not math.isfinite(norm):
            raise NotFinite(f"step {step}: {self._explain_not_finite(step)}")
        self.is_torn = True
        skipped = not weight or self._is_spike(step, norm)
        if not skipped:
            optimizer.set_rate(self.optimizer, learning_rate)
            with self._checked(step, phase_step):
                self.optimizer.step()
            self._update_ema(phase_step)
        for module in self.trained.values():
            module.zero_grad(set_to_none=True)
        return norm, skipped

    def _checked(self, step: int, phase_step: int) -> AbstractContextManager[None]:
        """Checks the first steps of a phase, for which it is known how far Adam moves a weight."""
        if phase_step == 0:
            modules = stages.trainable(self.phase.stage, self.models)
            self._check = update_check.UpdateCheck(modules, self.optimizer, self.world)
        if self._check is None or phase_step >= update_check.NUM_STEPS:
            return nullcontext()
        return self._check.step(f"step {step}: the stage `{self.phase.stage.kind}`")

    def _explain_not_finite(self, step: int) -> str:
        """Names the losses that are not finite and their samples; if there are none, all samples of the step."""
        bad = [(losses, ids) for losses, ids in self._micro_batches if not torch.isfinite(losses["total"])]
        names = [name for losses, _ in bad for name, loss in losses.items() if not torch.isfinite(loss)]
        names = sorted(set(self._gather(names)))
        bad_samples = self._gather([clip for _, ids in bad for clip in ids])
        samples = bad_samples or self._all_samples()
        self.log.event("gradient_not_finite", step=step, samples=samples, losses=names)
        if bad_samples:
            return f"{', '.join(names)} not finite in {', '.join(samples)}"
        return f"the gradient is not finite; its samples are {', '.join(samples)}"

    def _is_spike(self, step: int, norm: float) -> bool:
        if is_spike := self.record.health.is_spike(norm, self.recipe.adam.skip_spikes):
            self.log.event("spike_skipped", step=step, norm=norm, samples=self._all_samples())
        return is_spike

    def _all_samples(self) -> list[str]:
        """Ids of all clips of the step. Every rank must call it."""
        return self._gather([clip for _, ids in self._micro_batches for clip in ids])

    def _gather(self, items: list[Any]) -> list[Any]:
        """The items of all ranks, in the order of the ranks; only once for ranks that share their samples."""
        return [item for items in self.world.gather(items)[:: self.world.sequence] for item in items]

    def _update_ema(self, phase_step: int) -> None:
        if self.recipe.adam.ema_decay is not None:
            decay = min(self.recipe.adam.ema_decay, (1 + phase_step) / (10 + phase_step))
            moved = {id(parameter) for parameter in self.parameters}
            for name, parameter in nn.ModuleDict(self.trained).named_parameters():
                if id(parameter) in moved:
                    self.ema[name].lerp_(parameter.detach(), 1 - decay)

    def _learning_rate(self, phase_step: int) -> float:
        warmup = (phase_step + 1) / max(1, self.recipe.adam.warmup_steps)
        return self.phase.learning_rate * min(warmup, self.phase.cooling(phase_step))


def unfreeze(phase: Phase, models: Models, trained: Mapping[str, nn.Module]) -> list[nn.Parameter]:
    """Freezes all modules but those that the phase trains, and returns the parameters of these."""
    for module in trained.values():
        module.requires_grad_(False).eval()
    modules = stages.trainable(phase.stage, models).values()
    return [parameter for module in modules for parameter in module.requires_grad_(True).train().parameters()]


def mean_losses(sums: Sums, world: World) -> dict[str, float]:
    """The mean of every loss since the last call, over steps and ranks. Every rank must call it.

    A sum is divided by that of `{name}.weight`. Losses without weight are left out.
    """
    local = sums.take()
    names = sorted(local)
    totals = dict(zip(names, world.sum([local[name] for name in names])))
    weights = {name: totals[f"{name}.weight"] for name in totals if not name.endswith(".weight")}
    return {name: totals[name] / weight for name, weight in weights.items() if weight > 0}


def _loss_by_time(loss: Tensor, weight: Tensor, drawn: Tensor, num_times: int) -> dict[str, Tensor]:
    """One sample's loss and weight under the range of its timestep (`drawn`), and zeros under the other ranges."""
    time_range = drawn * TIME_RANGES // num_times
    sums: dict[str, Tensor] = {}
    for index in range(TIME_RANGES):
        name = f"loss.diffusion_rgb.t{index * num_times // TIME_RANGES}"
        sums[name] = loss * (time_range == index)
        sums[f"{name}.weight"] = weight * (time_range == index)
    return sums
