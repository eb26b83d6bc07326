"""Under mixed precision, Wan's VAE and time embedding stay in float32, except in the runs of earlier releases."""

import copy
import json
import shutil
import threading
from collections import defaultdict
from contextlib import contextmanager
from unittest.mock import patch

import pytest
import torch
from diffusers.models.autoencoders.autoencoder_kl_wan import WanCausalConv3d
from diffusers.models.transformers.transformer_wan import WanTimeTextImageEmbedding

from tests.support.command import worldreel
from tests.support.gpu.card import needs_gpu
from tests.support.training import ranks, runs, tiny_bases
from worldreel.train import loop
from worldreel.train.config import ModelConfig, Parallel, Size, TextConfig
from worldreel.train.config.model import SHIPPED
from worldreel.train.data import latent_cache
from worldreel.train.models import world_model
from worldreel.train.run import upgrade
from worldreel.train.step import parallel
from worldreel.train.step.costs import activations, memory

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # of another build of torch

HALF = Parallel(precision="bfloat16")
CPU = torch.device("cpu")
SIZE = Size(frames=9, height=32, width=32)
PUBLISHED = {"vae": {torch.float32}, "time": {torch.float32}, "text": {torch.bfloat16}}
EARLIER = {"vae": {torch.bfloat16}, "time": {torch.bfloat16}, "text": {torch.bfloat16}}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    base = tiny_bases.write("wan-2.2", tmp_path_factory.mktemp("base"))
    return ModelConfig(base=str(base), text=TextConfig(dtype="float32"), sampling_steps=1)


@contextmanager
def recorded_dtypes():
    """Yields the dtypes that Wan's VAE, time embedding and text embedding produce on a GPU, by these three names."""
    dtypes = defaultdict(set)

    def record(module, _inputs, output):
        if isinstance(module, WanCausalConv3d) and output.is_cuda:
            dtypes["vae"].add(output.dtype)
        if isinstance(module, WanTimeTextImageEmbedding) and output[0].is_cuda:
            _, modulation, text, _ = output
            dtypes["time"].add(modulation.dtype)
            dtypes["text"].add(text.dtype)

    with torch.nn.modules.module.register_module_forward_hook(record):
        yield dtypes


def two_steps(model, **changes):
    return ranks.quick(("generator", 2), model=model, sizes=(SIZE,), latent_cache="latents", **changes)


def generate(run_folder):
    worldreel("generate", run_folder, run_folder.with_name("new"), "--image", SHIPPED / "room.png", "--prompt", "ball")


