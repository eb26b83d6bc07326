"""Property tests that apply random sequences of commands, kills and file changes to a training run.

After each command, the run folder must be as an independent reference model predicts. Most sequences use the trainer's
real bookkeeping with scripted losses in place of networks. A few really train.
"""

import json
import os
import random
import re
import shutil
import threading
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from tests.support.training import histories, runs
from tests.support.training.histories import Command, Model, Step, is_broken
from tests.support.training.ranks import quick
from worldreel.pipelines import recipes
from worldreel.pipelines.train import rooms
from worldreel.shared import config, output
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds
from worldreel.train import loop
from worldreel.train.config import ModelConfig
from worldreel.train.experiments.recipes import BY_NAME
from worldreel.train.models import world_model
from worldreel.train.run import request
from worldreel.train.run.callbacks import Callbacks
from worldreel.train.run.callbacks.divergence import Diverged, Divergence, LossLevel
from worldreel.train.run.checkpoint import checkpoints, export, pins
from worldreel.train.run.checkpoint.record import of_model
from worldreel.train.run.monitoring.log import read
from worldreel.train.run.start import WORKING
from worldreel.train.run.state import RunState
from worldreel.train.saved import loading, saving
from worldreel.train.step import parallel
from worldreel.train.step.optimizer import Optimizer

SAVING = {"every": histories.EVERY, "keep": histories.KEEP}


class Killed(BaseException):
    """Ends a training as SIGKILL does: it gets no chance to save."""


def kill(*_):
    raise Killed


class ScriptedTrainer:
    """A fake trainer without tensors. In place of weights, its checkpoints store the list of the steps taken."""

    diverges = True
    scale = 1.0

    def __init__(self, folder: Path, base: Path, world) -> None:
        self.run = folder / "run"
        self.base = folder / "base"
        self.world = world
        self.data = 0
        shutil.copytree(base, self.base)
        self.change_base(0)

    def change_base(self, version: int) -> None:
        (self.base / "transformer" / "weights").write_text(str(version))

    def recipe(self, options: histories.Options):
        return recipe_of(options, self.base)

    def train(self, recipe, typed, event, event_step, target=None) -> str:
        """Runs the real resume, divergence and checkpoint logic on scripted losses, and returns how the run ended.

        `event` may be "kill" or "stop", which then happens at `event_step`.
        """
        train_request = request.Request(
            recipe=recipe,
            outs=("out",),
            selection=f"data {self.data}",
            run=self.run,
            back_to=typed.back_to,
            typed=typed,
        )
        if train_request.is_done():
            return "is finished"

        start = train_request.start(self.world)
        record = start.record
        recipe = start.record.recipe
        record.pins = pins.pin_versions(recipe.model, self.run, record.pins)
        base = int(Path(pins.locate(recipe, self.run, record.pins).model.base, "transformer", "weights").read_text())
        self.weights = self._parse(checkpoints.read_state(start.checkpoint)["weights"]) if start.checkpoint else ()

        state = RunState(train_request, start, self.world, target, threading.Event(), "")
        callbacks = Callbacks(LossLevel(state, self._losses), Divergence(state, self._losses, recipe.divergence, None))
        with closing(state.log):
            callbacks.on_run_start()
            for phase in state.remaining_phases():
                callbacks.on_phase_start(phase, Mock(Optimizer))
                for step in state.remaining_steps(phase):
                    if (event, event_step) == ("kill", step.number):
                        kill()
                    step.loss, step.grad_norm = next(self._losses(phase, 1)), 1.0
                    step.stops_run = (event, event_step) == ("stop", step.number)
                    callbacks.before_update(step)
                    rate = phase.options.learning_rate
                    self.weights += (Step(phase.index, phase.stage.kind, rate, self.data, recipe.seed, base),)
                    state.advance(step)
                    callbacks.on_step_end(step)
                    if record.step % recipe.checkpoints.every == 0 or state.is_at_end_of_phase or step.stops_run:
                        saved = record.model_dump(mode="json") | {"weights": self.weights}
                        state.checkpoints.save({}, None, {}, saved, wait=True)

        if record.step < recipe.num_steps:
            return "stopped"
        with patch.object(saving, "save", lambda _, folder: self._save(folder)):
            export._write(Mock(world_model.Models, new_parts=()), self.run / "model", record, target=target)
        return "trained"

    def check(self, model: Model, is_last: bool) -> None:
        for path in checkpoints.list_committed(self.run / "checkpoints"):
            assert self._parse(checkpoints.read_state(path)["weights"]) == model.saved[int(path.name)]
        if model.exported:
            assert self._parse(json.loads((self.run / "model" / "weights").read_text())) == model.exported

    def _losses(self, phase, num_steps: int):
        """Yields fake losses: steady ones for healthy weights, and huge ones after a divergence.

        Long after a divergence, they settle at four times the usual loss, with an occasional low value.
        """
        num_broken = sum(is_broken(self.weights[: number + 1]) for number in range(len(self.weights)))
        hovers = num_broken > 8 and len({step.data for step in self.weights}) == 1
        scale = self.scale if phase.stage.kind == "generator" else 1.0
        for step in range(len(self.weights), len(self.weights) + num_steps):
            if not is_broken(self.weights):
                yield scale * (0.9 + step % 3 / 20)
            else:
                yield scale * ((4.0 if step % 4 else 0.8) if hovers else 1e4)

    def _save(self, folder: Path) -> None:
        folder.mkdir()
        (folder / "weights").write_text(json.dumps(self.weights))

    @staticmethod
    def _parse(steps) -> histories.Weights:
        return tuple(Step(*step) for step in steps)


