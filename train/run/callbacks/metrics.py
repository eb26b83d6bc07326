"""Logs the training losses and the speed."""

import logging
import time
from collections import deque
from dataclasses import dataclass

from torch import Tensor

from ....shared.process import messages
from ... import stages
from ...config import ScheduledPhase
from ...data.run_data import Data
from ...forecast.flops import ThroughputMeter
from ...models.world_model import Models
from ...stages.averaging import Losses, divisors
from ...step.sums import WeightedMeans
from ..monitoring import waiting
from ..monitoring.log import Record
from . import Callback, MicroBatch, Optimizer, Step

log = logging.getLogger(__name__)

NUM_TIMED_STEPS = 1000
"""The time left is estimated from up to this many recent steps."""
NUM_TIME_RANGES = 4
"""The number of equal ranges of timesteps for which the diffusion loss is logged separately."""


@dataclass
class Metrics(Callback):
    """Writes a line of metrics every `every` steps. Its losses are the means over the steps since the last line."""

    models: Models
    data: Data
    every: int

    def on_phase_start(self, phase: ScheduledPhase, optimizer: Optimizer) -> None:
        """Resets the running means of the losses and the measurement of throughput for a new training phase."""
        world = self.state.world
        self._sums = WeightedMeans()
        self._recent_lines = deque[Record](maxlen=NUM_TIMED_STEPS)
        self._has_warned_of_waiting = False
        self._step_ends = deque[float](maxlen=NUM_TIMED_STEPS)
        self._meter = ThroughputMeter(
            self.models, stages.networks([phase.options], self.models), world.device, world.size
        )

    def after_backward(self, step: Step, micro: MicroBatch, losses: Losses) -> None:
        """Adds a micro-batch's losses, and the time spent waiting for it, to the next line of metrics."""
        stage = step.phase.stage
        summed = {name: loss * micro.loss_divisor for name, loss in losses.items()}
        self._sums.add(summed, divisors(losses, stage, self.models, micro.samples))
        self._meter.waited_seconds += micro.waited_seconds
        if step.phase.micro_batch == 1 and stage.denoising:
            self._add_by_timestep(summed["diffusion_rgb"], micro, stage.denoising.least_time)

    def on_step_end(self, step: Step) -> None:
        """Updates the progress bar, and logs the mean losses, gradient norm and throughput every `every` steps."""
        state = self.state
        self._meter.step(self.data.stream_of(step.phase).size(step.number), step.phase.batch)

        if state.step % self.every == 0:
            losses = self._sums.take_means(state.world)
            line = {
                "phase": step.phase.stage.kind,
                **{f"loss.{name}": loss for name, loss in losses.items()},
                "grad_norm": step.grad_norm,
                "learning_rate": step.learning_rate,
                "num_corrupt": len(state.record.damaged),
                **self._meter.read(),
            }
            state.log.metrics(state.step, line)
            self._recent_lines.append({"step": state.step, **line})
            self._warn_if_waiting()
            log.debug(
                f"Losses at step {state.step}: " + ", ".join(f"{name} {loss:.4g}" for name, loss in losses.items())
            )

        self._show_progress(step)

    def _warn_if_waiting(self) -> None:
        """Warns once in a phase if the devices mostly wait for data."""
        if self._has_warned_of_waiting:
            return
        recipe = self.state.record.recipe
        if problem := waiting.describe(self._recent_lines, recipe):
            advice = waiting.advise(recipe, self.data.folders, self.data.how_to_add_workers)
            self.state.log.warn("waiting_for_data", f"{problem} {advice}", step=self.state.step)
            self._has_warned_of_waiting = True

    def _show_progress(self, step: Step) -> None:
        """Shows the loss and the estimated time left in the progress bar.

        The estimate covers only this phase, because a step of another phase may take many times as long.
        """
        kind = step.phase.stage.kind
        text = f"{kind} loss {step.loss:.4g}" if step.weight else f"{kind} step without a readable sample"

        self._step_ends.append(time.monotonic())
        num_left = step.phase.steps.stop - self.state.step
        if len(self._step_ends) > 1 and num_left:
            step_seconds = (self._step_ends[-1] - self._step_ends[0]) / (len(self._step_ends) - 1)
            text += f", {messages.duration(num_left * step_seconds)} left in this phase"
        self.state.log.show_progress(self.state.step, text)

    def _add_by_timestep(self, loss: Tensor, micro: MicroBatch, least_time: float) -> None:
        """Adds one sample's diffusion loss to the bin of its timestep, so that the loss is logged by noise level."""
        num_times = len(self.models.alpha_bar)
        time_range = micro.noise.times(num_times, loss, least_time)[0] * NUM_TIME_RANGES // num_times
        for index in range(NUM_TIME_RANGES):
            name = f"diffusion_rgb.t{index * num_times // NUM_TIME_RANGES}"
            self._sums.add(
                {name: loss * (time_range == index)}, {name: micro.samples.weight[0] * (time_range == index)}
            )
