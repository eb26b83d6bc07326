"""Under mixed precision, Wan's VAE and time embedding stay in float32."""

import copy
from collections import defaultdict
from contextlib import contextmanager

import pytest
import torch
from diffusers.models.autoencoders.autoencoder_kl_wan import WanCausalConv3d
from diffusers.models.transformers.transformer_wan import WanTimeTextImageEmbedding

from tests.support.command import worldreel
from tests.support.gpu.card import needs_gpu
from tests.support.training import ranks, runs, tiny_bases
from worldreel.train.bases import wan
from worldreel.train.config import ModelConfig, Parallel, Size, TextConfig
from worldreel.train.config.model import SHIPPED
from worldreel.train.forecast import activations, memory
from worldreel.train.saved import loading
from worldreel.train.step import parallel

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # of another build of torch

HALF = Parallel(precision="bfloat16")
CPU = torch.device("cpu")
SIZE = Size(frames=9, height=32, width=32)
PUBLISHED = {"vae": {torch.float32}, "time": {torch.float32}, "text": {torch.bfloat16}}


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


@needs_gpu
def test_run_uses_float32_in_its_steps_validation_previews_and_generated_clips(model, root, tmp_path):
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


@pytest.mark.parametrize("mode", ["frozen", "sharded"])
@pytest.mark.parametrize("name", tiny_bases.WAN_SIZES)
def test_time_embedding_under_autocast_equals_that_of_diffusers_in_float32(name, mode, tmp_path, monkeypatch):
    """The weights are drawn anew, because those of the file would survive a cast to bfloat16."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    config = ModelConfig(base=str(tiny_bases.write(name, tmp_path)), text=TextConfig(dtype="float32"))
    models = loading.build(config)
    for weight in models.dit.condition_embedder.parameters():
        torch.nn.init.normal_(weight, std=0.1)
    plain = copy.deepcopy(models.dit.condition_embedder)
    plain.__class__ = WanTimeTextImageEmbedding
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


def test_memory_forecasts_count_the_float32_parts(model, monkeypatch):
    recipe = two_steps(model, parallel=HALF)
    world = parallel.World(rank=0, size=1, device=CPU, group=None)
    workload = activations.Workload(Size(frames=9, height=256, width=256), 1, HALF, CPU)

    def forecast():
        models = loading.build(model)
        weights = memory.frozen_bytes(recipe, models, CPU)
        return weights, memory.of_video(recipe, models, world), activations.of_transformer(models, workload).stored

    published = forecast()
    monkeypatch.setattr(wan.AutoencoderKLWan, "computes_in_float32", False)
    monkeypatch.setattr(wan.Wan, "set_published_precision", lambda *_: None)
    extra_weights, extra_in_preview, extra_activations = (more - less for more, less in zip(published, forecast()))

    assert extra_weights == 2 * sum(weight.numel() for weight in loading.build(model).vae.parameters())
    assert extra_in_preview > extra_weights
    assert extra_activations > 0