class MirroredTrainer(ScriptedTrainer):
    """A fake trainer whose user adds and edits files after every command, and backs the run folder up.

    The backup never deletes a file, so it also collects discarded checkpoints.
    """

    def __init__(self, *args, **kwargs) -> None:
        super().__init__(*args, **kwargs)
        self.mirror = self.run.with_name("mirror")
        self.notes = set()

    def train(self, recipe, typed, event, event_step) -> str:
        with output.write(self.run, kinds.TRAINING, working=WORKING) as target:
            return super().train(recipe, typed, event, event_step, target)

    def check(self, model: Model, is_last: bool) -> None:
        """Asserts that no user file was lost, adds more, and checks that a backup resumes at the right checkpoint."""
        super().check(model, is_last)
        assert self.notes <= {path.read_text() for path in self.run.rglob("*.txt")}

        for path in (*self.run.glob("checkpoints/*/"), *self.run.glob("model")):
            self.notes.add(note := str(len(self.notes)))
            unedited = (file for file in path.glob("readme.txt") if file.read_text() == "new")
            next(unedited, path / f"{note}.txt").write_text(note)

        shutil.copytree(self.run, self.mirror, dirs_exist_ok=True)
        current = {int(path.name): path for path in checkpoints.list_committed(self.mirror / "checkpoints")}
        assert max(current, default=0) == max(model.saved, default=0)
        newest = model.saved.get(max(current, default=0), ())
        for step, path in current.items():
            assert self._parse(checkpoints.read_state(path)["weights"]) == newest[:step]
        assert (of_model(self.mirror / "model") is None) == (model.exported is None)

    def _save(self, folder: Path) -> None:
        super()._save(folder)
        (folder / "readme.txt").write_text("new")


class RealTrainer:
    """Runs real training from a saved base model, behind the same interface as the fake trainers.

    It mixes synthetic rooms with a dataset whose folder has the same name as theirs.
    """

    diverges = False

    def __init__(self, folder: Path, dataset_folder: Path, hooks, monkeypatch) -> None:
        self.run = folder / "run"
        self.base = folder / "base"
        self.hooks = hooks
        self.monkeypatch = monkeypatch
        self.outs = [str(shutil.copytree(dataset_folder, folder / "data"))]
        self.outs.append(rooms.prepare_data("rooms:2", self.run, quick(("generator", 1)).sizes[0]))
        self.change_base(0)
        save = checkpoints.Checkpoints.save  # a thread must not outlive the process that is killed
        monkeypatch.setattr(checkpoints.Checkpoints, "save", lambda *args, wait: save(*args, wait=True))

    def change_base(self, version: int) -> None:
        saving.save(loading.build(ModelConfig(seed=version)), self.base)

    def recipe(self, options: histories.Options):
        return recipe_of(options, self.base).changed(mixture={"data": 1, "rooms": 1})

    def train(self, recipe, typed, event, event_step) -> str:
        self.hooks.clear()
        if event in ("kill", "stop"):
            self.hooks[event_step] = kill if event == "kill" else lambda _, stop: stop.set()
        return loop.train(recipe, self.outs, str(self.run), threading.Event(), None, typed.back_to, typed).message

    def check(self, model: Model, is_last: bool) -> None:
        """After the last command, asserts that the weights equal those of an uninterrupted run of the same steps."""
        if not is_last:
            return

        self.change_base(0)
        self.hooks.clear()
        rates = iter([step.rate for step in model.exported])
        self.monkeypatch.setattr(Optimizer, "learning_rate_at", lambda *_: next(rates))
        reference_recipe = self.recipe(model.options).changed(checkpoints={"every": 100})
        loop.train(reference_recipe, self.outs, str(self.run.with_name("calm")))
        for part in ("transformer", "decoder", "vae"):
            runs.assert_equal(runs.weights(self.run, part), runs.weights(self.run.with_name("calm"), part))


