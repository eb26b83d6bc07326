"""A run that lives for weeks: it is stopped, made longer, given new data, and goes bad."""

import json
import re
import shlex
import shutil
from pathlib import Path

import huggingface_hub
import pytest
from safetensors.torch import load_file

from tests.support.command import refusal, worldreel
from tests.support.training import corpus, ranks
from tests.support.training.ranks import quick
from tests.support.training.runs import assert_equal, events, losses, saved_steps, snapshot, train, weights
from worldreel.pipelines.export.publish import model as publishing
from worldreel.pipelines.train.run import cache_text
from worldreel.shared import config
from worldreel.shared.errors import InputError
from worldreel.train import loop
from worldreel.train.config import Change, ModelConfig, Phase, TrainRecipe
from worldreel.train.data import reader
from worldreel.train.encoding import text_encoders
from worldreel.train.models import origin, world_model
from worldreel.train.run.callbacks import damaged_clips
from worldreel.train.run.checkpoint import export, pins, record
from worldreel.train.run.preflight import checks
from worldreel.train.step import health, parallel


def follow(advice: str) -> str:
    """Runs the commands that a refusal names."""
    return "".join(worldreel(*shlex.split(command)) for command in re.findall("`worldreel ([^`]+)`", advice))


@pytest.fixture(scope="module")
def finished(small, tmp_path_factory):
    """Two steps of the generator and one of the decoder, with a checkpoint of each."""
    run = tmp_path_factory.mktemp("finished")
    train(quick(("generator", 2), ("decoder", 1), checkpoints={"every": 1}), small, run)
    return run


@pytest.fixture
def run(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "run")


def test_every_option_declares_what_a_change_of_it_means():
    for name, field in (*TrainRecipe.model_fields.items(), *Phase.model_fields.items()):
        assert sum(isinstance(mark, Change) for mark in field.metadata) == 1, name


@pytest.mark.parametrize(
    ("option", "said"),
    [
        ("seed=4", "with seed=3, and the command asks for 4.*that option is fixed.*start a new run"),
        ("batch=4", "with batch=1, and the command asks for 4"),
        ("model.lora_rank=2", "with model.lora_rank=0"),
        ("mixture={a: 1}", "with mixture=null"),
        ("adam.weight_decay=0.5", "no step remains. To train further, append a phase"),
        ("phases.0.learning_rate=0.5", "past that phase.*add `--back-to 1`"),
        ("phases.1.learning_rate=0.5", "no step of that phase remains.*add `--back-to 2`"),
        ("phases.1.stage.kind=joint", "that phase has already run for 1 step"),
        ("phases=[{stage: {kind: generator}, steps: 2, learning_rate: 0.001}]", "past that phase.*--back-to 2"),
    ],
)
def test_steps_that_are_done_keep_their_meaning(small, finished, option, said):
    before = snapshot(finished)
    assert re.search(said, refusal("train", small, finished, "--set", option))
    assert snapshot(finished) == before


@pytest.mark.slow
def test_more_steps_for_a_phase_that_is_over_go_to_that_stage(small, run):
    assert "Trained 5 steps" in follow(refusal("train", small, run, "--set", "phases.0.steps=4"))
    shown = re.findall(r"steps (\d) to (\d): (\w+)", worldreel("status", run))
    assert shown == [("1", "2", "generator"), ("3", "3", "decoder"), ("4", "5", "generator")]


def test_options_that_change_on_the_way_are_reported_and_recorded(small, run):
    worldreel(
        "train", small, run, "--set=phases.1.steps=2", "--set=phases.1.learning_rate=0.01", "--set=logging.every=2"
    )
    changes = "phases.1.steps was 1, is 2; phases.1.learning_rate was 0.001, is 0.01"
    assert (
        events(run, "options_changed")[0]["message"]
        == f"These options have changed: {changes}; logging.every was 1, is 2."
    )
    spans = [(span.first, span.learning_rate, span.changes) for span in record.of_model(run / "model").spans]
    assert spans == [(0, 0.001, ""), (2, 0.001, ""), (3, 0.01, changes)]


