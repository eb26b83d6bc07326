"""Tests every base model on a tiny copy with random weights, which has the published classes and folder layout."""

import json
import re
import shutil
import sys
import threading
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import diffusers
import huggingface_hub
import numpy as np
import pytest
import torch
import transformers
from PIL import Image
from safetensors.torch import load_file

from tests.support import scene
from tests.support.tiers import slow_except
from tests.support.training import examples, ranks, tiny_bases
from worldreel.pipelines.export.publish import model as publishing_model
from worldreel.shared.errors import InputError
from worldreel.train import bases, loop
from worldreel.train.bases import base as base_of
from worldreel.train.bases import snapshot
from worldreel.train.config import Conditions, ModelConfig, Parallel, Size, TextConfig
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.encoding import latents
from worldreel.train.generate.sampling import Sampler, denoise
from worldreel.train.inputs.camera.condition import Camera
from worldreel.train.models import conditioning, dit, lora, world_model
from worldreel.train.run.preflight import checks as preflight
from worldreel.train.saved import loading, saving
from worldreel.train.step import parallel

SIZE = 32, 64
"""Pixels of a clip."""


@pytest.fixture(scope="module", params=slow_except(list(tiny_bases.PARTS), "cogvideox"))
def folder(request, tmp_path_factory) -> Path:
    return tiny_bases.write(request.param, tmp_path_factory.mktemp("base"))


def _config(folder: Path | str, **changes) -> ModelConfig:
    return ModelConfig(base=str(folder), text=TextConfig(dtype="float32"), **changes)


def _noisy(built: world_model.Models, count: int) -> torch.Tensor:
    height, width = (side // built.base.cell for side in SIZE)
    return torch.randn(count, 3, 2 * built.base.channels, height, width, generator=torch.Generator().manual_seed(2))


def _image(built: world_model.Models, count: int) -> torch.Tensor:
    pixels = torch.rand(count, *SIZE, 3, generator=torch.Generator().manual_seed(3))
    return built.base.image_condition(built.vae, pixels, 3, Noise(seed=0, positions=tuple(range(count))), blur=False)


def test_wan_text_encoder_loads_its_token_embeddings_from_the_shared_weight(tmp_path):
    """Wan stores only `shared.weight`, and its configuration says that no weights are tied."""
    folder = tmp_path / "text_encoder"
    stored = transformers.UMT5EncoderModel(transformers.UMT5Config(**tiny_bases.TEXT))
    stored.save_pretrained(folder)
    assert "encoder.embed_tokens.weight" not in load_file(folder / "model.safetensors")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"tie_word_embeddings": False}))

    loaded = base_of.pretrained(transformers.UMT5EncoderModel, tmp_path, "text_encoder", torch.float32)

    assert torch.equal(loaded.encoder.embed_tokens.weight, stored.shared.weight)


def test_preflight_rejects_a_video_size_that_the_base_model_would_crop(folder):
    recipe = ranks.recipe(model=_config(folder), sizes=(Size(frames=9, height=32, width=48),))
    cropped = bases.find(folder).side == 32
    with pytest.raises(InputError, match="the nearest is 9x32x64") if cropped else nullcontext():
        preflight.check_sizes(recipe)


def _plain_transformer(built: world_model.Models, folder: Path) -> Any:
    """The folder's transformer as diffusers loads it, with the folder's noise schedule."""
    plain = base_of.pretrained(built.base.transformer, folder, "transformer", torch.float32)
    plain.schedule = snapshot.read_json(folder, snapshot.SCHEDULER)
    return plain


