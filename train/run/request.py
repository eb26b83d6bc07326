"""Decides whether a command starts, resumes, extends or rewinds a run.

A change must not alter the meaning of the steps that are done. Each option declares with a `Change` whether it may have
another value in the remaining steps. If a command is refused, the error suggests the command that was probably meant.
No decision writes to the run folder, so a refusal changes nothing.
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
from ..config.upgrade import load_train_recipe
from ..saved import origin
from ..step.parallel import World
from . import saved_options, upgrade
from .checkpoint import checkpoints, pins, record
from .checkpoint.record import TrainingHistory

WENT_BACK = "went-back.json"
"""The file in the run folder with the last `Command` that had `--back-to`."""


class Command(BaseModel):
    """The arguments of a `worldreel train` command, as the user gave them.

    Nothing in it depends on the run folder or the data, so a requeued job has an equal command.
    """

    outs: list[str]
    places: list[str] = []
    """The dataset folders as absolute paths without links."""
    recipe: str
    """The name of a built-in recipe, or a hash of the options in a file or in a Python object."""
    options: list[str] = []
    """The values of `--set`."""
    back_to: int | None = None
    launch: list[str] = Field(default=[], exclude=True)
    """The words of `--ranks` and `--address`. Suggested commands include them, but comparisons ignore them."""

    @classmethod
    def from_arguments(
        cls,
        outs: Sequence[str],
        run: str,
        recipe: str,
        options: Sequence[str],
        back_to: int | None,
        launch: Sequence[str] = (),
    ) -> "Command":
        """Builds a `Command` from the arguments of `worldreel train`, in a form that can be stored and compared.

        A recipe file is identified by a hash of its content, except for the run's own recipe.yaml, which training
        rewrites. `outs` are the dataset folders, and `options` are the values of `--set`.
        """
        if config.is_file_name(recipe) and not paths.is_same(recipe, files.join(run, "recipe.yaml")):
            recipe = config.digest(yaml.safe_dump(yaml.safe_load(tables.read_text(recipe))))
        return cls(
            outs=_normalize_folders(outs),
            places=_resolve_folders(outs),
            recipe=recipe,
            options=list(options),
            back_to=back_to,
            launch=list(launch),
        )

    def repeats(self, earlier: "Command") -> bool:
        """Checks whether this command is the same as an earlier one, however their paths are spelled."""
        if self.back_to != earlier.back_to or len(self.options) != len(earlier.options):
            return False
        both_name_the_runs_recipe = config.is_file_name(self.recipe) and config.is_file_name(earlier.recipe)
        return (
            (self.recipe == earlier.recipe or both_name_the_runs_recipe)
            and all(map(_is_same_option, self.options, earlier.options))
            and self._has_same_datasets(earlier)
        )

    def _has_same_datasets(self, earlier: "Command") -> bool:
        """Checks whether this command names the same dataset folders as an earlier one.

        Equal spellings count too, because a job may be requeued on a machine that mounts the folders elsewhere.
        """
        return self.outs == earlier.outs or self.places == earlier.places


@dataclass(frozen=True, kw_only=True)
class StartingPoint:
    """The checkpoint from which a run starts or resumes, and the options that have changed since it was saved."""

    checkpoint: AnyPath | None
    """The checkpoint to restore; None to start at step 0."""
    record: TrainingHistory
    """The checkpoint's training history, with the options and the data of the remaining steps."""
    goes_back: bool = False
    changes: str = ""
    """What differs from the checkpoint, in words."""
    amendments: str = ""
    """The changes that affect what the model learns, in words."""


