"""Tests what happens to an existing run when it is extended, given new options or data, or diverges."""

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
from worldreel.train.run.callbacks import damaged_clips
from worldreel.train.run.checkpoint import export, pins, record
from worldreel.train.run.preflight import checks
from worldreel.train.saved import loading, origin, saving
from worldreel.train.step import health, parallel


def run_suggested_commands(advice: str) -> str:
    """Runs the commands that an error message suggests, and returns their output."""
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


def test_every_option_declares_whether_it_may_change_on_resume():
    for name, field in (*TrainRecipe.model_fields.items(), *Phase.model_fields.items()):
        assert sum(isinstance(mark, Change) for mark in field.metadata) == 1, name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("seed=4", "with seed=3, and the command asks for 4.*that option is fixed.*start a new run"),
        ("batch=4", "with batch=1, and the command asks for 4"),
        ("model.lora_rank=2", "with model.lora_rank=0"),
        ("model.base=small", r"has started\. To train from other weights, use a new run folder"),
        ("mixture={a: 1}", "with mixture=null"),
        ("adam.weight_decay=0.5", "no step remains. To train further, append a phase"),
        ("phases.0.learning_rate=0.5", "past that phase.*add `--back-to 1`"),
        ("phases.1.learning_rate=0.5", "no step of that phase remains.*add `--back-to 2`"),
        ("phases.1.stage.kind=joint", "that phase has already run for 1 step"),
        ("phases=[{stage: {kind: generator}, steps: 2, learning_rate: 0.001}]", "past that phase.*--back-to 2"),
    ],
)
def test_finished_run_rejects_options_that_conflict_with_its_trained_steps_and_stays_unchanged(
    small, finished, option, message
):
    before = snapshot(finished)
    assert re.search(message, refusal("train", small, finished, "--set", option))
    assert snapshot(finished) == before


@pytest.mark.slow
def test_lengthening_a_finished_phase_suggests_a_command_that_appends_the_extra_steps(small, run):
    assert "Trained 5 steps" in run_suggested_commands(refusal("train", small, run, "--set", "phases.0.steps=4"))
    shown = re.findall(r"steps (\d) to (\d): (\w+)", worldreel("status", run))
    assert shown == [("1", "2", "generator"), ("3", "3", "decoder"), ("4", "5", "generator")]


@pytest.mark.slow
def test_options_changed_on_resume_are_logged_and_saved_in_the_training_history(small, run):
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
def test_finished_run_accepts_a_new_dataset_only_with_permission_and_additional_steps(small, root, run, tmp_path):
    assert "does not exist" in refusal("train", tmp_path / "nowhere", run)
    assert "keeps its data unless" in refusal("train", root, run, "--set", "phases.1.steps=2")
    message = refusal("train", root, run, "--set", "allow_other_selection=true")
    assert "was trained on another selection" in message

    assert "Trained 4 steps" in run_suggested_commands(message)

    # The model card lists both datasets.
    card = publishing.publish(str(run), "card", dry_run=True)
    assert f"steps 3 to 3: decoder at learning rate 0.001 on {small.name} (50 % from 3 clips of a" in card
    assert f"steps 4 to 4: decoder at learning rate 0.001 on {root.name} (" in card
    assert "| CC0-1.0 | 12 |" in card


@pytest.mark.slow
def test_finished_run_without_checkpoints_is_not_retrained_and_cannot_be_extended(small, run):
    shutil.rmtree(run / "checkpoints")
    assert "is finished" in worldreel("train", small, run)
    assert "has no checkpoint to continue from" in refusal("train", small, run, "--set", "phases.1.steps=2")


@pytest.mark.slow
def test_model_exported_from_a_checkpoint_is_refreshed_after_that_step_is_retrained(small, run):
    def export_weights(step):
        return load_file(export.folder(run, step) / "transformer" / loading.WEIGHTS)

    assert_equal(export_weights(2), weights(run))
    file = run / "model-2" / "transformer" / loading.WEIGHTS
    assert file.stat().st_mode & 0o777 == file.parent.stat().st_mode & 0o666  # colleagues can read it
    with pytest.raises(InputError, match="expected a checkpoint of step 4, but the saved steps are: 1, 2, 3"):
        export_weights(4)

    # Train step 2 again with another learning rate, while its old export is still there.
    for name in ("checkpoints", "model"):
        shutil.rmtree(run / name)
    train(quick(("generator", 2, 0.05)), small, run)
    assert_equal(export_weights(2), weights(run))


@pytest.mark.slow
def test_export_of_a_checkpoint_is_announced_and_offered_once_that_checkpoint_is_gone(run, caplog):
    with caplog.at_level("INFO"):
        model = export.folder(run, 1)
    assert f"{model}. That folder is not pruned" in caplog.text

    for step in (1, 2):
        shutil.rmtree(run / "checkpoints" / f"{step:08d}")
    with pytest.raises(InputError, match=f"pass {model} without --step"):
        export.folder(run, 1)
    with pytest.raises(InputError, match=r"the saved steps are: 3\.$"):
        export.folder(run, 2)