def test_added_geometry_channels_keep_the_pretrained_rgb_output_and_get_gradients(folder):
    built = loading.build(_config(folder))
    plain = _plain_transformer(built, folder)
    noisy = _noisy(built, 2)
    image = _image(built, 2)
    text = built.context(["a red ball", ""], torch.rand(2, *SIZE, 3, generator=torch.Generator().manual_seed(1)))
    assert (text[0] - text[1]).abs().max() > 0

    t = torch.tensor([3, 900])
    with torch.no_grad():
        before = dit.predict(plain, noisy[:, :, : built.base.channels], image, text, t)
    after = dit.predict(built.dit, noisy, image, text, t)
    assert torch.equal(after[:, :, : built.base.channels], before)

    # The added weights start at zero, but must still get gradients.
    (after - 1).square().mean().backward()
    old = dict(plain.named_parameters())
    new = dict(built.dit.named_parameters())
    grown = [name for name in old if old[name].shape != new[name].shape]
    assert len(grown) == 3
    for name in grown:
        is_added = new[name] == 0
        assert is_added.sum() == new[name].numel() - old[name].numel()
        assert new[name].grad[is_added].abs().max() > 0


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [0, 2])
def test_camera_conditioning_starts_as_a_no_op_is_trainable_and_survives_saving(folder, tmp_path, lora_rank):
    conditions = Conditions(camera=Camera())
    plain = loading.build(_config(folder))
    steered = loading.build(_config(folder, conditions=conditions, lora_rank=lora_rank))
    batch = sample.collate([targets.from_clip(scene.tiny("orbit"), 9, *SIZE)])
    noise = Noise(seed=0, positions=(0,))
    inputs = conditioning.Inputs(first=sample.normalize_rgb(batch.rgb[:, 0]), prompts=["a red ball"])
    with_path = replace(inputs, values={"camera": Camera().from_batch(batch)})

    def predict(models, model_inputs):
        channels, text = conditioning.assemble(models, model_inputs, 3, noise, blur=False)
        return dit.predict(models.dit, _noisy(models, 1), channels, text, torch.tensor([500]))

    lora.trainable(steered.dit).requires_grad_(True)
    before = predict(plain, inputs).detach()
    predicted = predict(steered, with_path)
    assert torch.allclose(predicted, before, atol=1e-5)

    # The camera's input channels are trained, also with LoRA.
    weight = steered.dit.get_submodule(steered.base.input_layer).weight
    assert any(weight is trained for trained in lora.trainable(steered.dit).parameters())
    start = steered.base.channels + steered.base.image_channels
    ray_channels = slice(start, start + Camera.channels)
    (gradient,) = torch.autograd.grad(predicted.square().mean(), weight)
    assert gradient[:, ray_channels].abs().max() > 0

    # Once they are nonzero, the saved model reacts to a camera path, and is unchanged without one.
    torch.nn.init.normal_(weight.data[:, ray_channels], std=0.1)
    saving.save(steered, tmp_path)
    with torch.no_grad():
        loaded = loading.load(tmp_path)
        assert (predict(loaded, with_path) - before).abs().max() > 0.01
        assert torch.allclose(predict(loaded, with_path), predict(steered, with_path), atol=1e-4)
        assert torch.allclose(predict(loaded, inputs), before, atol=1e-4)
        assert torch.allclose(predict(loading.build(_config(tmp_path)), inputs), before, atol=1e-4)