def recipe_of(options: histories.Options, base: Path):
    adam = {"warmup_steps": 0, "ema_decay": 0.9}
    changes = {"seed": options.seed, "allow_other_selection": options.allows_other_data, "model": {"base": str(base)}}
    return quick(*options.phases, checkpoints=SAVING, adam=adam, **changes)


def run_random_commands(seed: int, trainer, num_commands: int, monkeypatch) -> Counter:
    """Runs random training commands, and compares the run folder with the reference model after each.

    Returns how often each outcome, such as "killed" or "refused", occurred.
    """
    rng = random.Random(seed)
    run = trainer.run
    counts = Counter()
    is_warm = trainer.diverges and seed % 5 == 0
    model = Model(histories.first_options(rng, trainer.diverges, is_warm))
    trainer.scale = 1e-4 if is_warm else 1.0
    monkeypatch.setitem(BY_NAME, "tiny", trainer.recipe(model.options))

    def issue(command: Command, event: str = "", is_advised: bool = False) -> tuple[str, str]:
        goes_back = model.goes_back(command)
        before = runs.snapshot(run)
        event_step = (command.back_to if goes_back else max(model.saved, default=0)) + rng.randrange(6)
        num_events = len(read(run / "events.jsonl"))
        print(seed, command, event, event_step)
        expected = model.run(command, event, event_step)
        launch = [f"--ranks={event_step + 1}"]  # a requeued job may get other machines
        typed = request.Command.from_arguments(["out"], str(run), "tiny", command.options, command.back_to, launch)

        with monkeypatch.context() as patch:
            if event == "kill at the start":
                patch.setattr(request.Request, "remember", kill)
            try:
                message = trainer.train(
                    recipes.recipe_of_run(str(run), None, command.options), typed, event, event_step
                )
                if "is finished" in message:
                    outcome = "finished before"
                elif "stopped" in message:
                    outcome = "stopped"
                else:
                    outcome = "finished"
            except InputError as error:
                message = str(error)
                outcome = "diverged" if isinstance(error, Diverged) else "refused"
            except Killed:
                message = ""
                outcome = "killed"

        assert outcome == expected, message
        assert all(text.endswith(launch[0]) for text in re.findall(r"`(worldreel train [^`]+)`", message))
        if is_advised:
            assert outcome != "refused", message
            assert goes_back == (command.back_to is not None)
        if outcome in ("refused", "finished before"):
            assert runs.snapshot(run) == before
        if model.advised_step is not None:
            warnings = [
                event["message"] for event in read(run / "events.jsonl")[num_events:] if event["event"] == "diverged"
            ]
            assert f"--back-to {model.advised_step} " in (message if outcome == "diverged" else warnings[-1])

        steps = set(runs.saved_steps(run))
        assert model.needed | model.kept <= steps <= model.saved.keys()
        assert set(checkpoints.list_kept_steps(run / "checkpoints")) == model.kept
        assert (run / "model").exists() == (model.exported is not None)
        model.forget(lambda step: step not in steps)
        trainer.check(model, is_last=False)

        counts.update([outcome, *(["went back"] * goes_back), *(["advised"] * is_advised)])
        counts["requeued"] += command.back_to is not None and not goes_back
        return outcome, message

    command = Command()
    issue(command, rng.choice(["", "", "kill", "stop"]))
    for _ in range(num_commands):
        disturb(rng, trainer, model, issue)
        again = [command, command, *filter(None, [model.went_back])]
        command = rng.choice(again) if rng.random() < 0.3 else histories.random_command(rng, model, trainer.diverges)
        outcome, message = issue(command, rng.choice(["", "", "", "", "kill", "kill", "stop", "kill at the start"]))
        if (
            outcome in ("refused", "diverged")
            and (advised := histories.advised_commands(command, message))
            and rng.random() < 0.7
        ):
            issue(command := rng.choice(advised), rng.choice(["", "", "kill"]), is_advised=True)

    if not trainer.diverges:
        assert issue(Command())[0].startswith("finished")
        trainer.check(model, is_last=True)
    return counts


