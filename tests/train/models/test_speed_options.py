"""Tests that options for speed or memory do not change the model, from training to generating with diffusers."""

import json
import shutil
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline
from PIL import Image

from tests.support.command import worldreel
from tests.support.published import visible_files
from tests.support.training.ranks import quick
from tests.support.training.runs import assert_equal, train, weights
from worldreel.pipelines.train.run import cache_text
from worldreel.shared import config, shards
from worldreel.shared.errors import InputError
from worldreel.train.config import ModelConfig, TrainRecipe
from worldreel.train.saved import loading, saving

pytestmark = pytest.mark.slow

RECIPE = quick(("generator", 1))
CACHED = ["model.text.kind=cached", "model.text.folder=scratch"]
PROMPT = "a new prompt"


def with_options(*options: str) -> TrainRecipe:
    return config.load(TrainRecipe, RECIPE, options)


@cache
def generate_with_diffusers(model: Path) -> np.ndarray:
    pipeline = DiffusionPipeline.from_pretrained(str(model), trust_remote_code=True)
    pipeline.set_progress_bar_config(disable=True)
    size = {"height": 16, "width": 16, "num_frames": 9, "num_inference_steps": 2}
    image = Image.new("RGB", (16, 16), "red")
    noise = torch.Generator().manual_seed(0)
    return pipeline(image=image, prompt=PROMPT, generator=noise, output_type="np", **size).frames[0]


def train_on_ranks(recipe: TrainRecipe, data: Path, folder: Path) -> None:
    (folder / "recipe.yaml").write_bytes(config.save(recipe))
    programs = Path(sys.executable).parent
    launcher = [programs / "torchrun", "--standalone", f"--nproc-per-node={recipe.parallel.sequence_parallel}"]
    command = [programs / "worldreel", "train", data, folder / "run", "--recipe", folder / "recipe.yaml"]
    subprocess.run([*launcher, "--local-addr=127.0.0.1", *command], check=True)


def train_publish_and_generate(recipe: TrainRecipe, data: Path, folder: Path) -> None:
    """Trains, deletes every cache, publishes, and generates from what was published."""
    if recipe.parallel.sequence_parallel == 1:
        train(recipe, data, folder / "run")
    else:
        train_on_ranks(recipe, data, folder)
    shutil.rmtree(folder / "scratch", ignore_errors=True)
    published = folder / "published"
    worldreel("publish", folder / "run", published)
    worldreel(
        "generate", published, folder / "new", "--image", published / "first.png", "--prompt", PROMPT, "--steps=2"
    )


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="session")
def plain(once, small) -> Path:
    return once("without-speed-options", partial(train_publish_and_generate, RECIPE, small))


@pytest.mark.parametrize(
    ("options", "is_exact"),
    [
        (["latent_cache=scratch"], False),
        (CACHED, True),
        pytest.param(["parallel.compile=true"], False, marks=pytest.mark.release),
        (["phases.0.optimizer=muon"], False),
        (["parallel.precision=bfloat16"], False),
        (["model.lora_rank=2"], False),
        (["adam.bits=8"], False),
        (["parallel.offload=true"], True),
        (["parallel.activation_checkpointing=full"], True),
        pytest.param(["parallel.sequence_parallel=2"], False, marks=pytest.mark.release),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # the compiler inspects its inputs
def test_speed_and_memory_options_do_not_change_the_trained_model(
    options, is_exact, plain, small, tmp_path, monkeypatch
):
    """With `is_exact`, the trained weights must be identical. The generated videos must always be close."""
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="eager"))  # kernels take minutes to build
    if "adam.bits=8" in options:
        pytest.importorskip("torchao")
    if options == CACHED:
        cache_text(str(small), "scratch", RECIPE)

    train_publish_and_generate(with_options(*options), small, tmp_path)

    actual = visible_files(tmp_path / "published")
    expected = visible_files(plain / "published")
    assert {name for name in actual if not name.startswith("adapters/")} == set(expected)
    identical = ("text_encoder/", "vae/", "model_index.json")
    if is_exact:
        identical += ("transformer/", "decoder/", "model.yaml")
    assert [name for name in expected if name.startswith(identical) and actual[name] != expected[name]] == []

    (clip,) = shards.read_clips(tmp_path / "new")
    (plain_clip,) = shards.read_clips(plain / "new")
    assert np.abs(clip.rgb.astype(int) - plain_clip.rgb).mean() < 5
    assert (
        np.abs(generate_with_diffusers(tmp_path / "published") - generate_with_diffusers(plain / "published")).mean()
        < 0.02
    )


@pytest.mark.parametrize("is_named", [True, False])
def test_training_rejects_a_text_embedding_cache_from_another_encoder(is_named, plain, small, tmp_path):
    saving.save(loading.build(ModelConfig(seed=9)), "other")
    cache_text(str(small), "scratch", with_options("model.base=other"))
    if not is_named:  # as earlier releases wrote it
        Path("scratch/encoder.yaml").unlink()

    with pytest.raises(InputError, match="another text encoder " + (r"\(bytes of other" if is_named else "than")):
        train(with_options(f"model.base={plain}/run/model", *CACHED), small, tmp_path / "run")


def test_cached_text_embeddings_train_the_same_weights_as_the_live_encoder(plain, small, tmp_path):
    options = [f"model.base={plain}/run/model", "model.lora_rank=2"]
    cache_text(str(small), "scratch", with_options(*options))
    train(with_options(*options), small, tmp_path / "live")
    train(with_options(*options, *CACHED), small, tmp_path / "cached")
    assert_equal(weights(tmp_path / "cached"), weights(tmp_path / "live"))


def test_publish_restores_the_text_encoder_that_an_earlier_release_did_not_save(plain, small):
    """Earlier releases saved no text encoder with a model that was trained on cached embeddings."""
    cache_text(str(small), "scratch", RECIPE)
    Path("scratch/encoder.yaml").unlink()
    shutil.copytree(plain / "run", "run", ignore=shutil.ignore_patterns("text_encoder", "tokenizer"))
    Path("run/model/model.yaml").write_bytes(config.save(with_options(*CACHED).model))
    record = json.loads(Path("run/model/training.json").read_text())
    del record["files"], record["checksums"]
    Path("run/model/training.json").write_text(json.dumps(record))

    worldreel("publish", "run", "published")

    assert loading.load(Path("published")).text([PROMPT]).equal(loading.load(plain / "run/model").text([PROMPT]))