@pytest.mark.slow
def test_a_finished_run_takes_new_data_only_in_new_steps(small, root, run, tmp_path):
    assert "does not exist" in refusal("train", tmp_path / "nowhere", run)
    assert "keeps its data unless" in refusal("train", root, run, "--set", "phases.1.steps=2")
    said = refusal("train", root, run, "--set", "allow_other_selection=true")
    assert "was trained on another selection" in said
    assert "Trained 4 steps" in follow(said)
    card = publishing.publish(str(run), "card", dry_run=True)
    assert f"steps 3 to 3: decoder at learning rate 0.001 on {small.name} (50 % from 3 clips of a" in card
    assert f"steps 4 to 4: decoder at learning rate 0.001 on {root.name} (" in card
    assert "| CC0-1.0 | 12 |" in card


def test_a_model_is_not_trained_again_because_its_checkpoints_are_gone(small, run):
    shutil.rmtree(run / "checkpoints")
    assert "is finished" in worldreel("train", small, run)
    assert "has no checkpoint to continue from" in refusal("train", small, run, "--set", "phases.1.steps=2")


@pytest.mark.slow
def test_the_model_of_a_step_is_never_that_of_abandoned_weights(small, run):
    def of_step(step):
        return load_file(export.folder(run, step) / "transformer" / world_model.WEIGHTS)

    assert_equal(of_step(2), weights(run))
    file = run / "model-2" / "transformer" / world_model.WEIGHTS
    assert file.stat().st_mode & 0o777 == file.parent.stat().st_mode & 0o666  # colleagues can read it
    with pytest.raises(InputError, match="expected a checkpoint of step 4, but the saved steps are: 1, 2, 3"):
        of_step(4)
    for name in ("checkpoints", "model"):
        shutil.rmtree(run / name)
    train(quick(("generator", 2, 0.05)), small, run)
    assert_equal(of_step(2), weights(run))


def test_the_model_of_a_step_has_the_averaged_weights(small, tmp_path):
    train(quick(("generator", 2), adam={"ema_decay": 0.5}), small, tmp_path)
    assert_equal(load_file(export.folder(tmp_path, 2) / "transformer" / world_model.WEIGHTS), weights(tmp_path))


@pytest.mark.slow
def test_a_run_that_diverges_keeps_its_last_healthy_checkpoint_and_goes_back_to_it(small, tmp_path, before_step):
    with pytest.raises(InputError, match="has diverged") as refused:
        train(ranks.DIVERGING.changed(batch=1), small, tmp_path)
    assert [event["step"] < 7 for event in events(tmp_path, "diverged")] == [True]
    assert saved_steps(tmp_path) == [2, 6]
    assert "Training failed after " in worldreel("status", tmp_path)
    assert not (tmp_path / "model").exists()

    derived = export.folder(tmp_path, 6), tmp_path / "samples" / "00000006-0"
    derived[1].mkdir(parents=True)
    (command,) = re.findall("`worldreel ([^`]+)`", str(refused.value))
    words = *shlex.split(command), "--set", "phases.1.learning_rate=0.001"
    before_step[3] = lambda _, stop: stop.set()
    worldreel(*words, code=143)
    assert not any(path.exists() for path in derived)
    assert "Trained 7 steps" in worldreel(*words)  # as a cluster repeats the command of a job
    assert [event["step"] for event in events(tmp_path, "start")] == [0, 2, 4]
    assert max(loss for _, loss in losses(tmp_path)) < 5


@pytest.mark.slow
def test_a_run_that_has_diverged_does_not_go_on_to_the_end_of_a_long_phase(small, tmp_path, monkeypatch):
    monkeypatch.setattr(health, "PATIENCE", 1)
    with pytest.raises(InputError, match=r"has diverged.* --back-to 0 "):
        train(quick(("generator", 1000, 3.0)), small, tmp_path)
    assert len(losses(tmp_path)) < 8


