"""A finished run exports its model again if a command changes the model's options."""

import json
import shutil

import pytest
import torch
from safetensors.torch import load

from tests.support.command import refusal, worldreel
from tests.support.training.ranks import quick
from tests.support.training.runs import assert_equal, losses, snapshot, train, weights
from worldreel.shared import config
from worldreel.shared.files import paths
from worldreel.train.config import ModelConfig
from worldreel.train.run.checkpoint import export, pins, record
from worldreel.train.saved import loading, saving

pytestmark = pytest.mark.slow

ADAPTERS = "model/adapters/pytorch_lora_weights.safetensors"


@pytest.fixture(scope="module")
def finished(small, tmp_path_factory):
    """A LoRA run with an EMA. Its base has been deleted, so it depends on its own copy."""
    folder = tmp_path_factory.mktemp("finished")
    saving.save(loading.build(ModelConfig(seed=1)), folder / "base")
    options = {"model": {"base": str(folder / "base"), "lora_rank": 2}, "adam": {"ema_decay": 0.5}}
    train(quick(("generator", 1), ("decoder", 1), **options), small, folder / "run")
    shutil.rmtree(folder / "base")
    return folder / "run"


@pytest.fixture
def run(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "run")


def model_options(run):
    return config.load(ModelConfig, export.folder(run) / "model.yaml")


def test_new_sampling_options_reach_the_model_and_change_nothing_else(small, finished, run):
    changes = "--set=model.sampling_steps=7", "--set=model.guidance=2", "--set=model.fps=12"
    assert "exported again" in worldreel("train", small, run, *changes)

    assert model_options(run) == model_options(finished).changed(sampling_steps=7, guidance=2, fps=12)
    scheduler = json.loads((run / "model/scheduler/scheduler_config.json").read_text())
    assert scheduler["_sampler"] == {"num_inference_steps": 7, "guidance_scale": 2}
    for part in ("transformer", "decoder", "vae"):
        assert_equal(weights(run, part), weights(finished, part))
    assert_equal(load((run / ADAPTERS).read_bytes()), load((finished / ADAPTERS).read_bytes()))
    assert losses(run) == losses(finished)
    assert record.of_model(run / "model").outputs == record.of_model(finished / "model").outputs != []

    # The run remembers the values, and has nothing more to do.
    before = snapshot(run)
    for options in (changes, (), ("--set=logging.every=5",)):
        assert "exported again" not in worldreel("train", small, run, *options)
    assert snapshot(run) == before

    worldreel("train", small, run, "--set=model.fps=null")
    assert (model_options(run).fps, model_options(run).guidance) == (8, 2)


def test_model_in_half_precision_can_get_its_exact_weights_back(small, finished, run):
    worldreel("train", small, run, "--set=model.export_dtype=float16")
    assert {weight.dtype for weight in weights(run).values()} == {torch.float16}

    worldreel("train", small, run, "--set=model.export_dtype=float32")
    assert_equal(weights(run), weights(finished))


def forget_pins(run):
    path = run / "model" / record.TRAINING
    path.write_text(json.dumps(json.loads(path.read_text()) | {"pins": {}}))


@pytest.mark.parametrize(
    ("harm", "remedy"),
    [
        (lambda run: shutil.rmtree(run / "checkpoints/00000002"), "Restore it, or pass your values"),
        (lambda run: (run / "checkpoints/00000002/rank-00000.safetensors").write_text(""), "is damaged. Restore it"),
        (lambda run: shutil.rmtree(run / pins.FOLDER), "Restore one of the two folders"),
        (forget_pins, "without recording the version of its base"),
    ],
)
def test_model_that_cannot_be_exported_again_stays_as_it_is(small, run, harm, remedy):
    harm(run)
    before = snapshot(run)

    message = refusal("train", small, run, "--set=model.guidance=2")

    assert "were not applied" in message
    assert remedy in message
    assert snapshot(run) == before
    assert "is finished" in worldreel("train", small, run)


def test_model_in_a_bucket_is_exported_again(small, bucket):
    run = paths.of(f"{bucket}/run")
    train(quick(("generator", 1), model={"lora_rank": 2}), small, run)
    transformer = run / "model/transformer" / loading.WEIGHTS
    before = transformer.read_bytes()
    assert model_options(run).guidance is None

    worldreel("train", small, run, "--set=model.guidance=2")

    assert model_options(run).guidance == 2
    assert transformer.read_bytes() == before


def test_fine_tuned_model_keeps_options_that_were_changed_to_their_defaults_when_the_run_is_extended(small, tmp_path):
    base, run = tmp_path / "base", tmp_path / "run"
    saving.save(loading.build(ModelConfig(warp=True, guidance=2, sampling_steps=3)), base)
    train(quick(("generator", 1), model={"base": str(base)}), small, run)
    inherited = model_options(run)
    assert (inherited.warp, inherited.guidance, inherited.sampling_steps) == (True, 2, 3)

    worldreel("train", small, run, "--set=model.warp=false", "--set=model.guidance=null")
    worldreel("train", small, run, "--set=phases.0.steps=2")

    assert model_options(run) == inherited.changed(warp=False, guidance=None)


def test_model_is_not_exported_again_from_a_base_whose_frozen_weights_differ(small, tmp_path, monkeypatch):
    """A random base has no files whose change could be noticed, so only the checkpoint's checksums protect it."""
    run = tmp_path / "run"
    train(quick(("generator", 1), model={"lora_rank": 2}), small, run)
    before = snapshot(run)
    build = loading.build
    monkeypatch.setattr(loading, "build", lambda model, **named: build(model.changed(seed=1), **named))

    message = refusal("train", small, run, "--set=model.guidance=2")

    assert "needs the frozen weights of the base model" in message
    assert snapshot(run) == before
