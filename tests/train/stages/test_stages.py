"""Tests which weights each training stage updates, and how each sample contributes to its losses."""

import shutil
from dataclasses import replace
from functools import cache
from typing import get_args
from unittest.mock import patch

import pytest
import torch
from pydantic import TypeAdapter

from tests.support import scene
from tests.support.training import examples
from worldreel.pipelines.evaluate.experiments.arms import ARMS
from worldreel.shared.config import Config
from worldreel.shared.errors import InputError
from worldreel.train import stages
from worldreel.train.config import (
    SIZES,
    Autoencoder,
    Decoder,
    Generator,
    Joint,
    ModelConfig,
    Rendering,
    SelfSupervised,
    Stage,
)
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.encoding import latents
from worldreel.train.loss import LATENT
from worldreel.train.models.world_model import Models
from worldreel.train.saved import loading, saving

ALL = (Autoencoder(), Generator(), Decoder(), Joint(), SelfSupervised(), Rendering(), Rendering(latent_weight=1.0))
VARIANTS = (Decoder(trains="motion_branch"), Decoder(trains="motion_blend"), Joint(freeze_backbone=True))
NOISE = Noise(seed=0, positions=(4, 5))


@cache
def _batch(*kinds: str) -> sample.Batch:
    """Nothing here depends on the size."""
    return sample.collate([targets.from_clip(scene.tiny(kind), 9, 16, 48) for kind in kinds])


@cache
def _models(motion_branch: int = 0) -> Models:
    """Builds a tiny model and perturbs its zero-initialized weights, which would otherwise block gradients."""
    decoder = SIZES["tiny"].changed(motion_branch=motion_branch)
    built = loading.build(ModelConfig(seed=3, renderer=True, decoder=decoder))
    with torch.no_grad():
        for weight in (*built.dit.proj_out.parameters(), *built.renderer.parameters()):
            weight += 0.02 * torch.randn(weight.shape, generator=torch.Generator().manual_seed(0))
    return built


def _gradients(stage: Config, models: Models, batch: sample.Batch, noise: Noise, **options) -> dict[str, torch.Tensor]:
    """Backpropagates a training stage's total loss, and returns the gradients by parameter name."""
    networks = torch.nn.ModuleDict(
        {"dit": models.dit, "dpt": models.dpt, "vae": models.vae, "renderer": models.renderer}
    )
    networks.requires_grad_(False).zero_grad(set_to_none=True)
    for module in stages.trainable(stage, models).values():
        module.requires_grad_(True)

    stages.loss(stage, models, batch, noise, **options)["total"].backward()
    gradients = {name: value.grad for name, value in networks.named_parameters() if value.grad is not None}
    networks.requires_grad_(False)
    return gradients


@pytest.mark.parametrize("stage", ALL, ids=lambda stage: stage.kind)
def test_each_training_stage_gives_finite_gradients_to_exactly_its_trainable_networks(stage):
    models = _models()
    batch = _batch("many_moving", "orbit")

    gradients = _gradients(stage, models, batch, NOISE)

    trained = {part.split(".")[0] for part in stages.trainable(stage, models)}
    assert {name.split(".")[0] for name in gradients} == trained
    assert all(torch.isfinite(value).all() for value in gradients.values())
    for part in trained:
        assert any(value.any() for name, value in gradients.items() if name.startswith(part))


@pytest.mark.parametrize("stage", [*ALL, *VARIANTS], ids=lambda stage: stage.kind)
def test_each_stage_does_what_its_options_declare(stage):
    """The rest of the trainer goes by the declarations, so compare them with what a forward pass really uses."""
    models = _models(motion_branch=8)
    with patch.object(Models, "context", autospec=True, side_effect=Models.context) as context, torch.no_grad():
        losses = stages.loss(stage, models, _batch("orbit"), Noise(seed=0, positions=(0,)))
    modules = stages.trainable(stage, models)

    assert stage.networks == {name.partition(".")[0] for name in modules}
    assert stage.needs_prompts == context.called
    assert (stage.denoising is not None) == ("diffusion_rgb" in losses)
    assert stage.supervises_decoder == bool(modules.keys() & {"dpt", "dpt.heads"})
    assert (stages.objective_of(stage).decoder_losses is not None) == ("dpt" in stage.networks)