@pytest.mark.slow
def test_each_phase_has_its_own_spikes(small, tmp_path, monkeypatch):
    norms = iter([1.0, 1.0, 10.0, 8.0, 8.0, 8.0])
    plain = parallel.clip
    monkeypatch.setattr(parallel, "clip", lambda *given: plain(*given) * 0 + next(norms))
    monkeypatch.setattr(health, "WINDOW", 2)
    outcome = train(quick(("generator", 3), ("decoder", 3), adam={"skip_spikes": 4.0}), small, tmp_path)
    assert "6 steps (1 skipped)" in outcome.message
    assert [span.skipped for span in record.of_model(tmp_path / "model").spans] == [1, 0]
    (event,) = events(tmp_path, "spike_skipped")
    assert (event["step"], event["norm"], len(event["samples"])) == (2, 10.0, 1)


@pytest.mark.slow
def test_a_damaged_clip_is_reported_once_and_moves_nothing(small, tmp_path, monkeypatch):
    out = shutil.copytree(small, tmp_path / "out")
    run = tmp_path / "run"
    recipe = quick(("generator", 1), mixture={"a": 1})
    stream = checks.open_stream(recipe, checks.open_selection(recipe, [str(out)]))
    clip = corpus.damage(out, stream[0].row)
    monkeypatch.setattr(damaged_clips, "NUM_TOLERATED", 1)
    train(recipe, out, run)
    assert_equal(weights(run), dict(world_model.build(recipe.model).dit.state_dict()))
    assert "(2 skipped)" in train(quick(("generator", 6), mixture={"a": 1}), out, run).message
    (event,) = events(run, "corrupt")
    assert event["clip"] == clip
    assert "checksum" in event["reason"]
    assert f"left out as damaged: {clip} from step 1" in worldreel("status", run)


@pytest.mark.slow
def test_many_damaged_clips_stop_a_run_after_it_has_saved(small, tmp_path):
    out = shutil.copytree(small, tmp_path / "out")
    run = tmp_path / "run"
    for number in range(6):
        corpus.damage(out, number)
    with pytest.raises(InputError, match=r"samples of the dataset `a` \(size 9x16x16\) can be read.*checksum"):
        train(quick(("generator", 5), preflight=True), out, run)
    with pytest.raises(InputError, match=r"4 of 4 clips could not be read, more than reading.max_corrupt=0.01"):
        train(quick(("generator", 5)), out, run)
    assert saved_steps(run) == [4]
    assert "(4 skipped)" in train(quick(("generator", 5)), small, run).message
    assert not record.of_model(run / "model").damaged


@pytest.mark.slow
def test_a_trained_model_is_a_starting_point_at_another_size(small, finished, tmp_path):
    sizes = [{"frames": 9, "height": 16, "width": 32}]
    recipe = quick(("joint", 1, 1e-6), sizes=sizes, model={"base": str(finished / "model")})
    loop.train(recipe, str(small), str(tmp_path))
    assert "vae, text_encoder, transformer, decoder; new: nothing" in events(tmp_path, "start")[0]["message"]
    for part in ("transformer", "decoder"):
        low, high = weights(finished, part), weights(tmp_path, part)
        assert 0 < max(float((low[name] - high[name]).abs().max()) for name in low) < 1e-5


@pytest.mark.slow
def test_a_run_keeps_the_frozen_weights_of_its_first_start(small, tmp_path):
    """With LoRA, nearly all of the transformer is read from the base."""
    base = tmp_path / "base"
    run = tmp_path / "run"
    first = world_model.build(ModelConfig(seed=1))
    first.save(base)
    train(quick(("generator", 1), model={"base": str(base), "lora_rank": 2}), small, run)
    shutil.rmtree(run / pins.FOLDER / pins.read(run)[str(base)])
    worldreel("train", small, run, "--set", "phases.0.steps=2")  # the base is as it was, so it is copied again
    world_model.build(ModelConfig(seed=2)).save(base)
    worldreel("train", small, run, "--set", "phases.0.steps=3")
    for model in (run / "model", export.folder(run, 2)):
        assert_equal(load_file(model / "decoder" / world_model.WEIGHTS), first.dpt.state_dict())
        assert_equal(load_file(model / "vae" / world_model.WEIGHTS), first.vae.state_dict())
    next(run.glob(f"{pins.FOLDER}/*/vae/{world_model.WEIGHTS}")).write_bytes(b"damaged")
    assert "no longer holds that model" in refusal("train", small, run, "--set", "phases.0.steps=4")


