"""A run that lives for weeks: it is stopped, made longer, given new data, and goes bad."""

import json
import random
import re
import shlex
import shutil
from contextlib import suppress

import pytest
from safetensors.torch import load_file

from pipelines.export.publish import model as publishing
from pipelines.train.run import cache_text
from shared import config
from shared.errors import InputError
from tests.support.command import refusal, worldreel
from tests.support.training import corpus, ranks
from tests.support.training.ranks import quick
from tests.support.training.runs import assert_equal, events, losses, train, weights
from train import loop
from train.checkpoint import checkpoints, export, record
from train.config import Change, ModelConfig, Phase, TrainRecipe
from train.data import reader
from train.models import latents, origin, parts
from train.preflight import checks
from train.step import health, update


class Killed(BaseException):
    """Ends a training as SIGKILL does: it gets no chance to save."""


def snapshot(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file() and path.name != "lock"}


def saved_steps(run):
    return [int(path.name) for path in checkpoints.committed(run / "checkpoints")]


def follow(advice: str) -> str:
    """Runs the commands that a refusal names."""
    return "".join(worldreel(*shlex.split(command)) for command in re.findall("`worldreel ([^`]+)`", advice))


@pytest.fixture
def before_step(monkeypatch):
    """Functions of the stepper and the stop event, by the step before which they are called once."""
    hooks, plain = {}, update.Stepper.__call__

    def call(self, batches, step, phase_step, stop):
        hooks.pop(step, lambda *_: None)(self, stop)
        return plain(self, batches, step, phase_step, stop)

    monkeypatch.setattr(update.Stepper, "__call__", call)
    return hooks


@pytest.fixture(scope="module")
def finished(small, tmp_path_factory):
    """Two steps of the generator and one of the decoder, with a checkpoint of each."""
    run = tmp_path_factory.mktemp("finished")
    train(quick(("generator", 2), ("decoder", 1), checkpoints={"every": 1}), small, run)
    return run


@pytest.fixture
def run(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "run")


@pytest.mark.parametrize("seed", range(2))  # one with averaged weights, one without
def test_any_history_ends_as_its_record_says_or_with_a_refusal_that_changes_nothing(
    seed, small, tmp_path, before_step, monkeypatch
):
    rng, out, run = random.Random(seed), shutil.copytree(small, tmp_path / "out"), tmp_path / "run"
    save = checkpoints.Checkpoints.save  # a thread must not outlive the process that is killed
    monkeypatch.setattr(checkpoints.Checkpoints, "save", lambda *given, wait: save(*given, wait=True))
    recipe = quick(
        ("generator", 4), adam={"warmup_steps": 2, "ema_decay": rng.choice([None, 0.9])}, checkpoints={"every": 2}
    )
    actions = ["lengthen", "lengthen", "append", "append", "go back", "damage a clip", "damage a checkpoint"]

    def end(error):
        raise error

    ends = [lambda _, stop: stop.set(), lambda *_: end(Killed), lambda *_: end(ZeroDivisionError), lambda *_: None]
    for action in ["begin", *rng.sample(actions, len(actions))]:
        phases, back_to, saved = list(recipe.phases), None, saved_steps(run)
        if action == "lengthen":
            index = rng.randrange(len(phases))
            phases[index] = phases[index].changed(steps=phases[index].steps + 1)
        elif action == "append":
            kind, cooldown = rng.choice(["generator", "decoder"]), rng.choice([0, 1])
            phases.append(Phase(stage={"kind": kind}, steps=2, learning_rate=1e-3, cooldown=cooldown))
        elif action == "go back":
            back_to = rng.choice(saved or [0])
        elif action == "damage a clip":
            corpus.damage(out, rng.randrange(6))
        elif action == "damage a checkpoint" and len(saved) > 1:
            rng.choice(sorted((run / "checkpoints" / f"{saved[-1]:08d}").iterdir())).write_text("damaged")
        before_step.clear()
        before_step[(back_to or max(saved, default=0)) + rng.randrange(1, 3)] = rng.choice(ends)
        before = snapshot(run)
        try:
            with suppress(Killed, ZeroDivisionError):
                loop.train(recipe.changed(phases=phases), str(out), str(run), back_to=back_to)
        except InputError:
            assert snapshot(run) == before
        recipe = config.load(TrainRecipe, run / "recipe.yaml")
    before_step.clear()
    assert train(recipe, out, run).finished

    done = record.of_model(run / "model")
    stages = [phase.stage.kind for phase in recipe.phases for _ in range(phase.steps)]
    assert done.recipe == recipe
    assert [span.stage for span in done.spans for _ in range(span.steps)] == stages
    for clip, step in done.damaged.items():
        before_step[step - 1] = lambda stepper, _, found={clip: step}: stepper.record.damaged.update(found)
    train(recipe.changed(checkpoints={"every": 100}), small, tmp_path / "calm")
    assert (run / "metrics.jsonl").read_text().count("\n") == len(stages)
    for part in ("transformer", "decoder"):
        assert_equal(weights(run, part), weights(tmp_path / "calm", part))


