"""Decides whether a command starts, resumes, extends or rewinds a run. A refusal advises the command that was
probably meant.

A change must not alter the meaning of the steps that are done. Each option declares with a `Change` whether it may
have another value in the remaining steps. No decision writes to the run folder, so a refusal changes nothing.
"""

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import count
from typing import Any

import yaml
from pydantic import BaseModel, Field

from ...shared import config, files, tables
from ...shared.config import to_inline_yaml
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.files.paths import AnyPath
from ...shared.process import terminal
from ..config import Change, ModelConfig, Phase, ScheduledPhase, TrainRecipe
from ..models import origin
from ..step.parallel import World
from . import saved_options
from .checkpoint import checkpoints, pins, record
from .checkpoint.record import TrainingHistory

WENT_BACK = "went-back.json"
"""The file in the run folder with the last `Command` that had `--back-to`."""


class Command(BaseModel):
    """A command as the user gave it. Nothing in it depends on the run folder or the data, so a requeued job has an
    equal one."""

    outs: list[str]
    places: list[str] = []
    """The dataset folders as absolute paths without links. Release 30c196c stored none."""
    recipe: str
    """The name of a built-in recipe, or a hash of the options in a file or in a Python object."""
    options: list[str] = []
    """The values of `--set`."""
    back_to: int | None = None
    launch: list[str] = Field(default=[], exclude=True)
    """The words of `--ranks` and `--address`. Advised commands repeat them, but they do not make another request."""

    @classmethod
    def typed(
        cls,
        outs: Sequence[str],
        run: str,
        recipe: str,
        options: Sequence[str],
        back_to: int | None,
        launch: Sequence[str] = (),
    ) -> "Command":
        """Builds the command from its arguments. A recipe file is identified by its content, except for the run's own
        recipe.yaml, which training rewrites."""
        if config.is_file_name(recipe) and not paths.is_same(recipe, files.join(run, "recipe.yaml")):
            recipe = config.digest(yaml.safe_dump(yaml.safe_load(tables.read_text(recipe))))
        return cls(
            outs=_names(outs),
            places=_places(outs),
            recipe=recipe,
            options=list(options),
            back_to=back_to,
            launch=list(launch),
        )

    def repeats(self, earlier: "Command") -> bool:
        """Whether this is the earlier request, however its paths are spelled."""
        if self.back_to != earlier.back_to or len(self.options) != len(earlier.options):
            return False
        both_name_the_runs_recipe = config.is_file_name(self.recipe) and config.is_file_name(earlier.recipe)
        return (
            (self.recipe == earlier.recipe or both_name_the_runs_recipe)
            and all(map(_is_same_option, self.options, earlier.options))
            and self._has_outs_of(earlier)
        )

    def _has_outs_of(self, earlier: "Command") -> bool:
        """Whether both commands name the same dataset folders. Equal spellings count too, because a job may be
        requeued on a machine that mounts them elsewhere."""
        if self.outs == earlier.outs or self.places == (earlier.places or _places(earlier.outs)):
            return True
        if earlier.places or len(self.outs) != len(earlier.outs):
            return False
        # the folder in which the earlier command ran is not known
        return all(any(place.endswith(f"/{out}") for place in self.places) for out in earlier.outs)


