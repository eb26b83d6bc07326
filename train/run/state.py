"""The state of a run apart from its tensors: how far it is, its record, its checkpoints and its log."""

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field

from ...shared import config, files
from ...shared.output import Output
from ..config import ScheduledPhase
from ..data import targets
from ..step.parallel import World
from ..step.step import Step
from . import upgrade
from .checkpoint import checkpoints, export, history, pins
from .monitoring import preview
from .monitoring.log import Log
from .request import Request, StartingPoint


@dataclass
class RunState:
    """The progress, checkpoints and log of a run, which the training loop shares with its callbacks.

    Every rank must create it, because doing so prepares the run folder.
    """

    request: Request
    start: StartingPoint
    world: World
    target: Output | None
    """The locked run folder. Only the first rank has it."""
    stop: threading.Event
    """Asks the run to save and stop after the current step. It is enough to set it on one rank."""
    data_description: str
    is_stopping: bool = False
    """Whether the ranks have agreed to take no further step."""
    results: list[str] = field(default_factory=list)
    """What callbacks add to the final message of the run."""

    def __post_init__(self) -> None:
        """Prepares the run folder, and opens the checkpoints and the log of a new or resumed training run."""
        self.folder = self.request.run
        self.record = self.start.record
        recipe = self.record.recipe
        self.schedule = recipe.schedule
        self.num_steps = recipe.num_steps

        self.checkpoints = checkpoints.Checkpoints(
            self.folder / "checkpoints",
            self.world,
            keep=recipe.checkpoints.keep,
            target=self.target,
            before_commit=lambda: self.log.upload(),
        )
        self.checkpoints.healthy_step = self.record.healthy_step

        # Roll the run folder back to the step of `--back-to`, if any. Only the first rank learns the newest step.
        self.world.on_first(self._discard_abandoned_results)
        self.checkpoints.start_at(self.step, goes_back=self.start.goes_back)
        newest_step = self.world.on_first(self._record_start) or 0

        with self.world.together():
            self.log = Log(
                self.folder,
                recipe.logging,
                first_step=self.step,
                last_step=self.num_steps,
                writes=self.world.is_first,
                check_lock=self.target.lock.check if self.target else lambda: None,
            )

        if newest_step > self.step:
            self._warn_of_missing_checkpoint(newest_step)
        if self.step and (correction := upgrade.describe_corrected_targets(self.record.targets)):
            self._begin_corrected_targets(correction)
        self.record.targets = targets.VERSION

    @property
    def step(self) -> int:
        """The number of optimizer steps done."""
        return self.record.step

    @property
    def phase_of_last_step(self) -> ScheduledPhase:
        return self.record.recipe.phase_at(self.step - 1)

    @property
    def is_at_end_of_phase(self) -> bool:
        return any(self.step == phase.steps.stop for phase in self.schedule)

    def remaining_phases(self) -> Iterator[ScheduledPhase]:
        """Yields each training phase that has steps left, until the run is asked to stop.

        A phase that begins, or that resumes with changed options, gets a new entry in the training history.
        """
        changes = self.start.amendments
        for phase in self.schedule:
            if self.step in phase.steps and not self.is_stopping:
                if self.step == phase.steps.start or changes:
                    self.record.begin_span(phase.options, self.data_description, changes)
                changes = ""
                yield phase

    def remaining_steps(self, phase: ScheduledPhase) -> Iterator[Step]:
        """Yields the next step of a phase, until the phase ends or the run is stopping."""
        while self.step in phase.steps and not self.is_stopping:
            yield Step(phase, self.step)

    def advance(self, step: Step) -> None:
        """Counts a step as done."""
        self.record.step += 1
        self.record.spans[-1].steps += 1
        self.record.spans[-1].skipped += step.is_skipped
        self.is_stopping = step.stops_run

    def _discard_abandoned_results(self) -> None:
        if self.start.goes_back:
            preview.abandon_after(self.folder / "samples", self.step)
            export.abandon_after(self.folder, self.step, self.target)
        export.set_aside_abandoned(self.folder, self.target)

    def _record_start(self) -> int:
        """Saves the recipe and the command of this start. Returns the step of the latest checkpoint on record."""
        goes_back = self.start.goes_back
        newest_step = max(history.list_steps(self.target, checkpoints.STATE), default=0)
        metrics = self.folder / "metrics.jsonl"
        metrics_backup = self.folder / f"metrics-to-{newest_step}.jsonl"
        if newest_step > self.step and metrics.exists() and not metrics_backup.exists():
            # The log is about to drop the metrics of the steps whose checkpoint is missing.
            files.write_whole(metrics_backup, metrics.read_bytes())

        pins.commit(self.folder, self.record.pins)
        if goes_back or not newest_step:  # otherwise, a checkpoint that is missing may need another copy
            pins.delete_others(self.folder, self.record.pins)
        files.write_whole(self.folder / "recipe.yaml", config.save(self.record.recipe))
        if goes_back:
            self.checkpoints.release(self.step)
        self.request.remember()  # last: if the process is killed before, the same command completes the way back
        return newest_step

    def _warn_of_missing_checkpoint(self, step: int) -> None:
        sentence = (
            f"{self.checkpoints.folder}: the checkpoint of step {step} is missing or damaged, so training starts at "
            f"step {self.step}. "
            f"If you have a backup of that checkpoint, stop the run before step {step} and restore it."
        )
        self.log.warn("checkpoint_missing", sentence, step=self.step)

    def _begin_corrected_targets(self, correction: str) -> None:
        """Warns that losses may jump, because the steps so far had other targets.

        It also resets the baseline loss, so that the jump is not mistaken for divergence.
        """
        kind = self.phase_of_last_step.stage.kind
        self.record.health = self.record.health.for_other_loss(kind, kind)
        self.log.warn("targets_corrected", f"{self.folder} {correction}", step=self.step)