@dataclass(frozen=True, kw_only=True)
class Request:
    """Holds the arguments of `train`, and decides whether they start, resume, extend or roll back a training run."""

    recipe: TrainRecipe
    outs: tuple[str, ...]
    selection: str
    """The hash of the data in `outs`."""
    exclusions: str | None = None
    """The hash of that data's further exclusions; see `Clips.exclusions_hash`."""
    run: AnyPath
    back_to: int | None = None
    typed: Command | None = None
    """The command line. Without one, `recipe` is the request as it was given."""

    @cached_property
    def command(self) -> Command:
        """The user's command line, or an equivalent one if `train` was called from Python."""
        options = self.recipe.model_dump(mode="json")
        if self.recipe.parallel.gradient_precision == "float32":
            del options["parallel"]["gradient_precision"]  # WENT_BACK stores the hash, so its form is fixed
        return self.typed or Command(
            outs=_normalize_folders(self.outs),
            places=_resolve_folders(self.outs),
            recipe=config.digest(options),
            back_to=self.back_to,
        )

    def remember(self) -> None:
        """Saves a command with `--back-to` in the run folder, so that repeating it does not rewind the run again."""
        if self.back_to is not None:
            files.write_whole(self.run / WENT_BACK, self.command.model_dump_json(indent=1).encode())

    def describe_repetition(self) -> str:
        """Explains to the user that `--back-to` is ignored, because the same command has rewound the run before."""
        return (
            f"The same command has gone back to step {self.back_to} before, so `--back-to` is ignored this time. To go "
            f"back again, change the command, for example by adding `{terminal.command(*self._no_op_argument())}`."
        )

    def is_done(self) -> bool:
        """Checks whether the run has already exported the requested weights, so that there is nothing to train.

        Raises InputError if the request conflicts with that model's training, or asks for more steps without a
        checkpoint to continue from.
        """
        history = record.of_model(self.run / "model")
        if history is None or max(self._list_saved_steps(), default=0) > history.step or self._should_rewind():
            return False

        self._check_compatible(history)
        if history.step < self.recipe.num_steps and not any(self.run.glob(f"checkpoints/*/{checkpoints.STATE}")):
            raise InputError(
                f"{self.run}: this run has no checkpoint to continue from. {self._advise_new_run(history)}"
            )
        return history.step == self.recipe.num_steps

    def describe_model_changes(self, history: TrainingHistory) -> str:
        """Describes in words which model options differ from those in `history`. Returns "" if none does."""
        changes = self._find_changes(history)
        return _describe_changes({option: pair for option, pair in changes.items() if option.startswith("model.")})

    def start(self, world: World | None = None) -> StartingPoint:
        """Determines where training starts: the checkpoint to resume from, if any, and the options changed since.

        Raises InputError if a changed option conflicts with the steps already trained. If `world` is given, every rank
        must call it.
        """
        goes_back = self._should_rewind()
        path = self._find_checkpoint(goes_back, world)
        if path is None:
            new_history = TrainingHistory(
                recipe=self._first_recipe(),
                selection=self.selection,
                exclusions=self.exclusions,
                pins=pins.read(self.run),
            )
            return StartingPoint(checkpoint=None, record=new_history, goes_back=goes_back)

        history = record.of_checkpoint(path)
        self._check_compatible(history)
        changes = self._find_changes(history)
        amendments = self._find_amendments(history)

        index = history.recipe.phase_at(history.step - 1).index
        health = history.health
        updates: dict[str, Any] = {
            "recipe": self.resolve_recipe(history),
            "selection": self.selection,
            "exclusions": self.exclusions,
        }
        if "the selection" in amendments:  # a clip that was labeled again is worth another try
            updates |= {"damaged": {}}
        if self.recipe.divergence > history.recipe.divergence:  # the next step is judged by the new threshold
            health.num_diverged = 0

        # Other data or another loss function makes the earlier losses useless for detecting divergence.
        if any(
            option.startswith(f"phases.{index}.stage") or _get_change_policy(option) is Change.DATA
            for option in amendments
        ):
            kind = history.recipe.phases[index].stage.kind
            health = health.for_other_loss(kind, kind)

        return StartingPoint(
            checkpoint=path,
            record=history.model_copy(update=updates | {"health": health, "pins": pins.read(self.run) | history.pins}),
            goes_back=goes_back,
            changes=_describe_changes(changes),
            amendments=_describe_changes(amendments),
        )

    def advise_going_back(self, step: int, phase: ScheduledPhase) -> str:
        """Returns advice for a diverged run: the command that rewinds to `step` with a tenth of the learning rate."""
        options = [f"phases.{phase.index}.learning_rate={phase.options.learning_rate / 10:g}"]
        with suppress(InputError):  # step 0 has no checkpoint
            if self._changes_data(record.of_checkpoint(self.run / "checkpoints" / f"{step:08d}")):
                options.append("allow_other_selection=true")
        words = *self._rewind_arguments(step, options), *(word for option in options for word in ("--set", option))
        return (
            f"To go back to step {step} with a tenth of the learning rate, "
            f"run `{self._format_command(str(self.run), *words)}`."
        )

    def _find_checkpoint(self, goes_back: bool, world: World | None) -> AnyPath | None:
        """Returns the checkpoint to resume from: that of `--back-to`, or the newest intact one. None means step 0."""
        needs_checkpoint = bool(self.back_to if goes_back else self._list_saved_steps())
        if not needs_checkpoint:
            return None

        try:
            return checkpoints.find(self.run / "checkpoints", self.back_to if goes_back else None, world)
        except checkpoints.AllDamaged as error:
            words = self._rewind_arguments(0, self.command.options)
            raise InputError(f"{error}. To train again from the start, add `{terminal.command(*words)}`.") from None

    def _list_saved_steps(self) -> list[int]:
        return [int(path.name) for path in checkpoints.list_committed(self.run / "checkpoints")]

    def _read_last_rewind(self) -> Command | None:
        path = self.run / WENT_BACK
        return Command.model_validate(upgrade.add_places(tables.read_json(str(path)))) if path.exists() else None

    def _should_rewind(self) -> bool:
        """Decides whether to rewind the run to the step given by `--back-to`.

        A command rewinds the run only once, so that a requeued job does not discard its own progress.
        """
        if self.back_to is None:
            return False
        last_rewind = self._read_last_rewind()
        return last_rewind is None or not self.command.repeats(last_rewind)

    def _rewind_arguments(self, step: int, options: Sequence[str]) -> list[str]:
        """Returns the arguments that rewind the run to `step`, even if a command with these options already has."""
        last_rewind = self._read_last_rewind()
        is_repeated = last_rewind is not None and (last_rewind.back_to, last_rewind.options) == (step, list(options))
        return ["--back-to", str(step), *(self._no_op_argument() if is_repeated else ())]

    def _no_op_argument(self) -> tuple[str, str]:
        """Returns a `--set` argument without effect, which keeps a command from counting as a repetition."""
        return "--set", f"seed={self.recipe.seed}"

    @cached_property
    def _base(self) -> str:
        return pins.locate(self.recipe, self.run, pins.read(self.run)).model.base

    @cached_property
    def _saved_model(self) -> ModelConfig | None:
        """The model options in the run's recipe.yaml, or None if it has none for the requested base."""
        saved = saved_options.read_recipe(self.run)
        return saved.model if saved and saved.model.base == self.recipe.model.base else None

    def _first_recipe(self) -> TrainRecipe:
        """Returns the recipe for step 0. It inherits the same options as an earlier start from this base did."""
        return origin.inherit(self.recipe, self._base, self._saved_model)

    def resolve_recipe(self, history: TrainingHistory) -> TrainRecipe:
        """Returns the recipe for resuming a run, completed by the model options that the run has inherited.

        A fine-tuning run inherits some unset options from its base model, for example those of the architecture.
        """
        recipe = self.recipe
        if recipe.model == history.recipe.model:
            return recipe

        return origin.inherit(recipe, self._base, self._with_later_changes(history.recipe.model))

    def _with_later_changes(self, model: ModelConfig) -> ModelConfig:
        """Updates a checkpoint's model options with those that a command has changed since, such as its guidance.

        Only recipe.yaml has these values, for example after a finished run has been exported again.
        """
        if self._saved_model is None:
            return model
        changes = {
            name: value for name, value in self._saved_model if _get_change_policy(f"model.{name}") is Change.FREE
        }
        return model.model_copy(update=changes)

    def _changes_data(self, history: TrainingHistory) -> bool:
        return any(_get_change_policy(option) is Change.DATA for option in self._find_changes(history))

    def _find_changes(self, history: TrainingHistory) -> dict[str, tuple[Any, Any]]:
        """Compares the requested options with a checkpoint's, and returns the old and new value of each change.

        A change of the training data appears under the key "the selection".
        """
        changes = config.differences(_recipe_to_dict(history.recipe), _recipe_to_dict(self.resolve_recipe(history)))
        if history.selection not in (None, self.selection):
            changes["the selection"] = (history.selection[:8], self.selection[:8])
        elif history.exclusions and self.exclusions and history.exclusions != self.exclusions:
            changes["the selection"] = (history.exclusions[:8], self.exclusions[:8])
        return changes

    def _find_amendments(self, history: TrainingHistory) -> dict[str, tuple[Any, Any]]:
        """Returns the old and new value of each changed option that affects what the resumed run learns."""
        return {
            option: pair
            for option, pair in self._find_changes(history).items()
            if _get_change_policy(option) is not Change.FREE
        }

    def _find_conflicts(self, history: TrainingHistory) -> Iterator[tuple[str, str]]:
        """Yields (option, reason) for each changed option that prevents resuming a training run.

        A change is refused if it contradicts the finished steps, such as shortening a phase that is over, or if no step
        is left for it to affect. Changing the training data requires `allow_other_selection`.
        """
        current_phase = history.recipe.phase_at(history.step - 1)
        for option in self._find_amendments(history):
            policy = _get_change_policy(option)
            if option.startswith("phases."):
                index = int(option.split(".")[1])
                steps_done = history.step - current_phase.steps.start
                if index > current_phase.index:
                    continue
                if index < current_phase.index or index >= len(self.recipe.phases):
                    yield option, f"the run is at step {history.step}, past that phase"
                    continue

                # The option belongs to the phase of the last finished step.
                old_phase = history.recipe.phases[index]
                new_phase = self.recipe.phases[index]
                if (
                    policy is Change.FIXED
                    or old_phase.stage.kind != new_phase.stage.kind
                    or new_phase.steps < steps_done
                ):
                    yield option, f"that phase has already run for {terminal.number(steps_done, 'step')}"
                elif old_phase.cooling(steps_done - 1) != new_phase.cooling(steps_done - 1):
                    yield option, "it would change the learning rate cooldown of steps that are already done"
                elif new_phase.steps == steps_done and not option.endswith(".steps"):
                    yield option, "no step of that phase remains"
            elif policy is Change.FIXED:
                yield option, "that option is fixed once a run has started"
            elif self.recipe.num_steps <= history.step:
                yield option, "no step remains"
            elif policy is Change.DATA and not self.recipe.allow_other_selection:
                yield option, "a run keeps its data unless you set allow_other_selection=true"

    def _check_compatible(self, history: TrainingHistory) -> None:
        """Raises InputError if the requested options conflict with those that the run was trained with.

        The message names one conflict, and suggests the command that the user probably meant.
        """
        conflicts = dict(self._find_conflicts(history))
        if not conflicts:
            return

        # Options that can never change come first, because only a new run can apply them.
        fixed_options = [
            option
            for option in conflicts
            if _get_change_policy(option) is Change.FIXED and not option.startswith("phases.")
        ]
        option = (fixed_options or list(conflicts))[0]

        old, new = self._find_changes(history)[option]
        difference = f"with {option}={to_inline_yaml(old)}, and the command asks for {to_inline_yaml(new)}"
        if option == "the selection":
            difference = f"on another selection of clips than the one that is now in {', '.join(self.outs)}"
        if option in ("model.base", "model.vae"):
            advice = self._advise_on_other_base(history, option, old)
        elif fixed_options:
            advice = self._advise_new_run(history)
        else:
            advice = self._advise_in_place(history, option)
        raise InputError(
            f"{self.run}: this run was trained {difference}. "
            f"The change cannot be applied, because {conflicts[option]}. {advice}"
        )

    def _advise_on_other_base(self, history: TrainingHistory, option: str, old: str) -> str:
        """Returns advice for a command that names other pretrained weights, most likely because they were moved."""
        new_run = "To train from other weights, use a new run folder."
        if old not in pins.sources(history.recipe.model).values():  # the run started from random weights
            return new_run

        pin = (pins.read(self.run) | history.pins).get(old, "")
        copy = self.run / pins.FOLDER / pin
        if pin.startswith("@"):
            reason = f"The run stays with revision {pin.removeprefix('@')} of {old}, so"
        elif pin and copy.is_dir():
            reason = f"The run has its own copy of {old} in {copy}, so you may move or delete the original. To resume,"
        else:
            reason = f"If you have moved {old}, move it back or put a link in its place. Then"
        return f"{reason} leave {option} as it was. {new_run}"

    def _advise_in_place(self, history: TrainingHistory, option: str) -> str:
        """Returns advice on how to continue a training run that cannot be resumed because `option` has changed.

        If the data changed, it suggests a command that accepts the new data. Otherwise it suggests appending a training
        phase, or rolling back to an earlier checkpoint.
        """
        phase = self._suggest_extra_phase(history, option)

        # The advised command starts from the options of the run's last start, which may be newer than the checkpoint.
        recipe_file = self.run / "recipe.yaml"
        saved = load_train_recipe(recipe_file) if recipe_file.exists() else history.recipe
        options = self._to_set_arguments(history, saved)
        append = ["--set", f"phases.{len(saved.phases)}={to_inline_yaml(phase)}"]
        if self._changes_data(history):
            options += ["--set", "allow_other_selection=true"]

        if _get_change_policy(option) is Change.DATA:
            if saved.num_steps <= max(history.step, *self._list_saved_steps(), 0):
                options += append
            return f"To continue on the new data, run `{self._format_command(str(self.run), *options)}`."

        step = self._find_last_compatible_step()
        return (
            f"To train further, append a phase with `{self._format_command(str(self.run), *options, *append)}`. "
            f"To discard the steps after step {step} instead, add "
            f"`{terminal.command(*self._rewind_arguments(step, self.command.options))}` to your command."
        )

    def _suggest_extra_phase(self, history: TrainingHistory, option: str) -> dict[str, Any]:
        """Returns the options of a training phase that the user can append, instead of changing an earlier one.

        For example, a request to lengthen a finished phase from 100 to 150 steps gives a phase of 50 steps.
        """
        keys = option.split(".")
        index = int(keys[1]) if keys[0] == "phases" else len(history.recipe.phases) - 1
        phase = self.recipe.phases[min(index, len(self.recipe.phases) - 1)]
        if option.endswith(".steps") and phase.steps > history.recipe.phases[index].steps:
            phase = phase.changed(steps=phase.steps - history.recipe.phases[index].steps)

        is_default_stage = phase.stage == type(phase.stage)()
        stage = phase.stage.model_dump(mode="json", include={"kind"} if is_default_stage else None)
        return phase.model_dump(mode="json", exclude_defaults=True) | {"stage": stage}

    def _find_last_compatible_step(self) -> int:
        """Returns the step of the newest checkpoint that can be resumed with the requested options, or else 0."""
        step = 0
        for path in checkpoints.list_committed(self.run / "checkpoints"):
            with suppress(InputError):  # the checkpoint is damaged
                if not any(self._find_conflicts(record.of_checkpoint(path))):
                    step = int(path.name)
        return step

    def _advise_new_run(self, history: TrainingHistory) -> str:
        """Tells the user how to start a new run from this run's weights, with the requested options."""
        model = f"{self.run}/model"
        export_advice = ""

        # An unfinished run must first export a checkpoint as a model.
        if not paths.of(model).exists():
            model = _find_unused_path(f"{self.run}-model")
            healthy_steps = []
            if history.health.num_diverged:
                healthy_steps = checkpoints.list_kept_steps(self.run / "checkpoints")[-1:]
            words = "publish", str(self.run), model, *(f"--step={number}" for number in healthy_steps)
            export_advice = f"`{terminal.command('worldreel', *words)}`, then "

        options = (
            "--recipe",
            f"{self.run}/recipe.yaml",
            "--set",
            f"model.base={model}",
            *self._to_set_arguments(history),
        )
        return (
            "You can start a new run from its model with "
            f"{export_advice}`{self._format_command(_find_unused_path(str(self.run)), *options)}`."
        )

    def _to_set_arguments(self, history: TrainingHistory, saved: TrainRecipe | None = None) -> list[str]:
        """Formats the user's changes to a run's recipe as `--set NAME=VALUE` arguments, for a suggested command.

        The changes are relative to `saved`, by default the recipe in `history`. Changed training phases are left out.
        """
        options = _recipe_to_dict(self.resolve_recipe(history))
        changes = config.differences(_recipe_to_dict(saved or history.recipe), options)

        # Model options are set one by one, and other sections as a whole.
        names = {option.partition(".")[0] for option in changes} - {"phases", "model", "allow_other_selection"}
        changed = {name: options[name] for name in options if name in names}
        changed |= {option: new for option, (_, new) in changes.items() if option.startswith("model.")}
        changed.pop("model.base", None)  # every suggested command continues from this run's weights
        return [word for option, value in changed.items() for word in ("--set", f"{option}={to_inline_yaml(value)}")]

    def _format_command(self, *words: str) -> str:
        return terminal.command("worldreel", "train", *self.outs, *words, *self.command.launch)