def _generate_with_diffusers(folder: Path, image: np.ndarray, noise: torch.Tensor, frames: int) -> Any:
    """Generates a video from a saved model with diffusers alone, while our top-level packages cannot be imported."""
    packages = ("worldreel", "annotate", "curate", "pipelines", "shared", "train")
    with pytest.MonkeyPatch.context() as patch:
        for name in [*packages, *(name for name in sys.modules if name.partition(".")[0] in packages)]:
            patch.setitem(sys.modules, name, None)  # importing it fails
        pipeline = diffusers.DiffusionPipeline.from_pretrained(folder, trust_remote_code=True)
        return pipeline(
            image=Image.fromarray(image),
            prompt="a red ball",
            height=len(image),
            width=len(image[0]),
            num_frames=frames,
            latents=noise if pipeline.axis == 2 else noise.transpose(1, 2),
            num_inference_steps=4,
            output_type="pt",
        )


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # theirs are not ours to fix
def test_each_base_model_trains_publishes_and_generates_the_same_video_in_diffusers(
    folder, root, tmp_path, monkeypatch
):
    """Training is stopped and resumed once. Both samplers start from the same noise, with the default guidance."""
    monkeypatch.delattr("worldreel.train.extensions.Slot.get")  # a published base needs no experiment
    recipe = ranks.recipe(model=_config(folder), sizes=(Size(frames=9, height=SIZE[0], width=SIZE[1]),))
    stop = threading.Event()
    stop.set()
    assert loop.train(recipe, str(root), str(tmp_path / "run"), stop).step == 1
    assert loop.train(recipe, str(root), str(tmp_path / "run")).finished

    # The published model keeps the base's licence and noise schedule.
    publishing_model.publish(str(tmp_path / "run"), str(tmp_path / "model"))
    card = (tmp_path / "model" / "README.md").read_text()
    assert "licence of the videos it was trained on" in card
    assert "\nlicense: other\n" in card
    assert (tmp_path / "model" / "LICENSE").read_text() == "the terms of the base"
    assert str(folder) not in (tmp_path / "model" / "transformer" / "config.json").read_text()
    trained = loading.load(tmp_path / "model")
    is_cogvideox = isinstance(trained.base, bases.CogVideoX)
    assert ("makers of CogVideoX" in card) == is_cogvideox
    assert is_cogvideox or trained.base.scheduler(trained.dit).config.flow_shift == 5

    video_sizes = [(9, *SIZE)]
    if is_cogvideox:  # its learned position embeddings fit only one size
        video_sizes += [(17, *SIZE), (9, *SIZE[::-1])]
    for frames, *size in video_sizes:
        rgb = sample.image(scene.tiny("orbit").rgb[0], *size)
        with torch.no_grad():
            z0 = denoise(trained, rgb, "a red ball", frames, Sampler(steps=4, seed=5))
        noise = Noise(seed=5, positions=(0,)).normal("start", tuple(z0.shape[1:]), rgb)
        output = _generate_with_diffusers(tmp_path / "model", ((rgb + 1) * 127.5).round().byte().numpy(), noise, frames)
        for name, half in zip(("frames", "geometry"), z0.split(trained.base.channels, dim=2)):
            ours = (latents.decode(trained.vae, half) / 2 + 0.5).clamp(0, 1).movedim(-1, 2)
            assert (getattr(output, name) - ours).abs().mean() < 1e-4


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("geometry_latent", [True, False])
def test_camera_conditioned_model_without_a_path_generates_the_same_video_in_diffusers(
    folder, tmp_path, geometry_latent
):
    steered = loading.build(_config(folder, conditions=Conditions(camera=Camera()), geometry_latent=geometry_latent))
    torch.nn.init.normal_(steered.dit.get_submodule(steered.base.input_layer).weight, std=0.1)
    saving.save(steered, tmp_path)
    rgb = sample.image(scene.tiny("orbit").rgb[0], *SIZE)

    with torch.no_grad():
        z0 = denoise(steered, rgb, "a red ball", 9, Sampler(steps=4, seed=5))
    noise = Noise(seed=5, positions=(0,)).normal("start", tuple(z0.shape[1:]), rgb)
    output = _generate_with_diffusers(tmp_path, ((rgb + 1) * 127.5).round().byte().numpy(), noise, 9)

    ours = latents.decode(steered.vae, z0[:, :, : steered.base.channels]) / 2 + 0.5
    assert (output.frames - ours.clamp(0, 1).movedim(-1, 2)).abs().mean() < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "change", "sentence"),
    [
        ("model_index.json", {"_class_name": "CogVideoXFunControlPipeline"}, "is a model for CogVideoXFunControl"),
        ("scheduler/scheduler_config.json", {"prediction_type": "epsilon"}, "has prediction_type=epsilon"),
        ("transformer/config.json", {"num_layers": 3}, "lacks weights"),
        ("transformer/config.json", {"num_layers": 1}, "has unknown weights"),
    ],
)
def test_loading_rejects_an_unsupported_pipeline_or_scheduler_and_mismatched_weights(tmp_path, file, change, sentence):
    saving.save(examples.built(geometry_latent=False), tmp_path)
    (tmp_path / file).write_text(json.dumps(json.loads((tmp_path / file).read_text()) | change))
    with pytest.raises(InputError, match=sentence):
        loading.load(tmp_path)


def test_model_built_on_the_meta_device_has_the_real_noise_schedule(folder):
    with torch.device("meta"):
        empty = loading.build(_config(folder))
    assert torch.equal(empty.alpha_bar, loading.build(_config(folder)).alpha_bar)


def test_transformer_with_an_extra_mask_channel_is_rejected():
    """The layout of CogVideoX-Fun."""
    config = dict(tiny_bases.PARTS["cogvideox"]()["transformer"].config, in_channels=33, _use_default_values=[])
    with pytest.raises(InputError, match="has 33 input and 16 output channels"):
        dit.widen(diffusers.CogVideoXTransformer3DModel.from_config(config))