def begin_as_an_earlier_release(recipe, dataset_folder, run_folder):
    """Trains the first step of a run in the precision of the earlier releases, and saves it."""
    stop = threading.Event()
    stop.set()
    with patch.object(upgrade, "has_published_precision", lambda _: False):
        assert loop.train(recipe, str(dataset_folder), str(run_folder), stop).step == 1

    events = map(json.loads, (run_folder / "events.jsonl").read_text().splitlines())
    old_events = [{name: event[name] for name in event if name != "has_published_precision"} for event in events]
    (run_folder / "events.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in old_events))


@needs_gpu
def test_new_run_uses_float32_in_its_steps_validation_previews_and_generated_clips(model, root, tmp_path):
    logging = ranks.BASE.logging.changed(validate_every=2, num_validation=1, sample_every=2)

    with recorded_dtypes() as in_training:
        assert runs.train(two_steps(model, logging=logging, splits=("train",)), root, tmp_path / "run").finished
    with recorded_dtypes() as in_generation:
        generate(tmp_path / "run")

    assert (tmp_path / "run" / "samples" / "00000002.mp4").exists()
    assert in_training == PUBLISHED
    assert in_generation == PUBLISHED


@needs_gpu
def test_vae_that_is_being_trained_uses_float32(model, small, tmp_path):
    recipe = ranks.quick(("autoencoder", 1), ("generator", 1), model=model, sizes=(SIZE,))

    with runs.only_steps(), recorded_dtypes() as dtypes:
        assert runs.train(recipe, small, tmp_path).finished

    assert dtypes == PUBLISHED


@needs_gpu
@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_run_of_an_earlier_release_keeps_its_precision_and_its_cache(model, small, tmp_path, has_checkpoint):
    run_folder = tmp_path / "run"
    begin_as_an_earlier_release(two_steps(model), small, run_folder)
    if not has_checkpoint:
        shutil.rmtree(run_folder / "checkpoints")

    with recorded_dtypes() as dtypes:
        assert runs.train(two_steps(model), small, run_folder).finished
        generate(run_folder)

    assert dtypes == EARLIER
    assert len(list((run_folder / "latents").iterdir())) == 1


@pytest.mark.parametrize("is_earlier_release", [False, True])
def test_run_that_starts_again_without_a_checkpoint_keeps_its_precision(small, tmp_path, is_earlier_release):
    recipe = ranks.quick(("generator", 2))
    if is_earlier_release:
        begin_as_an_earlier_release(recipe, small, tmp_path)
    else:
        with runs.only_steps():
            runs.train(recipe, small, tmp_path)
    shutil.rmtree(tmp_path / "checkpoints")

    with runs.only_steps():
        runs.train(recipe, small, tmp_path)

    *_, restart = runs.events(tmp_path, "start")
    assert restart["step"] == 0
    assert restart["has_published_precision"] != is_earlier_release


@pytest.mark.parametrize("mode", ["frozen", "sharded"])
@pytest.mark.parametrize("name", tiny_bases.WAN_SIZES)
def test_time_embedding_under_autocast_equals_that_of_diffusers_in_float32(name, mode, tmp_path, monkeypatch):
    """The weights are drawn anew, because those of the file would survive a cast to bfloat16."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    config = ModelConfig(base=str(tiny_bases.write(name, tmp_path)), text=TextConfig(dtype="float32"))
    models = world_model.build(config, has_published_precision=False)
    for weight in models.dit.condition_embedder.parameters():
        torch.nn.init.normal_(weight, std=0.1)
    plain = copy.deepcopy(models.dit.condition_embedder)
    models.set_published_precision()
    calls = []
    models.dit.condition_embedder.register_forward_hook(lambda _, *call: calls.append(call), with_kwargs=True)

    noisy = torch.zeros(1, 3, 2 * models.base.channels, 4, 4)
    image = torch.zeros(1, 3, models.base.num_condition_channels(models.dit), 4, 4)
    text = torch.zeros(1, models.base.num_context_tokens(models.dit), 32)
    with parallel.join() as world:
        if mode == "frozen":
            parallel.freeze(models.dit, HALF, CPU)
        else:
            parallel.prepare_for_training(models.dit, HALF.changed(mode="fsdp"), world)
        with parallel.precision(HALF, CPU):
            models.base.predict(models.dit, noisy, image, text, torch.tensor([917]))

    (((timestep, text, _), options, (time, modulation, *_)),) = calls
    expected_time, expected_modulation, *_ = plain(timestep, text.float(), **options)
    assert torch.equal(time, expected_time)
    assert torch.equal(modulation, expected_modulation)


def test_caches_of_the_two_precisions_differ_even_for_equal_weights(model):
    """A VAE that an earlier release trains has float32 weights too, but computes in bfloat16."""
    vaes = [world_model.build(model, has_published_precision=is_published).vae for is_published in (False, True)]

    runs.assert_equal(*(vae.state_dict() for vae in vaes))
    assert len({latent_cache.identity(vae, "options", "filter") for vae in vaes}) == 2


def test_memory_forecasts_count_the_float32_parts(model):
    recipe = two_steps(model, parallel=HALF)
    world = parallel.World(rank=0, size=1, device=CPU, group=None)
    earlier, new = (world_model.build(model, has_published_precision=is_published) for is_published in (False, True))
    workload = activations.Workload(Size(frames=9, height=256, width=256), 1, HALF, CPU)

    extra_weights = memory.frozen_bytes(recipe, new, CPU) - memory.frozen_bytes(recipe, earlier, CPU)
    extra_in_preview = memory.of_video(recipe, new, world) - memory.of_video(recipe, earlier, world)

    assert extra_weights == 2 * sum(weight.numel() for weight in new.vae.parameters())
    assert extra_in_preview > extra_weights
    assert activations.of_transformer(new, workload).stored > activations.of_transformer(earlier, workload).stored
