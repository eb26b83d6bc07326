"""Random histories of `worldreel train` commands, and an independent model of what each command must do.

The model knows only what the manual says. It imports nothing of the trainer, and never reads a record of the run.
"""

import itertools
import random
import re
import shlex
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import yaml

EVERY, KEEP = 2, 2
"""The options `checkpoints.every` and `checkpoints.keep` of every history."""
LONG = 36
"""A phase of this many steps is long enough for the trainer to measure its reference loss before it begins."""
RATES, EXPLODING, STUMBLING = (1e-3, 2e-3, 5e-4), 3.0, 0.5
"""Learning rates: healthy ones, one that destroys the weights for good, and one that does so for four steps."""


class Step(NamedTuple):
    """The settings that determine one optimizer step. A tuple of steps stands for the weights that they produce."""

    phase: int
    kind: str
    rate: float
    data: int
    seed: int
    base: int


Weights = tuple[Step, ...]


def is_broken(weights: Weights) -> bool:
    rates = [step.rate for step in weights]
    return EXPLODING in rates or (STUMBLING in rates and len(rates) - rates.index(STUMBLING) <= 4)


@dataclass(frozen=True)
class Command:
    """The `--set` options and the `--back-to` step of one `worldreel train` command."""

    options: tuple[str, ...] = ()
    back_to: int | None = None

    def extended(self, text: str) -> "Command":
        """Returns a copy of the command with the `--set` and `--back-to` options in `text` added."""
        words = shlex.split(text)
        pairs = list(itertools.pairwise(words))
        steps = [int(value) for flag, value in pairs if flag == "--back-to"]
        options = tuple(value for flag, value in pairs if flag == "--set")
        return Command(self.options + options, steps[-1] if steps else self.back_to)


@dataclass(frozen=True)
class Options:
    """The training options that decide whether a run can be resumed, in a simplified form for randomized tests."""

    phases: tuple[tuple[str, int, float], ...]
    """The kind, the steps and the learning rate of each phase."""
    seed: int = 3
    allows_other_data: bool = False

    def changed(self, option: str) -> "Options":
        """Returns a copy with one `--set` option (`name=value`) applied. Options that are not modeled are ignored."""
        name, _, text = option.partition("=")
        value = yaml.safe_load(text)
        phases = list(self.phases)
        match name.split("."):
            case ["seed"]:
                return replace(self, seed=value)
            case ["allow_other_selection"]:
                return replace(self, allows_other_data=value)
            case ["phases", index]:
                phases[int(index) : int(index) + 1] = [
                    (value["stage"]["kind"], value["steps"], float(value["learning_rate"]))
                ]
            case ["phases", index, part]:
                kind, steps, rate = phases[int(index)]
                phases[int(index)] = (kind, value, rate) if part == "steps" else (kind, steps, float(value))
        return replace(self, phases=tuple(phases))

    @property
    def schedule(self) -> list[tuple[int, str, float]]:
        """The phase, the kind and the learning rate of each step."""
        return [(index, kind, rate) for index, (kind, steps, rate) in enumerate(self.phases) for _ in range(steps)]

    def can_follow(self, weights: Weights, data: int) -> bool:
        """Returns whether training may resume with these options and dataset version after the steps in `weights`.

        Finished steps must keep their phase and seed, and every other change must apply to some step that remains.
        """
        done = self.schedule[: len(weights)]
        remaining = self.schedule[len(weights) :]
        if [(step.phase, step.kind, step.seed) for step in weights] != [(*entry[:2], self.seed) for entry in done]:
            return False

        last_rates = {step.phase: step.rate for step in weights}
        finished_phases = last_rates.keys() - {index for index, *_ in remaining}
        if any(self.phases[index][2] != last_rates[index] for index in finished_phases):
            return False
        return not weights or weights[-1].data == data or (self.allows_other_data and bool(remaining))