def test_every_option_declares_what_a_change_of_it_means():
    for name, field in (*TrainRecipe.model_fields.items(), *Phase.model_fields.items()):
        assert sum(isinstance(mark, Change) for mark in field.metadata) == 1, name


@pytest.mark.parametrize(
    ("option", "said"),
    [
        ("seed=4", "with seed=3, now it is 4, but a run keeps that option; start a new run"),
        ("batch=4", "with batch=1, now it is 4"),
        ("model.lora_rank=2", "with model.lora_rank=0"),
        ("mixture={a: 1}", "with mixture=null"),
        ("adam.weight_decay=0.5", "no step remains; append a phase"),
        ("phases.0.learning_rate=0.5", "past that phase.*add `--back-to 1`"),
        ("phases.1.learning_rate=0.5", "no step of that phase remains.*add `--back-to 2`"),
        ("phases.1.stage.kind=joint", "1 steps of that phase are done"),
        ("phases=[{stage: {kind: generator}, steps: 2, learning_rate: 0.001}]", "past that phase.*--back-to 2"),
    ],
)
def test_steps_that_are_done_keep_their_meaning(small, finished, option, said):
    before = snapshot(finished)
    assert re.search(said, refusal("train", small, finished, "--set", option))
    assert snapshot(finished) == before


def test_more_steps_for_a_phase_that_is_over_go_to_that_stage(small, run):
    assert "trained 5 steps" in follow(refusal("train", small, run, "--set", "phases.0.steps=4"))
    shown = re.findall(r"steps (\d) to (\d): (\w+)", worldreel("status", run))
    assert shown == [("1", "2", "generator"), ("3", "3", "decoder"), ("4", "5", "generator")]


def test_options_that_change_on_the_way_are_said_and_recorded(small, run):
    worldreel(
        "train", small, run, "--set=phases.1.steps=2", "--set=phases.1.learning_rate=0.01", "--set=logging.every=2"
    )
    changes = "phases.1.steps was 1, is 2; phases.1.learning_rate was 0.001, is 0.01"
    assert events(run, "options_changed")[0]["message"] == f"changed options: {changes}; logging.every was 1, is 2"
    spans = [(span.first, span.learning_rate, span.changes) for span in record.of_model(run / "model").spans]
    assert spans == [(0, 0.001, ""), (2, 0.001, ""), (3, 0.01, changes)]


def test_a_finished_run_takes_new_data_only_in_new_steps(small, root, run, tmp_path):
    assert "does not exist" in refusal("train", tmp_path / "nowhere", run)
    assert "keeps its data unless" in refusal("train", root, run, "--set", "phases.1.steps=2")
    said = refusal("train", root, run, "--set", "allow_other_selection=true")
    assert "was trained on another selection" in said
    assert "trained 4 steps" in follow(said)
    card = publishing.publish(str(run), "card", dry_run=True)
    assert f"steps 3 to 3: decoder at learning rate 0.001 on {small.name} (50 % from 3 clips of a" in card
    assert f"steps 4 to 4: decoder at learning rate 0.001 on {root.name} (" in card
    assert "| CC0-1.0 | 12 |" in card


def test_a_model_is_not_trained_again_because_its_checkpoints_are_gone(small, run):
    shutil.rmtree(run / "checkpoints")
    assert "is finished" in worldreel("train", small, run)
    assert "has no checkpoint to continue from" in refusal("train", small, run, "--set", "phases.1.steps=2")