def _normalize_folders(dataset_folders: Sequence[str]) -> list[str]:
    """Normalizes and sorts dataset folders. Credentials are removed from URLs, because they may be renewed."""
    return sorted(
        files.absolute(folder).rstrip("/") if "://" in folder else os.path.normpath(folder)
        for folder in dataset_folders
    )


def _resolve_folders(dataset_folders: Sequence[str]) -> list[str]:
    return sorted(map(paths.canonical, dataset_folders))


def _is_same_option(left: str, right: str) -> bool:
    name, _, value = left.partition("=")
    other_name, _, other_value = right.partition("=")
    return name == other_name and paths.is_same(value, other_value)


def _find_unused_path(path: str) -> str:
    """Returns the first of PATH, PATH-2, PATH-3 and so on that does not exist."""
    names = (f"{path}-{number}" if number > 1 else path for number in count(1))
    return next(name for name in names if not paths.of(name).exists())


def _get_change_policy(option: str) -> Change:
    """Looks up whether an option, such as `phases.0.steps`, may change when a run is resumed.

    Each option of a phase or of the model has its own `Change` annotation. Other options have that of their section in
    the recipe. An option without one is fixed.
    """
    if option == "the selection":
        return Change.DATA

    name, *subkeys = option.split(".")
    field = TrainRecipe.model_fields[name]
    if name == "phases" and subkeys[1:]:
        field = Phase.model_fields[subkeys[1]]
    elif name == "model" and subkeys:
        field = ModelConfig.model_fields[subkeys[0]]
    return next((mark for mark in field.metadata if isinstance(mark, Change)), Change.FIXED)


def _recipe_to_dict(recipe: TrainRecipe) -> dict[str, Any]:
    """Converts a recipe to a dictionary with the phases keyed by index, so that they can be compared one by one."""
    options = recipe.model_dump(mode="json")
    return options | {"phases": {str(index): phase for index, phase in enumerate(options["phases"])}}


def _describe_changes(changes: dict[str, tuple[Any, Any]]) -> str:
    """Describes changed options for the log, as in "logging.every was 10, is 50; phases.3 is new"."""
    descriptions = []
    for option, (old, new) in changes.items():
        is_whole_phase = option.startswith("phases.") and option.count(".") == 1
        if is_whole_phase:
            descriptions.append(f"{option} is {'new' if new else 'gone'}")
        else:
            descriptions.append(f"{option} was {old}, is {new}")
    return "; ".join(descriptions)
