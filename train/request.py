"""What a request means for a RUN: begin it, resume it, extend it or take it back; or refuse, with the command that is meant.

The law: steps that are done keep their meaning. Each option declares by a `Change` whether it may have another value in those that
remain. Nothing here writes to RUN, so a refusal changes nothing.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shared import config
from shared.config import to_inline_yaml
from shared.errors import InputError
from shared.process import terminal
from train.checkpoint import checkpoints, record
from train.checkpoint.record import Record
from train.config import Change, Phase, TrainRecipe
from train.models import origin
from train.step.health import Health
from train.step.parallel import World


@dataclass(frozen=True, kw_only=True)
class Start:
    """Where and how a run continues."""

    checkpoint: Path | None
    """None: at step 0."""
    record: Record
    """That of the checkpoint, with the options and the data of the steps to come."""
    goes_back: bool = False
    changes: str = ""
    """What differs from the checkpoint, in words."""
    amendments: str = ""
    """Those of the changes that affect what the model learns."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """A call of `train`."""

    recipe: TrainRecipe
    outs: tuple[str, ...]
    selection: str
    """The hash of the data in `outs`."""
    run: Path
    back_to: int | None = None

    def is_done(self) -> bool:
        """Whether RUN/model is what is asked for. Raises InputError if the request contradicts that model."""
        model = record.of_model(self.run / "model")
        if model is None or max(self._steps(), default=0) > model.step or self._goes_back(model):
            return False
        self._check(model)
        if model.step < self.recipe.num_steps and not any(self.run.glob(f"checkpoints/*/{checkpoints.STATE}")):
            raise InputError(f"{self.run}: has no checkpoint to continue from; {self._advise_new_run(model)}")
        return model.step == self.recipe.num_steps

    def start(self, world: World | None = None) -> Start:
        """Decides where the run continues. Raises InputError if it cannot. With a `world`, every rank must call it."""
        folder = self.run / "checkpoints"
        path = None
        with suppress(*([] if self.back_to is None else [InputError])):  # to go back is the way out if all are damaged
            path = checkpoints.find(folder, None, world) if self._steps() else None
        if goes_back := self._goes_back(path and record.of_checkpoint(path)):
            path = checkpoints.find(folder, self.back_to, world) if self.back_to else None
        if path is None:
            new = Record(recipe=origin.inherit(self.recipe), selection=self.selection, back_to=self.back_to)
            return Start(checkpoint=None, record=new, goes_back=goes_back)
        done = record.of_checkpoint(path)
        self._check(done)
        changes, amendments = self._changes(done), self._amendments(done)
        now: dict[str, Any] = {"recipe": self._recipe_for(done), "selection": self.selection, "back_to": self.back_to}
        if goes_back:
            now |= {"healthy_step": done.step}
        if "the selection" in amendments:  # a clip that was labeled again is worth another try
            now |= {"damaged": {}}
        stage = f"phases.{done.recipe.phase_at(done.step - 1)[0]}.stage"
        if any(option.startswith(stage) or _declared(option) is Change.DATA for option in amendments):
            now |= {"health": Health(num_diverged=done.health.num_diverged, excess=done.health.excess)}  # another loss
        return Start(
            checkpoint=path,
            record=done.model_copy(update=now),
            goes_back=goes_back,
            changes=_in_words(changes),
            amendments=_in_words(amendments),
        )

    def advise_going_back(self, done: Record, bad_step: int) -> str:
        """The command that returns a run to its last healthy checkpoint, and lowers the learning rate of the step that went bad."""
        step = max((step for step in self._steps() if step <= done.healthy_step), default=0)
        index = done.recipe.phase_at(bad_step)[0]
        rate = f"phases.{index}.learning_rate={done.recipe.phases[index].learning_rate / 10:g}"
        return f"go back with `{self._command(str(self.run), '--back-to', str(step), '--set', rate)}`"

    def _steps(self) -> list[int]:
        return [int(path.name) for path in checkpoints.committed(self.run / "checkpoints")]

    def _goes_back(self, done: Record | None) -> bool:
        """A cluster repeats the command of a job that it requeues. That resumes, or the job would lose its steps each time."""
        if self.back_to is None:
            return False
        return done is None or done.back_to != self.back_to or bool(self._amendments(done))

    def _recipe_for(self, done: Record) -> TrainRecipe:
        return self.recipe if self.recipe.model == done.recipe.model else origin.inherit(self.recipe)

    def _changes(self, done: Record) -> dict[str, tuple[Any, Any]]:
        """Each option that differs from the record, and the selection, with both values."""
        changes = config.differences(_options(done.recipe), _options(self._recipe_for(done)))
        if done.selection not in (None, self.selection):
            changes["the selection"] = (done.selection[:8], self.selection[:8])
        return changes

    def _amendments(self, done: Record) -> dict[str, tuple[Any, Any]]:
        return {option: pair for option, pair in self._changes(done).items() if _declared(option) is not Change.FREE}

    def _conflicts(self, done: Record) -> Iterator[tuple[str, str]]:
        """Each changed option that would change the meaning of a step that is done, or apply to no step, with the reason."""
        current, first, _ = done.recipe.phase_at(done.step - 1)
        for option in self._amendments(done):
            change = _declared(option)
            if option.startswith("phases."):
                index, steps = int(option.split(".")[1]), done.step - first
                if index > current:
                    continue
                if index < current or index >= len(self.recipe.phases):
                    yield option, f"the run is at step {done.step}, past that phase"
                    continue
                old, new = done.recipe.phases[index], self.recipe.phases[index]
                if change is Change.FIXED or old.stage.kind != new.stage.kind or new.steps < steps:
                    yield option, f"{steps} steps of that phase are done"
                elif old.cooling(steps - 1) != new.cooling(steps - 1):
                    yield option, f"the {steps} steps that are done would have had other learning rates"
                elif new.steps == steps and not option.endswith(".steps"):
                    yield option, "no step of that phase remains"
            elif change is Change.FIXED:
                yield option, "a run keeps that option"
            elif self.recipe.num_steps <= done.step:
                yield option, "no step remains"
            elif change is Change.DATA and not self.recipe.allow_other_selection:
                yield option, "a run keeps its data unless it is told otherwise"

    def _check(self, done: Record) -> None:
        """Raises InputError for the first conflict, with the command that does what was probably meant."""
        conflicts = dict(self._conflicts(done))
        if not conflicts:
            return
        fixed = [
            option for option in conflicts if _declared(option) is Change.FIXED and not option.startswith("phases.")
        ]
        option = (fixed or list(conflicts))[0]
        old, new = self._changes(done)[option]
        found = f"with {option}={to_inline_yaml(old)}, now it is {to_inline_yaml(new)}"
        if option == "the selection":
            found = f"on another selection ({old}) than that of {', '.join(self.outs)} ({new})"
        advice = self._advise_new_run(done) if fixed else self._advise_in_place(done, option)
        raise InputError(f"{self.run}: was trained {found}, but {conflicts[option]}; {advice}")

    def _advise_in_place(self, done: Record, option: str) -> str:
        recipe, parts = self.recipe, option.split(".")
        index = int(parts[1]) if parts[0] == "phases" else len(done.recipe.phases) - 1
        more = recipe.phases[min(index, len(recipe.phases) - 1)]
        if option.endswith(".steps") and more.steps > done.recipe.phases[index].steps:
            more = more.changed(steps=more.steps - done.recipe.phases[index].steps)
        stage = more.stage.model_dump(mode="json", include={"kind"} if more.stage == type(more.stage)() else None)
        phase = more.model_dump(mode="json", exclude_defaults=True) | {"stage": stage}
        append = ["--set", f"phases.{len(done.recipe.phases)}={to_inline_yaml(phase)}"]
        if _declared(option) is Change.DATA:
            options = [*self._as_options(done), "--set", "allow_other_selection=true"]
            options += append if recipe.num_steps <= done.step else []
            return f"to continue on the new data, run `{self._command(str(self.run), *options)}`"
        step = 0
        for path in checkpoints.committed(self.run / "checkpoints"):
            with suppress(InputError):  # it is damaged
                step = step if any(self._conflicts(record.of_checkpoint(path))) else int(path.name)
        return (
            f"append a phase with `{self._command(str(self.run), *self._as_options(done), *append)}`, "
            f"or add `--back-to {step}` to give up the steps after that one"
        )

    def _advise_new_run(self, done: Record) -> str:
        model, before = f"{self.run}/model", ""
        if not Path(model).exists():
            model = f"{self.run}-model"
            before = f"`{terminal.command('worldreel', 'publish', str(self.run), model)}`, then "
        options = "--recipe", f"{self.run}/recipe.yaml", "--set", f"model.base={model}", *self._as_options(done)
        return f"start a new run from its model with {before}`{self._command(f'{self.run}-2', *options)}`"

    def _as_options(self, done: Record) -> list[str]:
        """The changes outside the phases, as a command takes them."""
        options, names = _options(self.recipe), {option.partition(".")[0] for option in self._changes(done)}
        changed = {
            name: options[name] for name in options if name in names - {"phases", "model", "allow_other_selection"}
        }
        changed |= {option: new for option, (_, new) in self._changes(done).items() if option.startswith("model.")}
        return [word for option, value in changed.items() for word in ("--set", f"{option}={to_inline_yaml(value)}")]

    def _command(self, *words: str) -> str:
        return terminal.command("worldreel", "train", *self.outs, *words)


def _declared(option: str) -> Change:
    """An option has the declaration of its group. One that declares nothing is fixed."""
    if option == "the selection":
        return Change.DATA
    if option in ("model.guidance", "model.sampling_steps", "model.gate_scene_flow"):  # no step reads them
        return Change.FREE
    name, *below = option.split(".")
    field = Phase.model_fields[below[1]] if name == "phases" and below[1:] else TrainRecipe.model_fields[name]
    return next((mark for mark in field.metadata if isinstance(mark, Change)), Change.FIXED)


def _options(recipe: TrainRecipe) -> dict[str, Any]:
    """Phases are keyed by their index, so that lists of different lengths are compared phase by phase."""
    options = recipe.model_dump(mode="json")
    return options | {"phases": {str(index): phase for index, phase in enumerate(options["phases"])}}


def _in_words(changes: dict[str, tuple[Any, Any]]) -> str:
    return "; ".join(
        f"{option} is {'new' if new else 'gone'}"
        if option.startswith("phases.") and option.count(".") == 1
        else f"{option} was {old}, is {new}"
        for option, (old, new) in changes.items()
    )