def test_the_model_of_a_step_is_never_that_of_abandoned_weights(small, run):
    def of_step(step):
        return load_file(export.folder(run, step) / "transformer" / parts.WEIGHTS)

    assert_equal(of_step(2), weights(run))
    file = run / "model-2" / "transformer" / parts.WEIGHTS
    assert file.stat().st_mode & 0o777 == file.parent.stat().st_mode & 0o666  # colleagues can read it
    with pytest.raises(InputError, match="expected a checkpoint of step 4, found those of 1, 2, 3"):
        of_step(4)
    for name in ("checkpoints", "model"):
        shutil.rmtree(run / name)
    train(quick(("generator", 2, 0.05)), small, run)
    assert_equal(of_step(2), weights(run))


def test_the_model_of_a_step_has_the_averaged_weights(small, tmp_path):
    train(quick(("generator", 2), adam={"ema_decay": 0.5}), small, tmp_path)
    assert_equal(load_file(export.folder(tmp_path, 2) / "transformer" / parts.WEIGHTS), weights(tmp_path))


def test_a_run_that_diverges_keeps_its_last_healthy_checkpoint_and_goes_back_to_it(small, tmp_path, before_step):
    with pytest.raises(InputError, match="has diverged") as refused:
        train(ranks.DIVERGING.changed(batch=1), small, tmp_path)
    assert [event["step"] < 7 for event in events(tmp_path, "diverged")] == [True]
    assert saved_steps(tmp_path) == [2, 6]
    assert "failed: " in worldreel("status", tmp_path)
    assert not (tmp_path / "model").exists()

    derived = export.folder(tmp_path, 6), tmp_path / "samples" / "00000006-0"
    derived[1].mkdir(parents=True)
    (command,) = re.findall("`worldreel ([^`]+)`", str(refused.value))
    words = *shlex.split(command), "--set", "phases.1.learning_rate=0.001"
    before_step[3] = lambda _, stop: stop.set()
    worldreel(*words, code=143)
    assert not any(path.exists() for path in derived)
    assert "trained 7 steps" in worldreel(*words)  # as a cluster repeats the command of a job
    assert [event["step"] for event in events(tmp_path, "start")] == [0, 2, 4]
    assert max(loss for _, loss in losses(tmp_path)) < 5


def test_a_run_that_has_diverged_does_not_go_on_to_the_end_of_a_long_phase(small, tmp_path, monkeypatch):
    monkeypatch.setattr(health, "PATIENCE", 1)
    with pytest.raises(InputError, match=r"has diverged.* --back-to 0 "):
        train(quick(("generator", 1000, 3.0)), small, tmp_path)
    assert len(losses(tmp_path)) < 8


def test_each_phase_has_its_own_spikes(small, tmp_path, monkeypatch):
    norms = iter([1.0, 1.0, 10.0, 8.0, 8.0, 8.0])
    plain = update.parallel.clip
    monkeypatch.setattr(update.parallel, "clip", lambda *given: plain(*given) * 0 + next(norms))
    monkeypatch.setattr(health, "MIN_STEPS", 2)
    outcome = train(quick(("generator", 3), ("decoder", 3), adam={"skip_spikes": 4.0}), small, tmp_path)
    assert "6 steps, of which 1 were skipped" in outcome.message
    assert [span.skipped for span in record.of_model(tmp_path / "model").spans] == [1, 0]
    (event,) = events(tmp_path, "spike_skipped")
    assert (event["step"], event["norm"], len(event["samples"])) == (2, 10.0, 1)


def test_a_damaged_clip_is_named_once_and_moves_nothing(small, tmp_path, monkeypatch):
    out, run = shutil.copytree(small, tmp_path / "out"), tmp_path / "run"
    recipe = quick(("generator", 1), mixture={"a": 1})
    stream = checks.open_stream(recipe, checks.open_selection(recipe, [str(out)]))
    clip = corpus.damage(out, stream[0].row)
    monkeypatch.setattr(loop, "FREE_FAILURES", 1)
    train(recipe, out, run)
    assert_equal(weights(run), dict(parts.build(recipe.model).dit.state_dict()))
    assert "of which 2 were skipped" in train(quick(("generator", 6), mixture={"a": 1}), out, run).message
    (event,) = events(run, "corrupt")
    assert event["clip"] == clip
    assert "checksum" in event["reason"]
    assert f"left out as damaged: {clip} from step 1" in worldreel("status", run)