@pytest.mark.slow
def test_model_exported_from_a_checkpoint_has_the_ema_weights(small, tmp_path):
    train(quick(("generator", 2), adam={"ema_decay": 0.5}), small, tmp_path)
    assert_equal(load_file(export.folder(tmp_path, 2) / "transformer" / loading.WEIGHTS), weights(tmp_path))


@pytest.mark.slow
def test_diverged_run_keeps_its_last_healthy_checkpoint_and_can_be_rewound_to_it(small, tmp_path, before_step):
    with pytest.raises(InputError, match="has diverged") as refused:
        train(ranks.DIVERGING.changed(batch=1), small, tmp_path)
    assert [event["step"] < 7 for event in events(tmp_path, "diverged")] == [True]
    assert saved_steps(tmp_path) == [2, 6]
    assert "Training failed after " in worldreel("status", tmp_path)
    assert not (tmp_path / "model").exists()

    # The suggested command rewinds the run, and deletes the exports and previews of the diverged steps.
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
def test_diverged_run_stops_early(small, tmp_path, monkeypatch):
    monkeypatch.setattr(health, "PATIENCE", 1)
    with pytest.raises(InputError, match=r"has diverged.* --back-to 0 "):
        train(quick(("generator", 1000, 3.0)), small, tmp_path)
    assert len(losses(tmp_path)) < 8


@pytest.mark.slow
def test_gradient_spikes_are_judged_against_the_norms_of_the_same_phase(small, tmp_path, monkeypatch):
    """A norm of 10 after norms of 1 is skipped, but the steady norms of 8 in the next phase are not."""
    norms = iter([1.0, 1.0, 10.0, 8.0, 8.0, 8.0])
    clip = parallel.clip
    monkeypatch.setattr(parallel, "clip", lambda *args: clip(*args) * 0 + next(norms))
    monkeypatch.setattr(health, "WINDOW", 2)

    outcome = train(quick(("generator", 3), ("decoder", 3), adam={"skip_spikes": 4.0}), small, tmp_path)

    assert "6 steps (1 skipped)" in outcome.message
    assert [span.skipped for span in record.of_model(tmp_path / "model").spans] == [1, 0]
    (event,) = events(tmp_path, "spike_skipped")
    assert (event["step"], event["norm"], len(event["samples"])) == (2, 10.0, 1)


@pytest.mark.slow
def test_damaged_clip_is_reported_once_and_does_not_update_the_weights(small, tmp_path, monkeypatch):
    dataset_folder = shutil.copytree(small, tmp_path / "out")
    run = tmp_path / "run"
    recipe = quick(("generator", 1), mixture={"a": 1})
    stream = checks.open_stream(recipe, checks.open_selection(recipe, [str(dataset_folder)]))
    clip = corpus.damage(dataset_folder, stream[0].row)
    monkeypatch.setattr(damaged_clips, "NUM_TOLERATED", 1)

    train(recipe, dataset_folder, run)
    assert_equal(weights(run), dict(loading.build(recipe.model).dit.state_dict()))

    # A longer run samples the clip a second time.
    assert "(2 skipped)" in train(quick(("generator", 6), mixture={"a": 1}), dataset_folder, run).message
    (event,) = events(run, "corrupt")
    assert event["clip"] == clip
    assert "checksum" in event["reason"]
    assert f"left out as damaged: {clip} from step 1" in worldreel("status", run)


@pytest.mark.slow
def test_too_many_damaged_clips_stop_training_with_a_resumable_checkpoint(small, tmp_path):
    dataset_folder = shutil.copytree(small, tmp_path / "out")
    run = tmp_path / "run"
    for number in range(6):
        corpus.damage(dataset_folder, number)

    with pytest.raises(InputError, match=r"samples of the dataset `a` \(size 9x16x16\) can be read.*checksum"):
        train(quick(("generator", 5), preflight=True), dataset_folder, run)
    with pytest.raises(InputError, match=r"4 of 4 clips could not be read, more than reading.max_corrupt=0.01"):
        train(quick(("generator", 5)), dataset_folder, run)
    assert saved_steps(run) == [4]

    # With intact data, the run resumes and no longer excludes the clips.
    assert "(4 skipped)" in train(quick(("generator", 5)), small, run).message
    assert not record.of_model(run / "model").damaged