def disturb(rng: random.Random, trainer, model: Model, issue) -> None:
    """Makes a random change between two training commands, and tells the reference model about it.

    It may change or delete the base model, change the data, unprotect a kept checkpoint, or damage the newest one.
    """
    chance = rng.random()
    folder = trainer.run / "checkpoints"
    if chance < 0.2 and model.base is not None:
        model.base += 1
        trainer.change_base(model.base)
    elif chance < 0.25:
        model.base = None
        shutil.rmtree(trainer.base, ignore_errors=True)
    elif chance < 0.4 and trainer.diverges:
        model.data = trainer.data = 1 - model.data if model.went_back else rng.randrange(2)
        if model.went_back:
            issue(model.went_back)
    elif chance < 0.5 and model.kept:
        model.kept.remove(step := rng.choice(sorted(model.kept)))
        checkpoints.keep_file(folder, step).unlink()
    elif (
        chance < 0.6
        and len(model.saved) > 1
        and (newest := max(model.saved)) > max([len(model.exported or ()), *model.kept])
    ) and model.options.can_follow(model.saved[sorted(model.saved)[-2]], model.data):
        (folder / f"{newest:08d}" / "rank-00000.safetensors").write_text("damaged")
        model.forget(lambda step: step == newest)
        issue(Command())


@pytest.fixture(scope="module")
def scripted(tmp_path_factory):
    """Yields a function that creates a fake trainer in a folder. Its base model has a configuration but no weights."""
    base = tmp_path_factory.mktemp("base")
    loading.build(ModelConfig()).dit.save_config(base / "transformer")
    with parallel.join() as world, pytest.MonkeyPatch.context() as patch:
        # JSON is YAML, and is written many times faster
        patch.setattr(config, "save", lambda recipe: recipe.model_dump_json().encode())
        yield lambda folder, trainer=ScriptedTrainer: trainer(folder, base=base, world=world)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    "seeds", [range(25), pytest.param(range(25, 1000), marks=pytest.mark.release)], ids=["few", "many"]
)
def test_random_sequences_of_training_commands_and_kills_match_the_reference_model(
    seeds, scripted, tmp_path, monkeypatch
):
    seen = Counter()
    for seed in seeds:
        seen += run_random_commands(seed, scripted(tmp_path / str(seed)), 8, monkeypatch)
        shutil.rmtree(tmp_path / str(seed))

    # The sequences must have covered every kind of outcome.
    cases = (
        "finished",
        "finished before",
        "refused",
        "diverged",
        "killed",
        "stopped",
        "went back",
        "requeued",
        "advised",
    )
    assert min(seen[case] for case in cases) >= 3, seen


@pytest.mark.slow
def test_random_training_commands_keep_user_files_and_leave_backups_resumable(scripted, tmp_path, monkeypatch):
    seen = Counter()
    for seed in range(6):
        seen += run_random_commands(seed, scripted(tmp_path / str(seed), MirroredTrainer), 8, monkeypatch)
    assert seen["went back"] >= 2, seen


NEWEST = "checkpoints/00000006"
AWAY = {
    "all checkpoints": (["checkpoints", "model"], 6),
    "all checkpoints and the pins": (["checkpoints", "model", "pinned/pins.json"], 6),
    "the newest checkpoint": ([NEWEST], 6),
    "its weights": ([f"{NEWEST}/rank-00000.safetensors"], 5),
    "its state": ([f"{NEWEST}/state.json"], 5),
    "its checksums": ([f"{NEWEST}/*.sha256"], 5),
    "an older checkpoint": (["checkpoints/00000004"], 7),
    "the model": (["model"], 7),
    "the base": (["pinned"], 7),
    "the samples and the logs": (["samples", "*.jsonl"], 7),
    "the recipe": (["recipe.yaml"], 7),
    "the record": ([".worldreel"], 7),
}
"""The files that are removed at step 6, and the step at which the run resumes if they return one step later."""