@pytest.mark.slow
def test_a_run_keeps_the_revision_of_a_base_on_the_hub(small, tmp_path, monkeypatch):
    cached = tmp_path / "models--someone--base"
    run = tmp_path / "run"
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    (cached / "refs").mkdir(parents=True)
    for steps in (1, 2):
        world_model.build(ModelConfig(seed=steps)).save(cached / "snapshots" / (str(steps) * 40))
        (cached / "refs" / "main").write_text(str(steps) * 40)
        train(quick(("decoder", steps), model={"base": "someone/base"}), small, run)
    assert_equal(weights(run), world_model.build(ModelConfig(seed=1)).dit.state_dict())


def test_what_a_user_put_into_the_model_is_not_deleted_with_it(small, run):
    (run / "model" / "notes.txt").write_text("mine")
    worldreel("train", small, run, "--set", "phases.1.steps=2")
    assert (run / "from-model-3" / "notes.txt").read_text() == "mine"


def test_every_part_of_a_base_comes_along_with_its_options(tmp_path):
    decoder = ModelConfig().decoder_config.changed(patch=1)
    options = {"decoder": decoder, "renderer": True, "text": {"kind": "bytes", "length": 24, "dtype": "float32"}}
    base = world_model.build(ModelConfig(**options, latent={"depth_high": 0.9}, lora_rank=2, seed=5))
    base.save(tmp_path)
    model = origin.inherit(quick(("joint", 1), model={"base": str(tmp_path)})).model
    assert model == base.config.changed(base=str(tmp_path), lora_rank=0, seed=0)
    built = world_model.build(model)
    assert "decoder, renderer, adapters (merged into the transformer); new: nothing" in built.describe_origin()
    for name in ("vae", "dpt", "renderer"):
        assert_equal(getattr(built, name).state_dict(), getattr(base, name).state_dict())
    (tmp_path / "model.yaml").write_bytes(config.save(base.config.changed(renderer=False)))
    with pytest.raises(InputError, match=r"does not match the option model\.decoder"):
        origin.inherit(quick(("joint", 1), model={"base": str(tmp_path), "decoder": "small"}))


def test_captions_are_cached_with_the_text_options_of_a_trained_base(small, tmp_path):
    base = world_model.build(ModelConfig(text={"kind": "bytes", "length": 24, "dtype": "float32"}))
    base.save(tmp_path / "base")
    cache_text(str(small), str(tmp_path / "text"), quick(("joint", 1), model={"base": str(tmp_path / "base")}))
    assert text_encoders.CachedText(tmp_path / "text")([""]).equal(base.text([""]))
    with pytest.raises(InputError, match="holds the embeddings of another text encoder"):
        cache_text(str(small), str(tmp_path / "text"), quick(("joint", 1)))
    with pytest.raises(InputError, match="holds embeddings of captions, expected a training run"):
        train(quick(("joint", 1)), small, tmp_path / "text")


def test_a_dataset_folder_named_data_mixes_with_rooms(small, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(small, "data")
    Path("my.yaml").write_bytes(config.save(quick(("generator", 1), mixture={"data": 1, "rooms": 3})))
    said = worldreel("train", "data", "rooms:1", "mixed", "--recipe", "my.yaml", "--dry-run")
    assert "25 % from 6 clips of data" in said
    assert "75 % from 1 clip of rooms" in said


def test_several_dataset_folders_get_their_shares(small, root, tmp_path):
    """Both have the datasets `a` and `b`, with shards of the same names."""
    outs = [str(root), str(small)]
    shares = {root.name: 1, small.name: 3}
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