@dataclass(frozen=True, kw_only=True)
class Start:
    """Where and how a run continues."""

    checkpoint: AnyPath | None
    """The checkpoint to restore; None to start at step 0."""
    record: TrainingHistory
    """The checkpoint's record, with the options and the data of the remaining steps."""
    goes_back: bool = False
    changes: str = ""
    """What differs from the checkpoint, in words."""
    amendments: str = ""
    """The changes that affect what the model learns, in words."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """A call of `train`."""

    recipe: TrainRecipe
    outs: tuple[str, ...]
    selection: str
    """The hash of the data in `outs`."""
    run: AnyPath
    back_to: int | None = None
    typed: Command | None = None
    """The command line. Without one, `recipe` is the request as it was given."""

    @cached_property
    def command(self) -> Command:
        return self.typed or Command(
            outs=_names(self.outs),
            places=_places(self.outs),
            recipe=config.digest(self.recipe.model_dump(mode="json")),
            back_to=self.back_to,
        )

    def remember(self) -> None:
        """Records a command with `--back-to`, once the run has gone back to that step."""
        if self.back_to is not None:
            files.write_whole(self.run / WENT_BACK, self.command.model_dump_json(indent=1).encode())

    def describe_repetition(self) -> str:
        """The sentence for a request whose `--back-to` was carried out before."""
        return (
            f"The same command has gone back to step {self.back_to} before, so `--back-to` is ignored this time. "
            f"To go back again, change the command, for example by adding `{terminal.command(*self._no_change())}`."
        )

    def is_done(self) -> bool:
        """Whether the run's exported model is the one that is asked for. Raises InputError if the request contradicts
        that model."""
        model = record.of_model(self.run / "model")
        if model is None or max(self._steps(), default=0) > model.step or self._goes_back():
            return False
        self._check(model)
        if model.step < self.recipe.num_steps and not any(self.run.glob(f"checkpoints/*/{checkpoints.STATE}")):
            raise InputError(f"{self.run}: this run has no checkpoint to continue from. {self._advise_new_run(model)}")
        return model.step == self.recipe.num_steps

    def start(self, world: World | None = None) -> Start:
        """Decides where the run continues. Raises InputError if it cannot. With a `world`, every rank must call it."""
        goes_back = self._goes_back()
        path = self._find_checkpoint(goes_back, world)
        if path is None:
            new = TrainingHistory(
                recipe=self._first_recipe(),
                selection=self.selection,
                pins=pins.read(self.run),
                base_replaces_defaults=False,
                encodes_whole_batches=False,
            )
            return Start(checkpoint=None, record=new, goes_back=goes_back)
        done = record.of_checkpoint(path)
        self._check(done)
        changes = self._changes(done)
        amendments = self._amendments(done)
        index = done.recipe.phase_at(done.step - 1).index
        health = done.health
        now: dict[str, Any] = {"recipe": self._recipe_for(done), "selection": self.selection, "back_to": None}
        if "the selection" in amendments:  # a clip that was labeled again is worth another try
            now |= {"damaged": {}}
        if self.recipe.divergence > done.recipe.divergence:  # the next step is judged by the new threshold
            health.num_diverged = 0
        if any(option.startswith(f"phases.{index}.stage") or _declared(option) is Change.DATA for option in amendments):
            kind = done.recipe.phases[index].stage.kind
            health = health.for_other_loss(kind, kind)
        return Start(
            checkpoint=path,
            record=done.model_copy(update=now | {"health": health, "pins": pins.read(self.run) | done.pins}),
            goes_back=goes_back,
            changes=_in_words(changes),
            amendments=_in_words(amendments),
        )

    def advise_going_back(self, step: int, phase: ScheduledPhase) -> str:
        """Advises the command that returns to the checkpoint of `step`, and lowers the learning rate of a phase."""
        options = [f"phases.{phase.index}.learning_rate={phase.options.learning_rate / 10:g}"]
        with suppress(InputError):  # step 0 has no checkpoint
            if self._changes_data(record.of_checkpoint(self.run / "checkpoints" / f"{step:08d}")):
                options.append("allow_other_selection=true")
        words = *self._back_to_words(step, options), *(word for option in options for word in ("--set", option))
        return f"To go back to step {step} with a tenth of the learning rate, run `{self._command(str(self.run), *words)}`."

    def _find_checkpoint(self, goes_back: bool, world: World | None) -> AnyPath | None:
        if not (self.back_to if goes_back else self._steps()):
            return None
        try:
            return checkpoints.find(self.run / "checkpoints", self.back_to if goes_back else None, world)
        except checkpoints.AllDamaged as error:
            words = self._back_to_words(0, self.command.options)
            raise InputError(f"{error}. To train again from the start, add `{terminal.command(*words)}`.") from None

    def _steps(self) -> list[int]:
        return [int(path.name) for path in checkpoints.committed(self.run / "checkpoints")]

    def _went_back(self) -> Command | None:
        path = self.run / WENT_BACK
        return Command.model_validate_json(path.read_bytes()) if path.exists() else None

    def _goes_back(self) -> bool:
        """True for `--back-to`, unless the same command has gone back already, as that of a requeued job has."""
        if self.back_to is None:
            return False
        if went_back := self._went_back():
            return not self.command.repeats(went_back)
        for path in checkpoints.committed(self.run / "checkpoints")[-1:]:
            with suppress(InputError):  # release 2dfab80 recorded only the step
                done = record.of_checkpoint(path)
                return done.back_to != self.back_to or bool(self._changes(done).keys() - {"the selection"})
        return True

    def _back_to_words(self, step: int, options: Sequence[str]) -> list[str]:
        """The words that take a command with these `--set` options back, even if such a command has gone back before."""
        before = self._went_back()
        is_repeated = before is not None and (before.back_to, before.options) == (step, list(options))
        return ["--back-to", str(step), *(self._no_change() if is_repeated else ())]

    def _no_change(self) -> tuple[str, str]:
        """A `--set` without effect, which makes a command differ from its earlier self."""
        return "--set", f"seed={self.recipe.seed}"

    @cached_property
    def _base(self) -> str:
        return pins.locate(self.recipe, self.run, pins.read(self.run)).model.base

    def _first_recipe(self) -> TrainRecipe:
        """The recipe of step 0. An earlier start from the same base has decided what is inherited."""
        saved = saved_options.read_recipe(self.run)
        has_same_base = saved is not None and saved.model.base == self.recipe.model.base
        return origin.inherit(self.recipe, self._base, saved.model if saved and has_same_base else None)

    def _recipe_for(self, done: TrainingHistory) -> TrainRecipe:
        recipe = self.recipe
        if recipe.model == done.recipe.model:
            return recipe
        if done.base_replaces_defaults:
            typed = {option.partition("=")[0].removeprefix("model.") for option in self.command.options}
            recipe = origin.unset_defaults(recipe, {*origin.SAMPLING, *origin.WARPING}.difference(typed))
            recipe = origin.unset_defaults(recipe, origin.INHERITED)
        return origin.inherit(recipe, self._base, done.recipe.model)

    def _changes_data(self, done: TrainingHistory) -> bool:
        return any(_declared(option) is Change.DATA for option in self._changes(done))

    def _changes(self, done: TrainingHistory) -> dict[str, tuple[Any, Any]]:
        """Each option that differs from the record, and the selection, with both values."""
        changes = config.differences(_options(done.recipe), _options(self._recipe_for(done)))
        if done.selection not in (None, self.selection):
            changes["the selection"] = (done.selection[:8], self.selection[:8])
        return changes

    def _amendments(self, done: TrainingHistory) -> dict[str, tuple[Any, Any]]:
        return {option: pair for option, pair in self._changes(done).items() if _declared(option) is not Change.FREE}

    def _conflicts(self, done: TrainingHistory) -> Iterator[tuple[str, str]]:
        """Each changed option that would change the meaning of a step that is done, or apply to no step, with the reason."""
        current = done.recipe.phase_at(done.step - 1)
        for option in self._amendments(done):
            change = _declared(option)
            if option.startswith("phases."):
                index = int(option.split(".")[1])
                steps = done.step - current.steps.start
                if index > current.index:
                    continue
                if index < current.index or index >= len(self.recipe.phases):
                    yield option, f"the run is at step {done.step}, past that phase"
                    continue
                old = done.recipe.phases[index]
                new = self.recipe.phases[index]
                if change is Change.FIXED or old.stage.kind != new.stage.kind or new.steps < steps:
                    yield option, f"that phase has already run for {terminal.number(steps, 'step')}"
                elif old.cooling(steps - 1) != new.cooling(steps - 1):
                    yield option, "it would change the learning rate cooldown of steps that are already done"
                elif new.steps == steps and not option.endswith(".steps"):
                    yield option, "no step of that phase remains"
            elif change is Change.FIXED:
                yield option, "that option is fixed once a run has started"
            elif self.recipe.num_steps <= done.step:
                yield option, "no step remains"
            elif change is Change.DATA and not self.recipe.allow_other_selection:
                yield option, "a run keeps its data unless you set allow_other_selection=true"

    def _check(self, done: TrainingHistory) -> None:
        """Raises InputError for the first conflict, with the command that does what was probably meant."""
        conflicts = dict(self._conflicts(done))
        if not conflicts:
            return
        fixed = [
            option for option in conflicts if _declared(option) is Change.FIXED and not option.startswith("phases.")
        ]
        option = (fixed or list(conflicts))[0]
        old, new = self._changes(done)[option]
        found = f"with {option}={to_inline_yaml(old)}, and the command asks for {to_inline_yaml(new)}"
        if option == "the selection":
            found = f"on another selection of clips than the one that is now in {', '.join(self.outs)}"
        advice = self._advise_new_run(done) if fixed else self._advise_in_place(done, option)
        raise InputError(
            f"{self.run}: this run was trained {found}. The change cannot be applied, because {conflicts[option]}. {advice}"
        )

    def _advise_in_place(self, done: TrainingHistory, option: str) -> str:
        recipe = self.recipe
        parts = option.split(".")
        index = int(parts[1]) if parts[0] == "phases" else len(done.recipe.phases) - 1
        more = recipe.phases[min(index, len(recipe.phases) - 1)]
        if option.endswith(".steps") and more.steps > done.recipe.phases[index].steps:
            more = more.changed(steps=more.steps - done.recipe.phases[index].steps)
        stage = more.stage.model_dump(mode="json", include={"kind"} if more.stage == type(more.stage)() else None)
        phase = more.model_dump(mode="json", exclude_defaults=True) | {"stage": stage}
        # The advised command starts from the options of the run's last start, which may be newer than the checkpoint.
        saved = (
            config.load(TrainRecipe, self.run / "recipe.yaml") if (self.run / "recipe.yaml").exists() else done.recipe
        )
        options = self._as_options(done, saved)
        append = ["--set", f"phases.{len(saved.phases)}={to_inline_yaml(phase)}"]
        if self._changes_data(done):
            options += ["--set", "allow_other_selection=true"]
        if _declared(option) is Change.DATA:
            if saved.num_steps <= max(done.step, *self._steps(), 0):
                options += append
            return f"To continue on the new data, run `{self._command(str(self.run), *options)}`."
        step = 0
        for path in checkpoints.committed(self.run / "checkpoints"):
            with suppress(InputError):  # it is damaged
                step = step if any(self._conflicts(record.of_checkpoint(path))) else int(path.name)
        return (
            f"To train further, append a phase with `{self._command(str(self.run), *options, *append)}`. "
            f"To discard the steps after step {step} instead, add "
            f"`{terminal.command(*self._back_to_words(step, self.command.options))}` to your command."
        )

    def _advise_new_run(self, done: TrainingHistory) -> str:
        model = f"{self.run}/model"
        before = ""
        if not paths.of(model).exists():
            model = _unused(f"{self.run}-model")
            step = checkpoints.kept(self.run / "checkpoints")[-1:] if done.health.num_diverged else []
            words = "publish", str(self.run), model, *(f"--step={number}" for number in step)
            before = f"`{terminal.command('worldreel', *words)}`, then "
        options = "--recipe", f"{self.run}/recipe.yaml", "--set", f"model.base={model}", *self._as_options(done)
        return (
            f"You can start a new run from its model with {before}`{self._command(_unused(str(self.run)), *options)}`."
        )

    def _as_options(self, done: TrainingHistory, saved: TrainRecipe | None = None) -> list[str]:
        """Returns the `--set` arguments for the changes outside the phases, relative to `saved` or else to the
        record."""
        options = _options(self._recipe_for(done))
        changes = config.differences(_options(saved or done.recipe), options)
        names = {option.partition(".")[0] for option in changes} - {"phases", "model", "allow_other_selection"}
        changed = {name: options[name] for name in options if name in names}
        changed |= {option: new for option, (_, new) in changes.items() if option.startswith("model.")}
        return [word for option, value in changed.items() for word in ("--set", f"{option}={to_inline_yaml(value)}")]

    def _command(self, *words: str) -> str:
        return terminal.command("worldreel", "train", *self.outs, *words, *self.command.launch)


def _names(outs: Sequence[str]) -> list[str]:
    """Normalizes and sorts the dataset folders of a command. Credentials are removed from addresses, because they may
    be renewed."""
    return sorted(files.absolute(out).rstrip("/") if "://" in out else os.path.normpath(out) for out in outs)


def _places(outs: Sequence[str]) -> list[str]:
    return sorted(map(paths.canonical, outs))


def _is_same_option(left: str, right: str) -> bool:
    name, _, value = left.partition("=")
    other_name, _, other_value = right.partition("=")
    return name == other_name and paths.is_same(value, other_value)


def _unused(path: str) -> str:
    """The path if nothing is there, or else the first of PATH-2, PATH-3, ... that is free."""
    names = (f"{path}-{number}" if number > 1 else path for number in count(1))
    return next(name for name in names if not paths.of(name).exists())


def _declared(option: str) -> Change:
    """The mark on an option of a phase or of the model, or on the group of any other option. Without a mark it is fixed."""
    if option == "the selection":
        return Change.DATA
    name, *below = option.split(".")
    field = TrainRecipe.model_fields[name]
    if name == "phases" and below[1:]:
        field = Phase.model_fields[below[1]]
    elif name == "model" and below:
        field = ModelConfig.model_fields[below[0]]
    return next((mark for mark in field.metadata if isinstance(mark, Change)), Change.FIXED)


def _options(recipe: TrainRecipe) -> dict[str, Any]:
    """The recipe as a dictionary with its phases keyed by index, so that lists of different lengths are compared phase by phase."""
    options = recipe.model_dump(mode="json")
    return options | {"phases": {str(index): phase for index, phase in enumerate(options["phases"])}}


def _in_words(changes: dict[str, tuple[Any, Any]]) -> str:
    return "; ".join(
        f"{option} is {'new' if new else 'gone'}"
        if option.startswith("phases.") and option.count(".") == 1
        else f"{option} was {old}, is {new}"
        for option, (old, new) in changes.items()
    )