@pytest.mark.slow
def test_trained_model_can_be_finetuned_at_another_resolution(small, finished, tmp_path):
    sizes = [{"frames": 9, "height": 16, "width": 32}]
    recipe = quick(("joint", 1, 1e-6), sizes=sizes, model={"base": str(finished / "model")})

    loop.train(recipe, str(small), str(tmp_path))

    assert "vae, text_encoder, transformer, decoder; new: nothing" in events(tmp_path, "start")[0]["message"]
    for part in ("transformer", "decoder"):
        base, tuned = weights(finished, part), weights(tmp_path, part)
        assert 0 < max(float((base[name] - tuned[name]).abs().max()) for name in base) < 1e-5


@pytest.mark.slow
def test_resumed_run_keeps_its_original_frozen_weights_if_the_base_model_is_overwritten(small, tmp_path):
    """With LoRA, nearly all of the transformer is read from the base."""
    base = tmp_path / "base"
    run = tmp_path / "run"
    first = loading.build(ModelConfig(seed=1))
    saving.save(first, base)
    train(quick(("generator", 1), model={"base": str(base), "lora_rank": 2}), small, run)

    shutil.rmtree(run / pins.FOLDER / pins.read(run)[str(base)])
    worldreel("train", small, run, "--set", "phases.0.steps=2")  # the base is as it was, so it is copied again

    # Once the base has changed, the run relies on its own copy.
    saving.save(loading.build(ModelConfig(seed=2)), base)
    worldreel("train", small, run, "--set", "phases.0.steps=3")
    for model in (run / "model", export.folder(run, 2)):
        assert_equal(load_file(model / "decoder" / loading.WEIGHTS), first.dpt.state_dict())
        assert_equal(load_file(model / "vae" / loading.WEIGHTS), first.vae.state_dict())

    # If that copy is damaged too, the run cannot resume.
    next(run.glob(f"{pins.FOLDER}/*/vae/{loading.WEIGHTS}")).write_bytes(b"damaged")
    assert "no longer holds that model" in refusal("train", small, run, "--set", "phases.0.steps=4")


@pytest.mark.slow
def test_advice_for_a_moved_base_continues_the_run(small, tmp_path):
    base, moved, run = tmp_path / "base", tmp_path / "moved", tmp_path / "run"
    saving.save(loading.build(ModelConfig(seed=1)), base)
    train(quick(("generator", 1), model={"base": str(base), "lora_rank": 2}), small, run)
    base.rename(moved)
    longer = "train", small, run, "--set=phases.0.steps=2"

    assert re.search("has its own copy.*leave model.base as it was", refusal(*longer, f"--set=model.base={moved}"))
    assert "Trained 2 steps" in worldreel(*longer)

    # If another option needs a new run, that run starts from the trained model.
    advice = refusal(*longer, f"--set=model.base={moved}", "--set=seed=9")
    assert re.findall(r"--set model.base=([^ `]+)", advice) == [f"{run}/model"]

    shutil.rmtree(run / pins.FOLDER)
    assert "move it back" in refusal(*longer, f"--set=model.base={moved}")


@pytest.mark.slow
def test_final_export_does_not_use_a_base_that_was_replaced_during_training(small, tmp_path, before_step):
    base, run = tmp_path / "base", tmp_path / "run"
    saving.save(loading.build(ModelConfig(seed=1)), base)

    def replace_base(*_):
        shutil.rmtree(run / pins.FOLDER)
        saving.save(loading.build(ModelConfig(seed=2)), base)

    before_step[0] = replace_base
    with pytest.raises(InputError, match="no longer holds that model"):
        train(quick(("generator", 1), model={"base": str(base)}), small, run)
    assert saved_steps(run) == [1]


@pytest.mark.slow
def test_resumed_run_keeps_the_original_hub_revision_of_its_base_model(small, tmp_path, monkeypatch):
    cached = tmp_path / "models--someone--base"
    run = tmp_path / "run"
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    (cached / "refs").mkdir(parents=True)

    for steps in (1, 2):
        saving.save(loading.build(ModelConfig(seed=steps)), cached / "snapshots" / (str(steps) * 40))
        (cached / "refs" / "main").write_text(str(steps) * 40)
        train(quick(("decoder", steps), model={"base": "someone/base"}), small, run)

    assert_equal(weights(run), loading.build(ModelConfig(seed=1)).dit.state_dict())


@pytest.mark.slow
def test_user_file_in_the_model_folder_is_backed_up_when_the_model_is_replaced(small, run):
    (run / "model" / "notes.txt").write_text("mine")
    worldreel("train", small, run, "--set", "phases.1.steps=2")
    assert (run / "from-model-3" / "notes.txt").read_text() == "mine"