@pytest.mark.parametrize("stage", ALL, ids=lambda stage: stage.kind)
def test_only_a_stage_that_reads_cached_latents_can_do_without_the_videos(stage):
    models = _models()
    batch = _batch("many_moving", "orbit")
    with torch.no_grad():
        cached = replace(
            batch, encoded=latents.encode_batch(models.vae, batch, models.config.latent, models.base.image_latent)
        )
        blanked = replace(cached, rgb=torch.cat((batch.rgb[:, :1], batch.rgb[:, 1:] * 0), dim=1), flow=batch.flow * 0)
        first, second = (stages.loss(stage, models, variant, NOISE)["total"] for variant in (cached, blanked))

    assert stage.reads_cached_latents == torch.equal(first, second)


def test_every_kind_of_stage_is_tested():
    assert {type(stage) for stage in ALL} == set(get_args(get_args(Stage)[0]))


@pytest.mark.slow
@pytest.mark.parametrize("stage", ALL, ids=lambda stage: stage.kind)
def test_sample_with_zero_weight_does_not_affect_the_gradients(stage):
    models = _models()
    batch = _batch("many_moving", "orbit")
    original = replace(batch, weight=torch.tensor([1.0, 0.0]))
    altered = replace(original, rgb=original.rgb.clone(), scene_flow=original.scene_flow.clone())
    altered.rgb[1] ^= 255
    altered.scene_flow[1] += 3

    first, second = (_gradients(stage, models, variant, NOISE) for variant in (original, altered))

    assert all(torch.equal(first[name], second[name]) for name in first)


@pytest.mark.parametrize("stage", [Generator(), Joint()], ids=lambda stage: stage.kind)
def test_losses_are_the_same_for_a_whole_batch_and_summed_over_micro_batches(stage):
    models = _models()
    batch = _batch("many_moving", "orbit")

    together = stages.loss(stage, models, batch, NOISE)
    alone = [
        stages.loss(stage, models, _batch(kind), Noise(seed=0, positions=(position,)), torch.tensor(2.0))
        for kind, position in (("many_moving", 4), ("orbit", 5))
    ]

    for name, value in together.items():
        assert value.item() == pytest.approx(sum(losses[name].item() for losses in alone), rel=1e-4, abs=1e-6)


@pytest.mark.slow
def test_batch_of_placeholder_samples_has_zero_loss():
    empty = sample.collate([targets.placeholder(9, 16, 48, id="a"), targets.placeholder(9, 16, 48, id="b")])
    for stage in ALL:
        assert all(value.item() == 0 for value in stages.loss(stage, _models(), empty, NOISE).values())


def test_joint_loss_is_the_weighted_sum_of_diffusion_geometry_and_regularization_losses():
    """The weights are those of equation 4 of the paper."""
    models = _models()
    batch = _batch("many_moving")
    noise = Noise(seed=0, positions=(4,))

    losses = stages.loss(Joint(weigh_by_signal=False), models, batch, noise)

    dpt = (
        losses["depth"]
        + losses["points"]
        + losses["cameras"]
        + losses["mask"]
        + 5 * losses["scene_flow"]
        + losses["sky"]
    )
    pixels = (480 * 720) ** 0.5  # of the paper, which adds up norms
    reg = 12 / pixels * losses["depth_consistency"] + losses["smooth_flow"] / pixels
    diffusion = losses["diffusion_rgb"] + losses["diffusion_geometry"]
    assert losses["total"].item() == pytest.approx((diffusion + 0.1 * dpt + 0.5 * reg).item(), rel=1e-5)

    # By default, the geometry terms are also multiplied by alpha_bar.
    signal = models.alpha_bar[noise.times(1000, torch.zeros(()))].item()
    weighed = stages.loss(Joint(), models, batch, noise)["total"].item()
    assert weighed == pytest.approx((diffusion + signal * (0.1 * dpt + 0.5 * reg)).item(), rel=1e-5)


def test_geometry_losses_backpropagate_to_the_transformer_through_a_frozen_decoder_backbone():
    models = _models()
    batch = _batch("many_moving", "orbit")
    frozen = Joint(freeze_backbone=True, weigh_by_signal=False)

    with_geometry = _gradients(frozen, models, batch, NOISE)
    without = _gradients(frozen.changed(dpt_weight=0.0, reg_weight=0.0), models, batch, NOISE)

    transformer_names = [name for name in with_geometry if name.startswith("dit.")]
    assert any(not torch.equal(with_geometry[name], without[name]) for name in transformer_names)
    assert not any(name.startswith("dpt.backbone") for name in with_geometry)
    assert any(name.startswith("dpt.heads") for name in with_geometry)


