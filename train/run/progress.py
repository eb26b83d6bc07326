"""The bookkeeping of a run, which needs no weights: its record, its health, and the checkpoints that must stay.

`train.run.request` decides where a run starts; `train.loop` computes the steps. Every rank makes every call.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import NoReturn

from ...shared import config, files
from ...shared.errors import InputError
from ...shared.output import Output
from ..config import Phase
from ..data import targets
from ..step import health
from ..step.parallel import World
from .checkpoint import checkpoints, export, history, pins
from .monitoring import preview
from .monitoring.log import Log
from .request import Request, Start

Measure = Callable[[], Iterator[float]]
"""Yields the losses of the batches of the next steps, and changes no weight."""


class Diverged(InputError):
    """A run has diverged, and has not recovered."""


class Progress:
    """Follows one call of `train` from its start to its last step."""

    def __init__(self, request: Request, start: Start, world: World, target: Output | None = None) -> None:
        """Makes the first changes to RUN: goes back if that is asked for, and writes the options and the request.

        `target` is the locked RUN, which the first rank has.
        """
        self.request = request
        self.start = start
        self.world = world
        self.record = start.record
        self.recipe = start.record.recipe
        self.first_step = start.record.step
        run = request.run
        self.checkpoints = checkpoints.Checkpoints(
            run / "checkpoints",
            world,
            keep=self.recipe.checkpoints.keep,
            target=target,
            before_commit=lambda: self.log.upload(),
        )
        self.checkpoints.healthy_step = self.record.healthy_step
        if world.is_first:
            if start.goes_back:
                preview.abandon_after(run / "samples", self.step)
                export.abandon_after(run, self.step, target)
            export.set_aside_abandoned(run, target)
        self.checkpoints.start_at(self.step, goes_back=start.goes_back)
        newest_step = max(history.list_steps(target, checkpoints.STATE), default=0)
        if newest_step > self.step:
            self._keep_metrics(newest_step)
        if world.is_first:
            pins.commit(run, self.record.pins)
            if start.goes_back or not newest_step:  # otherwise, a checkpoint that is missing may need another copy
                pins.delete_others(run, self.record.pins)
            files.write_whole(run / "recipe.yaml", config.save(self.recipe))
            if start.goes_back:
                self.checkpoints.release(self.step)
            request.remember()  # last: if the process is killed before, the same command completes the way back
        self.log = Log(
            run,
            self.recipe.logging,
            first_step=self.step,
            last_step=self.recipe.num_steps,
            writes=world.is_first,
            check_lock=target.lock.check if target else lambda: None,
        )
        if newest_step > self.step:
            self._warn_missing(newest_step)
        if self.step and self.record.targets < targets.VERSION:
            self._begin_corrected_targets()
        self.record.targets = targets.VERSION

    def _keep_metrics(self, step: int) -> None:
        """Copies the metrics up to a checkpoint that is missing, because the log drops those after the start."""
        metrics = self.request.run / "metrics.jsonl"
        copy = self.request.run / f"metrics-to-{step}.jsonl"
        if metrics.exists() and not copy.exists():
            files.write_whole(copy, metrics.read_bytes())

    def _warn_missing(self, step: int) -> None:
        sentence = (
            f"{self.checkpoints.folder}: lacks an intact checkpoint of step {step}, so training starts at step {self.step}; "
            f"to resume from step {step}, stop the run before it gets there, and put that checkpoint back"
        )
        self.log.tell("checkpoint_missing", sentence, step=self.step)

    def _begin_corrected_targets(self) -> None:
        """Says that a run of an earlier release resumes with today's targets, and measures its loss level anew."""
        kind = self.recipe.phases[self.recipe.phase_at(self.step - 1)[0]].stage.kind
        self.record.health = self.record.health.for_other_loss(kind, kind)
        sentence = (
            f"{self.request.run} was begun by an earlier release, and resumes with corrected targets: missing depth is no longer "
            "taught as sky, doubts are weights, and the decoder learns the sky; its losses may jump"
        )
        self.log.tell("targets_corrected", sentence, step=self.step)

    @property
    def step(self) -> int:
        """Number of optimizer steps done."""
        return self.record.step

    def begin_phase(self, phase: Phase, first: int, data: str, measure: Measure) -> None:
        """Begins or resumes the phase whose first step is `first`. `data` names its datasets."""
        record = self.record
        if self.step == first > 0:
            before = self.recipe.phases[self.recipe.phase_at(first - 1)[0]].stage
            if before != phase.stage:
                record.health = record.health.for_other_loss(before.kind, phase.stage.kind)
            record.health.norms = []  # another batch size gives other norms
        if record.health.level is None and phase.steps >= 2 * health.WINDOW:  # a short phase is not worth the time
            record.health.set_level(list(islice(measure(), health.WINDOW)))
        changes = self.start.amendments if self.step == self.first_step else ""
        if self.step == first or changes:
            record.begin_span(phase, data, changes)

    def count(self, loss: float, norm: float, skipped: bool) -> None:
        """Enters a step into the record."""
        if self.record.health.add(loss, norm, self.recipe.divergence):
            self._confirm()
        self.record.step += 1
        self.record.spans[-1].steps += 1
        self.record.spans[-1].skipped += skipped

    def judge(self, measure: Measure) -> None:
        """Warns as soon as the run diverges. Raises InputError if it has not recovered in time, or by the end of a phase."""
        if self.record.health.num_diverged == 1:
            self._warn_diverged()
        if self.is_at_end_of_phase:
            self.judge_last_weights(measure)
        elif self.record.health.num_diverged > health.PATIENCE:
            self._stop_diverged()

    @property
    def is_at_end_of_phase(self) -> bool:
        return self.step > 0 and self.step == self.recipe.phase_at(self.step - 1)[2]

    def judge_last_weights(self, measure: Measure) -> None:
        """Measures the weights at the end of a phase, which no step has shown yet. Raises InputError if they have diverged."""
        if self.record.healthy_step == self.step:
            return
        # A copy, so that a phase that is lengthened later continues as if it had never ended.
        trial = self.record.health.model_copy(deep=True)
        if not any(trial.add(loss, 0.0, self.recipe.divergence) for loss in islice(measure(), health.WINDOW)):
            if trial.num_diverged:
                self._stop_diverged()
            return
        self.record.health.num_diverged = 0
        self._confirm()

    def stop_not_finite(self, error: InputError) -> NoReturn:
        """Ends the run at a gradient that is not finite. After healthy steps, a damaged label is as likely as a divergence."""
        advice = self._advise_going_back(self.step)
        if self.record.health.is_suspect:
            raise Diverged(f"{self.request.run}: has diverged, {error}; {advice}") from None
        raise InputError(f"{error}; unless a label is damaged, the run has diverged; {advice}") from None

    def _advise_going_back(self, bad_step: int) -> str:
        """Keeps the last healthy checkpoint, and returns the command that goes back to it."""
        return self.request.advise_going_back(self.recipe, self.checkpoints.keep_healthy(), bad_step)

    def _confirm(self) -> None:
        self.record.healthy_step = self.step
        self.checkpoints.confirm(self.step)

    def _describe_divergence(self) -> str:
        return (
            f"{self.request.run}: has diverged, its loss or its gradient is far larger at step {self.step} than at step "
            f"{self.record.healthy_step + 1}"
        )

    def _warn_diverged(self) -> None:
        sentence = f"{self._describe_divergence()}; {self._advise_going_back(self.step - 1)} unless it recovers"
        for step in checkpoints.kept(self.checkpoints.folder)[-1:]:
            release = checkpoints.release_command(self.checkpoints.folder, step)
            sentence += f"; the checkpoint of step {step} stays until then, or until `{release}`"
        self.log.tell("diverged", sentence, step=self.step)

    def _stop_diverged(self) -> NoReturn:
        raise Diverged(
            f"{self._describe_divergence()}; {self._advise_going_back(self.step - 1)}, "
            "or accept it with a larger value of the option `divergence`"
        )