def test_base_model_loads_offline_from_the_hub_cache(folder, tmp_path, monkeypatch):
    """All tests run with HF_HUB_OFFLINE. The cache holds only files that `tools weights fetch --training` asks for."""
    cached = tmp_path / "models--someone--base"
    revision = "0" * 40
    for part in snapshot.PARTS:
        if (folder / part).exists():
            shutil.copytree(folder / part, cached / "snapshots" / revision / part)
    (cached / "refs").mkdir()
    (cached / "refs" / "main").write_text(revision)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))

    by_name = loading.build(_config("someone/base"))
    by_folder = loading.build(_config(folder))

    image = torch.zeros(1, *SIZE, 3)
    assert torch.equal(by_name.context(["a red ball"], image), by_folder.context(["a red ball"], image))
    assert torch.equal(by_name.dit.proj_out.weight, by_folder.dit.proj_out.weight)


@pytest.mark.parametrize(
    "options",
    [
        {"size": {"shortest_edge": 32}},
        {"size": {"height": 32, "width": 32}},
        {"size": {"height": 32, "width": 32}, "do_center_crop": False},
    ],
)
def test_wan_preprocesses_the_first_frame_like_clip_image_processor(options):
    encoder = tiny_bases.PARTS["wan-2.1"]()["image_encoder"]
    processor = transformers.CLIPImageProcessor(crop_size=32, **options)
    rgb = scene.tiny("orbit").rgb[0, :32]
    encoder_inputs = []
    encoder.register_forward_pre_hook(lambda _, inputs: encoder_inputs.append(inputs[0]))
    extra_parts = {"image_encoder": encoder, "image_processor": processor}

    bases.Wan().context(torch.zeros(1, 4, 32), extra_parts, sample.normalize_rgb(torch.tensor(rgb))[None])

    expected = processor(Image.fromarray(rgb), return_tensors="pt")["pixel_values"]
    assert (encoder_inputs[0] - expected).abs().mean() < 0.01


def test_freezing_to_bfloat16_keeps_the_fp32_modules_of_diffusers_in_float32():
    transformer = tiny_bases.PARTS["wan-2.1"]()["transformer"]
    table = transformer.rope.freqs_cos.clone()

    parallel.freeze(transformer, Parallel(precision="bfloat16"), torch.device("cpu"))

    assert torch.equal(transformer.rope.freqs_cos, table)
    assert transformer.blocks[0].scale_shift_table.dtype == torch.float32
    assert transformer.condition_embedder.time_embedder.linear_1.weight.dtype == torch.float32
    assert transformer.blocks[0].attn1.to_q.weight.dtype == transformer.dtype == torch.bfloat16


def test_generic_trainer_code_does_not_mention_cogvideox_or_wan():
    """Only the folders `bases`, `config` and `experiments` may."""
    root = Path(loop.__file__).parent
    files = [path for path in root.rglob("*.py") if {"bases", "config", "experiments"}.isdisjoint(path.parts[-3:])]
    named = {path.name for path in files if re.search(r"cogvideo|\bwan\b", path.read_text(), re.IGNORECASE)}
    assert named == set()


def test_base_model_with_a_second_transformer_is_rejected(tmp_path):
    """Wan 2.2 A14B has one. The 5B model lists `transformer_2` too, but leaves it empty and is accepted."""
    tiny_bases.PARTS["wan-2.1"]()["transformer"].save_config(tmp_path / "transformer")
    index = {"_class_name": "WanImageToVideoPipeline", "transformer": ["diffusers", "WanTransformer3DModel"]}
    (tmp_path / "model_index.json").write_text(json.dumps(index | {"transformer_2": [None, None]}))
    assert isinstance(bases.find(tmp_path), bases.Wan)
    (tmp_path / "model_index.json").write_text(json.dumps(index | {"transformer_2": index["transformer"]}))
    with pytest.raises(InputError, match="has a part `transformer_2`, which worldreel cannot load"):
        loading.build(_config(tmp_path))


def test_empty_base_folder_is_reported_as_lacking_a_transformer(tmp_path):
    with pytest.raises(InputError, match="no transformer in the diffusers layout"):
        loading.build(_config(tmp_path))
