"""Reacts to spikes, to gradients that are not finite, and to divergence. `step/health.py` has the statistics."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NoReturn

from ....shared.errors import InputError
from ...step import health
from ..checkpoint import checkpoints
from . import Callback, Optimizer, ScheduledPhase, Step

MeasureLosses = Callable[[ScheduledPhase, int], Iterator[float]]
"""A function that yields the loss of a phase for so many of the next batches, without training on them."""


class Diverged(InputError):
    """A run has diverged, and has not recovered."""


@dataclass
class LossLevel(Callback):
    """Measures a reference loss at the start of a phase, with which later losses are compared to detect divergence."""

    measure_losses: MeasureLosses

    def on_phase_start(self, phase: ScheduledPhase, optimizer: Optimizer) -> None:
        """Measures the loss at the start of a training phase, as the baseline for detecting divergence later.

        This is skipped if there already is a baseline, or if the phase is short. If the phase has another objective
        than the previous one, the loss statistics are reset first.
        """
        history = self.state.record
        if self.state.is_at_end_of_phase:
            previous = self.state.phase_of_last_step.stage
            if previous != phase.stage:
                history.health = history.health.for_other_loss(previous.kind, phase.stage.kind)
            history.health.norms = []  # another batch size gives other norms

        # Measuring the initial loss is not worth the time for a short phase.
        if history.health.level is None and len(phase.steps) >= 2 * health.WINDOW:
            history.health.set_level(list(self.measure_losses(phase, health.WINDOW)))


@dataclass
class Divergence(Callback):
    """Warns when the run diverges, and keeps its last healthy checkpoint. Ends the run if it does not recover."""

    measure_losses: MeasureLosses
    threshold: float
    skip_spikes: float | None

    def on_run_start(self) -> None:
        if self.state.is_at_end_of_phase:  # the run may have failed before it could check its last weights
            self._check_last_weights()

    def before_update(self, step: Step) -> None:
        """Ends the run if the gradient is not finite, skips the update if its norm spikes, and tracks divergence."""
        state = self.state
        if not math.isfinite(step.grad_norm):
            self._stop_not_finite(step)

        if not step.is_skipped and state.record.health.is_spike(step.grad_norm, self.skip_spikes):
            step.is_skipped = True
            state.log.event(
                "spike_skipped", step=step.number, norm=step.grad_norm, samples=step.gather_clip_ids(state.world)
            )

        if state.record.health.add(step.loss, step.grad_norm, self.threshold):
            self._confirm_healthy()

    def on_step_end(self, step: Step) -> None:
        """Warns when training diverges, and ends the run if it has not recovered in time or by the phase's end."""
        if self.state.record.health.num_diverged == 1:
            self._warn_diverged()
        if self.state.is_at_end_of_phase:
            self._check_last_weights()
        elif self.state.record.health.num_diverged > health.PATIENCE:
            self._stop_diverged()

    def _check_last_weights(self) -> None:
        """Checks that the last update of a phase has not made the model diverge, and ends the run if it has.

        No training step has used these weights yet, so their loss is measured on a few extra batches.
        """
        history = self.state.record
        if history.healthy_step == history.step:
            return
        # A copy, so that a phase that is lengthened later continues as if it had never ended.
        trial = history.health.model_copy(deep=True)
        losses = self.measure_losses(self.state.phase_of_last_step, health.WINDOW)
        if any(trial.add(loss, 0.0, self.threshold) for loss in losses):
            history.health.num_diverged = 0
            self._confirm_healthy()
        elif trial.num_diverged:
            self._stop_diverged()

    def _confirm_healthy(self) -> None:
        self.state.record.healthy_step = self.state.step
        self.state.checkpoints.confirm(self.state.step)

    def _warn_diverged(self) -> None:
        """Warns that training has diverged, and protects the last healthy checkpoint so that the user can go back."""
        folder = self.state.checkpoints.folder
        sentence = (
            f"{self._describe_divergence()} Training continues for up to {health.PATIENCE} steps, in case it recovers."
        )
        kept_steps = checkpoints.list_kept_steps(folder)
        if kept_steps:
            step = kept_steps[-1]
            release = checkpoints.release_command(folder, step)
            sentence += f" The checkpoint of step {step} is kept until you go back to it, or run `{release}`."
        self.state.log.warn("diverged", sentence, step=self.state.step)

    def _stop_diverged(self) -> NoReturn:
        raise Diverged(f"{self._describe_divergence()} To continue anyway, raise the option `divergence`.")

    def _stop_not_finite(self, step: Step) -> NoReturn:
        """Raises the error for a NaN or infinite gradient. After healthy steps, a damaged label may be the cause."""
        problem = f"At step {step.number}, {self._report_not_finite(step)}."
        advice = self._advise_going_back(step.phase)
        if self.state.record.health.is_suspect:
            raise Diverged(f"{self.state.folder}: training has diverged. {problem} {advice}")
        raise InputError(f"{problem} Either a label of these clips is damaged, or training has diverged. {advice}")

    def _report_not_finite(self, step: Step) -> str:
        """Logs which losses are NaN or infinite and for which clips, and returns that as text for an error message.

        If only the gradient is not finite, all clips of the step are listed.
        """
        world = self.state.world
        failed_batches = [(losses, ids) for losses, ids in step.micro_batches if not losses["total"].isfinite()]
        names = [name for losses, _ in failed_batches for name, loss in losses.items() if not loss.isfinite()]
        names = sorted(set(world.gather_samples(names)))
        clips = world.gather_samples([clip for _, ids in failed_batches for clip in ids]) or step.gather_clip_ids(world)

        self.state.log.event("gradient_not_finite", step=step.number, samples=clips, losses=names)
        if names:
            return f"the losses {', '.join(names)} are not finite for the clips {', '.join(clips)}"
        return f"the gradient is not finite for the clips {', '.join(clips)}"

    def _describe_divergence(self) -> str:
        state = self.state
        return (
            f"{state.folder}: training has diverged. "
            f"The loss or the gradient is far larger at step {state.step} than at step "
            f"{state.record.healthy_step + 1}. {self._advise_going_back(state.phase_of_last_step)}"
        )

    def _advise_going_back(self, phase: ScheduledPhase) -> str:
        """Keeps the last healthy checkpoint, and returns the advice to go back to it with a lower learning rate."""
        return self.state.request.advise_going_back(self.state.checkpoints.keep_healthy(), phase)