def test_many_damaged_clips_stop_a_run_after_it_has_saved(small, tmp_path):
    out, run = shutil.copytree(small, tmp_path / "out"), tmp_path / "run"
    for number in range(6):
        corpus.damage(out, number)
    with pytest.raises(InputError, match=r"no clip of a at 9x16x16 can be read: .*checksum"):
        train(quick(("generator", 5), preflight=True), out, run)
    with pytest.raises(InputError, match=r"4 of 4 clips could not be read, more than reading.max_corrupt=0.01"):
        train(quick(("generator", 5)), out, run)
    assert saved_steps(run) == [4]
    assert "of which 4 were skipped" in train(quick(("generator", 5)), small, run).message


def test_a_trained_model_is_a_starting_point_at_another_size(small, finished, tmp_path):
    sizes = [{"frames": 9, "height": 16, "width": 32}]
    recipe = quick(("joint", 1, 1e-6), sizes=sizes, model={"base": str(finished / "model")})
    loop.train(recipe, str(small), str(tmp_path))
    assert "vae, text_encoder, transformer, decoder; new: nothing" in events(tmp_path, "start")[0]["message"]
    for part in ("transformer", "decoder"):
        low, high = weights(finished, part), weights(tmp_path, part)
        assert 0 < max(float((low[name] - high[name]).abs().max()) for name in low) < 1e-5


def test_every_part_of_a_base_comes_along_with_its_options(tmp_path):
    decoder = ModelConfig().decoder_config.changed(patch=1)
    options = {"decoder": decoder, "renderer": True, "text": {"kind": "bytes", "length": 24, "dtype": "float32"}}
    base = parts.build(ModelConfig(**options, latent={"depth_high": 0.9}, lora_rank=2, seed=5))
    base.save(tmp_path)
    model = origin.inherit(quick(("joint", 1), model={"base": str(tmp_path)})).model
    assert model == base.config.changed(base=str(tmp_path), lora_rank=0, seed=0)
    built = parts.build(model)
    assert "decoder, renderer, adapters (merged into the transformer); new: nothing" in built.describe_origin()
    for name in ("vae", "dpt", "renderer"):
        assert_equal(getattr(built, name).state_dict(), getattr(base, name).state_dict())
    (tmp_path / "model.yaml").write_bytes(config.save(base.config.changed(renderer=False)))
    with pytest.raises(InputError, match=r"its decoder is not that of model\.decoder"):
        origin.inherit(quick(("joint", 1), model={"base": str(tmp_path), "decoder": "small"}))


def test_captions_are_cached_with_the_text_options_of_a_trained_base(small, tmp_path):
    base = parts.build(ModelConfig(text={"kind": "bytes", "length": 24, "dtype": "float32"}))
    base.save(tmp_path / "base")
    cache_text(str(small), str(tmp_path / "text"), quick(("joint", 1), model={"base": str(tmp_path / "base")}))
    assert latents.CachedText(tmp_path / "text")([""]).equal(base.text([""]))


def test_several_outs_get_their_shares(small, root, tmp_path):
    """Both have the datasets `a` and `b`, with shards of the same names."""
    outs, shares = [str(root), str(small)], {root.name: 1, small.name: 3}
    recipe = quick(("generator", 2), mixture=shares)
    stream = checks.open_stream(recipe, checks.open_selection(recipe, outs))
    rows = [stream.row(stream[position]) for position in range(24)]
    assert [row["shard"].startswith(str(small)) for row in rows].count(True) == 18
    assert not reader.read(stream, outs[0], {"rgb"}, recipe.reading, range(4)).failures
    assert loop.train(recipe, outs, str(tmp_path)).finished
    assert "is finished" in worldreel("train", *reversed(outs), tmp_path)
    assert f"75 % from 6 clips of {small.name}" in json.loads(worldreel("status", tmp_path, "--json"))["record"][0]
    by_dataset = quick(("generator", 1), mixture={"a": 1})
    stream = checks.open_stream(by_dataset, checks.open_selection(by_dataset, outs))
    assert "100 % from 6 clips of a, 0 %" in stream.describe_shares()
    with pytest.raises(InputError, match="mixture names neither it nor a dataset of it"):
        checks.open_selection(quick(("generator", 1), mixture={small.name: 1}), outs)