def test_clip_without_depth_labels_trains_only_the_rgb_diffusion_loss():
    models = _models()
    batch = _batch("orbit")
    unlabeled = replace(batch, has_depth=torch.tensor([False]))

    losses = stages.loss(Generator(), models, unlabeled, Noise(seed=0, positions=(0,)))
    assert losses["diffusion_geometry"] == 0
    assert losses["diffusion_rgb"] > 0

    # The unused depth and flow values must not leak into the RGB loss.
    altered = replace(unlabeled, depth=unlabeled.depth / 2 + unlabeled.depth.square(), flow=-unlabeled.flow)
    assert (
        stages.loss(Generator(), models, altered, Noise(seed=0, positions=(0,)))["diffusion_rgb"]
        == losses["diffusion_rgb"]
    )


def test_nan_loss_makes_every_gradient_non_finite():
    """Reading the loss would stall a GPU, so the error must show in the gradient norm at the end of the step."""
    models = _models()
    batch = _batch("orbit")
    nan_batch = replace(batch, scene_flow=torch.full_like(batch.scene_flow, float("nan")))
    gradients = _gradients(Decoder(), models, nan_batch, Noise(seed=0, positions=(0,)))
    assert not any(torch.isfinite(value).all() for value in gradients.values())


@pytest.mark.slow
@pytest.mark.parametrize("name", ARMS)
def test_every_ablation_variant_has_a_finite_loss_and_uses_its_configured_latent(name):
    arm = ARMS[name]
    models = examples.built(geometry_latent=arm.geometry_latent)
    batch = _batch("many_moving", "orbit")

    for stage in arm.stages:
        losses = stages.loss(stage, models, batch, NOISE)
        assert torch.isfinite(losses["total"])
        assert ("diffusion_geometry" in losses) == (arm.geometry_latent and stage.kind in ("generator", "joint"))
    assert models.dpt.config.reads == ("geometry" if arm.geometry_latent else "rgb")


def test_stage_configs_survive_serialization():
    adapter = TypeAdapter(Stage)
    for stage in ALL:
        assert adapter.validate_python(stage.model_dump()) == stage


def test_stages_declare_the_labels_that_they_read():
    assert all(stage.parts >= LATENT for stage in ALL)
    assert "key_flow" in SelfSupervised().parts
    assert "motion.key_scene_flow" not in SelfSupervised().parts


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [0, 2])
def test_saved_and_reloaded_model_has_the_same_config_and_loss(tmp_path, lora_rank):
    models = loading.build(ModelConfig(lora_rank=lora_rank))
    saving.save(models, tmp_path)
    loaded = loading.load(tmp_path)

    batch = _batch("many_moving", "orbit")
    assert loaded.config == models.config
    first, second = (stages.loss(Joint(), model, batch, NOISE)["total"] for model in (models, loaded))
    assert first.item() == pytest.approx(second.item(), rel=1e-6)


def test_diffusers_loads_the_vae_and_the_scheduler_of_a_saved_model(tmp_path):
    from diffusers.models.autoencoders.autoencoder_kl_cogvideox import AutoencoderKLCogVideoX
    from diffusers.schedulers.scheduling_ddim_cogvideox import CogVideoXDDIMScheduler

    saving.save(examples.built(), tmp_path)

    vae = AutoencoderKLCogVideoX.from_pretrained(tmp_path, subfolder="vae", low_cpu_mem_usage=False)
    scheduler = CogVideoXDDIMScheduler.from_pretrained(tmp_path, subfolder="scheduler")

    assert vae.config.scaling_factor == 0.7
    assert torch.allclose(scheduler.alphas_cumprod.double(), examples.built().alpha_bar, atol=1e-7)


def test_loading_rejects_a_folder_without_model_options_or_transformer(tmp_path):
    with pytest.raises(InputError, match=r"model\.yaml: is missing"):
        loading.load(tmp_path)
    saving.save(examples.built(), tmp_path)
    shutil.rmtree(tmp_path / "transformer")
    with pytest.raises(InputError, match=r"transformer/\*\.safetensors: is missing"):
        loading.load(tmp_path)


def test_building_rejects_an_empty_base_folder(tmp_path):
    with pytest.raises(InputError, match="no transformer in the diffusers layout"):
        loading.build(ModelConfig(base=str(tmp_path)))