@dataclass
class Model:
    """A reference model of the trainer, which predicts the checkpoints and the exported model in a run folder."""

    options: Options
    data: int = 0
    base: int | None = 0
    """The version of the model in the base's folder; None if the folder is gone."""
    first_base: int | None = None
    saved: dict[int, Weights] = field(default_factory=dict)
    """The checkpoints that may exist."""
    needed: set[int] = field(default_factory=set)
    """The checkpoints that must exist."""
    kept: set[int] = field(default_factory=set)
    exported: Weights | None = None
    went_back: Command | None = None
    advised_step: int | None = None
    """The step that the last command must advise going back to; None if it did not diverge."""

    def goes_back(self, command: Command) -> bool:
        return command.back_to is not None and command != self.went_back

    def run(self, command: Command, event: str = "", event_step: int = 0) -> str:
        """Simulates a `worldreel train` command, and returns its expected outcome, such as "refused" or "finished".

        `event` interrupts it: a `kill` or a `stop` at `event_step`, or a `kill at the start`.
        """
        options = self.options
        goes_back = self.goes_back(command)
        self.advised_step = None
        for option in command.options:
            options = options.changed(option)

        first = command.back_to if goes_back else max(self.saved, default=0)
        if first and first not in self.saved:
            return "refused"
        weights = self.saved[first] if first else ()
        if not options.can_follow(weights, self.data):
            return "refused"
        if not goes_back and self.exported == weights and len(options.schedule) == first:
            return "finished before"

        self.options = options
        self.first_base = self.base if self.first_base is None else self.first_base
        if goes_back:
            self.forget(lambda step: step > first)
            self.kept.discard(first)
            self.exported = self.exported if self.exported and len(self.exported) <= first else None
        if event == "kill at the start":
            return "killed"
        self.went_back = command if command.back_to is not None else self.went_back
        return self._train(weights, event, event_step)

    def forget(self, is_gone) -> None:
        self.saved = {step: weights for step, weights in self.saved.items() if not is_gone(step)}
        self.needed = self.needed & self.saved.keys()
        self.kept = self.kept & self.saved.keys()

    def _train(self, weights: Weights, event: str, event_step: int) -> str:
        """Simulates the remaining training steps and their checkpoints, and returns how the run ends."""
        schedule = self.options.schedule

        def has_ended_phase() -> bool:
            return len(weights) == len(schedule) or schedule[len(weights)][0] != weights[-1].phase

        if weights and has_ended_phase() and is_broken(weights):
            return self._diverge()
        for step in range(len(weights), len(schedule)):
            if (event, event_step) == ("kill", step):
                return "killed"
            weights += (Step(*schedule[step], self.data, self.options.seed, self.first_base),)
            # the loss of a step shows the weights before it, and three bad losses in a row are a divergence
            if [is_broken(weights[: max(0, step - back)]) for back in range(4)] == [True, True, True, False]:
                self._diverge()
            if has_ended_phase() and is_broken(weights):
                return self._diverge()
            is_stopped = (event, event_step) == ("stop", step)
            if len(weights) % EVERY == 0 or has_ended_phase() or is_stopped:
                self.saved[len(weights)] = weights
                self.needed = set(sorted(self.needed | {len(weights)})[-KEEP:])
            if is_stopped and len(weights) < len(schedule):
                return "stopped"
        self.exported = weights
        return "finished"

    def _diverge(self) -> str:
        """Simulates a diverged training run, which keeps its last healthy checkpoint and recommends it.

        A checkpoint is healthy if neither its weights nor those of the 16 steps before were broken.
        """
        healthy_steps = [
            step
            for step, weights in self.saved.items()
            if not any(is_broken(weights[: max(0, step - back)]) for back in range(17))
        ]
        self.advised_step = max(healthy_steps, default=0)
        self.kept |= {self.advised_step} - {0}
        return "diverged"


def first_options(rng: random.Random, diverges: bool, is_warm: bool) -> Options:
    """Samples the options of a random run's first command. `diverges` allows harmful learning rates.

    A warm start, whose loss is far below that of an untrained model, begins with a long phase.
    """
    rate = EXPLODING if diverges and rng.random() < 0.1 else RATES[0]
    stumbling = [("generator", 24, STUMBLING)] if diverges and rng.random() < 0.2 else []
    phases = ("generator", LONG if is_warm else rng.randint(3, 7), rate), *stumbling
    return Options(phases=phases, allows_other_data=diverges and rng.random() < 0.3)


def random_command(rng: random.Random, model: Model, diverges: bool) -> Command:
    """Draws a `train` command that changes up to two options, and may roll back, even to an unsaved step."""
    phases = model.options.phases
    options = []
    for _ in range(rng.choice([0, 1, 1, 1, 2])):
        index = rng.choice([len(phases) - 1, rng.randrange(len(phases))])
        rate = EXPLODING if diverges and rng.random() < 0.3 else rng.choice(RATES)
        kind = rng.choice(["generator", "generator", "decoder"])
        steps = rng.randint(1, 7 if diverges else 3)
        steps += 12 * (rate == EXPLODING and rng.random() < 0.5)  # time for a false recovery
        append = f"phases.{len(phases)}={{stage: {{kind: {kind}}}, steps: {steps}, learning_rate: {rate}}}"
        change = rng.choice([1, 3, -1, -2] if phases[index][1] < 20 else [1])
        resize = f"phases.{index}.steps={max(1, phases[index][1] + change)}"
        rare = [
            f"logging.every={rng.randint(1, 2)}",
            f"allow_other_selection={rng.choice(['true', 'false'])}",
            "seed=4",
        ]
        options.append(rng.choice([append, append, resize, f"phases.{index}.learning_rate={rate}", rng.choice(rare)]))
    steps = [*model.saved, *model.kept, 0, 999, *([model.went_back.back_to] * 3 if model.went_back else [])]
    return Command(tuple(options), rng.choice(steps) if rng.random() < 0.35 else None)


def advised_commands(command: Command, message: str) -> list[Command]:
    """Parses the commands that an error message recommends for this run, whether whole or as additions to `command`."""
    if "start a new run" in message:
        return []
    whole = [Command().extended(text) for text in re.findall(r"`(worldreel train [^`]+)`", message)]
    return whole + [command.extended(text) for text in re.findall(r"add(?:ing)? `(--[^`]+)`", message)]