@pytest.fixture(scope="module")
def saved_base(tmp_path_factory):
    """Saves a model with a renderer, LoRA adapters and unusual options. Returns the model and its folder."""
    decoder = ModelConfig().decoder_config.changed(patch=1)
    options = {"decoder": decoder, "renderer": True, "text": {"kind": "bytes", "length": 24, "dtype": "float32"}}
    base = loading.build(ModelConfig(**options, latent={"depth_high": 0.9}, lora_rank=2, seed=5))
    folder = tmp_path_factory.mktemp("base")
    saving.save(base, folder)
    return base, folder


def finetuning_config(base_folder: Path, **options) -> ModelConfig:
    return origin.inherit(quick(("joint", 1), model={"base": str(base_folder), **options})).model


@pytest.mark.slow
def test_finetuning_inherits_model_options_except_lora_rank_and_seed(saved_base):
    base, folder = saved_base

    assert finetuning_config(folder) == base.config.changed(base=str(folder), lora_rank=0, seed=0)


@pytest.mark.slow
def test_finetuning_loads_the_base_weights(saved_base):
    base, folder = saved_base

    model = loading.build(finetuning_config(folder))

    assert "decoder, renderer, adapters (merged into the transformer); new: nothing" in loading.describe_origin(model)
    for name in ("vae", "dpt", "renderer"):
        assert_equal(getattr(model, name).state_dict(), getattr(base, name).state_dict())


@pytest.mark.slow
def test_finetuning_rejects_a_different_decoder_size(saved_base, tmp_path):
    base, folder = saved_base
    copy = shutil.copytree(folder, tmp_path / "base")
    (copy / "model.yaml").write_bytes(config.save(base.config.changed(renderer=False)))

    with pytest.raises(InputError, match=r"does not match the option model\.decoder"):
        finetuning_config(copy, decoder="small")


def test_text_embedding_cache_uses_the_encoder_of_the_base_model_and_rejects_other_writers(small, tmp_path):
    base = loading.build(ModelConfig(text={"kind": "bytes", "length": 24, "dtype": "float32"}))
    saving.save(base, tmp_path / "base")

    cache_text(str(small), str(tmp_path / "text"), quick(("joint", 1), model={"base": str(tmp_path / "base")}))
    assert text_encoders.CachedText(tmp_path / "text")([""]).equal(base.text([""]))

    with pytest.raises(InputError, match="holds the embeddings of another text encoder"):
        cache_text(str(small), str(tmp_path / "text"), quick(("joint", 1)))
    with pytest.raises(InputError, match="holds embeddings of captions, expected a training run"):
        train(quick(("joint", 1)), small, tmp_path / "text")


@pytest.mark.slow
def test_a_dataset_folder_named_data_mixes_with_rooms(small, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(small, "data")
    Path("my.yaml").write_bytes(config.save(quick(("generator", 1), mixture={"data": 1, "rooms": 3})))
    message = worldreel("train", "data", "rooms:1", "mixed", "--recipe", "my.yaml", "--dry-run")
    assert "25 % from 6 clips of data" in message
    assert "75 % from 1 clip of rooms" in message


@pytest.mark.slow
def test_mixture_weights_apply_across_several_dataset_folders(small, root, tmp_path):
    """Both folders contain datasets named `a` and `b`, with shards of the same names."""
    dataset_folders = [str(root), str(small)]
    shares = {root.name: 1, small.name: 3}
    recipe = quick(("generator", 2), mixture=shares)

    # The weights can name the folders.
    stream = checks.open_stream(recipe, checks.open_selection(recipe, dataset_folders))
    rows = [stream.row(stream[position]) for position in range(24)]
    assert [row["shard"].startswith(str(small)) for row in rows].count(True) == 18
    assert not reader.read(stream, dataset_folders[0], {"rgb"}, recipe.reading, range(4)).failures

    # The order of the folders does not matter when the run is repeated.
    assert loop.train(recipe, dataset_folders, str(tmp_path)).finished
    assert "is finished" in worldreel("train", *reversed(dataset_folders), tmp_path)
    assert f"75 % from 6 clips of {small.name}" in json.loads(worldreel("status", tmp_path, "--json"))["record"][0]

    # The weights can also name the datasets inside the folders, but must cover every folder.
    by_dataset = quick(("generator", 1), mixture={"a": 1})
    stream = checks.open_stream(by_dataset, checks.open_selection(by_dataset, dataset_folders))
    assert "100 % from 6 clips of a, 0 %" in stream.describe_shares()
    with pytest.raises(InputError, match="mixture names neither it nor a dataset of it"):
        checks.open_selection(quick(("generator", 1), mixture={small.name: 1}), dataset_folders)


@pytest.mark.slow
def test_resumed_run_does_not_draw_its_first_targets_again(small, run, tmp_path):
    dataset_folder = shutil.copytree(small, tmp_path / "copy")  # tests turn the image off for `small` itself
    (run / "targets.png").unlink()

    worldreel("train", dataset_folder, run, "--set=phases.1.steps=2")

    assert not (run / "targets.png").exists()