class InterruptedRun:
    """A fake training run that exported a model at step 4 and was stopped at step 6. It prunes no checkpoint."""

    def __init__(self, trainer: MirroredTrainer) -> None:
        self.trainer = trainer
        self.run = trainer.run
        self.train(num_steps=4)
        self.train(stop_at=6)
        (self.run / "samples").mkdir()
        (self.run / "samples" / "00000006.mp4").write_text("a video")
        (self.run / "metrics.jsonl").write_text('{"step": 6}\n')
        self.contents = self.count_contents()

    def train(self, num_steps=12, rate=1e-3, stop_at=0, back_to=None) -> None:
        recipe = self.trainer.recipe(histories.Options((("generator", num_steps, rate),)))
        recipe = recipe.changed(checkpoints=SAVING | {"keep": 100})
        typed = request.Command.from_arguments(["out"], str(self.run), "tiny", [], back_to)
        self.trainer.train(recipe, typed, "stop", stop_at - 1)

    def start(self, monkeypatch) -> int:
        """Starts the run, and returns the step at which it resumes."""
        monkeypatch.setattr(RunState, "remaining_phases", kill)
        with pytest.raises(Killed):
            self.train()
        return len(self.trainer.weights)

    def count_contents(self) -> Counter:
        """The contents of the files that cannot be made again."""
        rewritten = ("recipe.yaml", "events.jsonl", "pins.json", ".stamp")
        return Counter(content for path, content in runs.snapshot(self.run).items() if path.name not in rewritten)


@pytest.mark.slow
@pytest.mark.parametrize("trains_past", [False, True])
@pytest.mark.parametrize("case", AWAY)
def test_run_resumes_correctly_and_loses_no_file_if_files_vanish_and_are_later_restored(
    case, trains_past, scripted, tmp_path, monkeypatch
):
    """Training continues while the files are missing. With `trains_past`, it overtakes the missing checkpoints."""
    patterns, expected_step = AWAY[case]
    interrupted = InterruptedRun(scripted(tmp_path, MirroredTrainer))
    run = interrupted.run
    for path in [path for pattern in patterns for path in run.glob(pattern)]:
        os.renames(path, tmp_path / "away" / path.relative_to(run))
    if "pinned/pins.json" in patterns:
        interrupted.trainer.change_base(1)

    if trains_past:
        interrupted.train(rate=2e-3, stop_at=9)
    else:
        interrupted.train(stop_at=1 if "checkpoints" in patterns else 5 if NEWEST in patterns[0] else 7)
    shutil.copytree(tmp_path / "away", run, dirs_exist_ok=True)

    assert interrupted.start(monkeypatch) == (9 if trains_past else expected_step)
    assert interrupted.count_contents() >= interrupted.contents
    for path in checkpoints.list_committed(run / "checkpoints"):
        with suppress(InputError):  # a file of it was replaced by one that came back
            rates = [step[2] for step in checkpoints.read_state(path)["weights"]]
            assert rates == [step.rate for step in interrupted.trainer.weights[: len(rates)]]


@pytest.mark.slow
def test_checkpoints_and_model_restored_after_a_rewind_are_preserved_but_not_used(scripted, tmp_path, monkeypatch):
    interrupted = InterruptedRun(scripted(tmp_path, MirroredTrainer))
    run = interrupted.run
    backup = shutil.copytree(run, tmp_path / "backup")
    interrupted.train(rate=2e-3, stop_at=3, back_to=2)
    assert sorted(os.listdir(run / "checkpoints")) == ["00000002", "00000003"]

    for name in ("checkpoints", "model", "samples"):
        shutil.copytree(backup / name, run / name, dirs_exist_ok=True)

    assert interrupted.start(monkeypatch) == 3
    assert list(interrupted.contents - interrupted.count_contents()) == [(backup / "metrics.jsonl").read_bytes()]
    assert not (run / "model").exists()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in (1, 2, 3))])
def test_random_interruptions_give_the_weights_of_an_uninterrupted_run(seed, small, tmp_path, before_step, monkeypatch):
    run_random_commands(seed, RealTrainer(tmp_path, small, before_step, monkeypatch), 5, monkeypatch)
