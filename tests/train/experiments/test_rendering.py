"""The renderer warps the first frame through the generated geometry."""

# pyright: reportOptionalMemberAccess=false
# generated clips have all labels

from dataclasses import replace

import numpy as np
import pytest
import torch
from pydantic import ValidationError

from tests.support import scene
from tests.support.training import examples
from worldreel.shared import camera
from worldreel.shared.config import load
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import warp
from worldreel.shared.video import photo
from worldreel.train import stages
from worldreel.train.config import ModelConfig, Parallel, Rendering
from worldreel.train.config.model import SHIPPED
from worldreel.train.data import sample
from worldreel.train.data.noise import Noise
from worldreel.train.experiments import splatting
from worldreel.train.experiments.recipes import ROOMS_RENDERER, TINY
from worldreel.train.experiments.renderer import losses
from worldreel.train.experiments.renderer.network import Renderer
from worldreel.train.generate.sampling import Sampler, denoise, generate, start_decoding
from worldreel.train.saved import loading, saving
from worldreel.train.step import parallel

SAMPLER = Sampler(steps=1, guidance=1.0)


def test_splatting_with_true_geometry_reproduces_the_colors_and_depth_of_later_frames():
    batch = examples.batch("orbit")
    static = splatting.splat(batch.points[:, :1], ~batch.dynamic[:, 0], batch.world_from_cam, batch.intrinsics)
    keys = batch.rgb[:, ::4].float() / 255
    seen = (static.coverage > 0.7) & ~batch.dynamic
    assert seen[0, -1].float().mean() > 0.6

    def errors(uv):
        return (warp.sample(keys[:, :1].expand_as(keys), uv) - keys)[seen].abs().amax(-1).quantile(0.8)

    assert errors(static.source_uv()) < 0.1
    assert errors(static.source_uv()) < 0.5 * errors(static.source_uv() - static.flow)
    assert (static.log_z - batch.key_depth.log())[seen].abs().quantile(0.8) < 0.03


def test_splatting_lets_near_points_occlude_far_ones():
    """A strip at half the wall's distance passes in front of it, as the camera moves sideways."""
    z = torch.full((1, 16, 32), 2.0)
    intrinsics = torch.tensor([[[32.0, 32, 16, 8]]])
    path = torch.eye(4)[None, None]
    z[..., 16:24] = 1
    path[..., 0, 3] = 0.25
    points = camera.unproject(camera.pixel_centers(16, 32, like=z), z, intrinsics)

    layer = splatting.splat(points[None], z > 0, path, intrinsics)

    assert layer.flow[0, 0, :, 8:16, 0].allclose(torch.tensor(8.0))
    assert layer.flow[0, 0, :, :7, 0].allclose(torch.tensor(4.0))


def test_untrained_renderer_reproduces_the_clip_when_given_ground_truth_geometry():
    batch = examples.batch("orbit")
    latent = torch.zeros(1, 3, 32, 6, 8)
    video = sample.normalize_rgb(batch.rgb)

    with torch.no_grad():
        geometry, rendered = Renderer(32, 8, 4)(video[:, 0], latent, torch.zeros_like(video), examples.truth(batch))

    assert geometry.depth.allclose(batch.key_depth[:, 0])
    assert (rendered.video - video).abs().median() < 0.5 * (video[:, :1] - video).abs().median()
    moves = rendered.dynamic_logit[:, ::4] > 0
    assert (moves & batch.dynamic).sum() > 0.7 * (moves | batch.dynamic).sum()
    at_rest = replace(geometry, motion=0 * geometry.motion, camera=geometry.camera[:, :1].expand_as(geometry.camera))
    assert losses._track_loss(geometry, batch) < 0.25 * losses._track_loss(at_rest, batch)


@pytest.mark.slow
def test_renderer_losses_decrease_when_training_on_one_clip():
    models = loading.build(ModelConfig(renderer=True))
    batch = examples.batch("orbit")
    for frozen in models.frozen(["renderer"]):
        frozen.requires_grad_(False)
    adam = torch.optim.Adam(models.renderer.parameters(), 3e-4)

    history = []
    for _ in range(8):
        adam.zero_grad()
        history.append(stages.loss(Rendering(), models, batch, Noise(seed=0, positions=(0,))))
        history[-1]["total"].backward()
        adam.step()

    assert all(history[-1][name] < history[0][name] for name in ("depth", "mask", "motion", "tracks"))


def test_model_with_a_2x_renderer_generates_at_the_upscaled_size_and_rejects_invalid_sizes():
    models = examples.built(renderer=True, detail=2)
    image = scene.tiny("orbit").rgb[0]

    clip = generate(models, image, "a room", frames=17, height=32, width=64, steps=1, guidance=1.0)

    assert clip.shape == (17, 32, 64)
    assert clip.motion.key_scene_flow.shape == (4, 32, 64, 3)
    with pytest.raises(InputError, match=r"16N \+ 1 frames.* the nearest is 17x64x64"):
        generate(models, image, "a room", frames=9, height=48, width=64)


def test_recipe_with_a_2x_renderer_rejects_other_training_stages():
    with pytest.raises(ValidationError, match="only the stage `renderer` can be trained"):
        ROOMS_RENDERER.changed(phases=TINY.phases)


@pytest.mark.slow
def test_renderer_makes_the_input_image_the_first_frame_and_leaves_depth_unchanged(tmp_path):
    image = scene.tiny("orbit").rgb[0]
    models = examples.built(renderer=True)
    saving.save(models, tmp_path)

    def generate_clip(model, sampler):
        first = sample.image(image, 48, 64)
        return start_decoding(model, denoise(model, first, "a room", 9, sampler), first, "a room", sampler)()

    with torch.no_grad():
        rendered, reloaded = (generate_clip(model, SAMPLER) for model in (models, loading.load(tmp_path)))
        unrendered = generate_clip(models, replace(SAMPLER, render=False))

    assert np.array_equal(rendered.rgb[0], image)
    assert np.array_equal(rendered.rgb, reloaded.rgb)
    assert not np.array_equal(unrendered.rgb[0], image)
    assert np.array_equal(unrendered.depth.z, rendered.depth.z)


@pytest.mark.slow
@pytest.mark.parametrize("renderer", [False, True])
def test_generation_in_bfloat16_gives_nearly_the_depth_and_flow_of_float32(renderer):
    """Uses the included model, with and without an untrained renderer."""
    config = load(ModelConfig, SHIPPED / "model" / "model.yaml")
    half = Parallel(precision="bfloat16")
    with_renderer = config.changed(base=str(SHIPPED / "model"), renderer=True, detail=2, warp=False, upscale=1)
    models = loading.build(with_renderer) if renderer else loading.load(SHIPPED / "model")
    image = photo.read(str(SHIPPED / "room.png"))
    size = ROOMS_RENDERER.sizes[0].model_dump()

    exact = generate(models, image, "the camera orbits left", **size, steps=1, guidance=1.0)
    for module in models.modules:
        parallel.freeze(module, half, models.device)
    with parallel.precision(half, models.device):
        rounded = generate(models, image, "the camera orbits left", **size, steps=1, guidance=1.0)

    assert np.median(np.abs(rounded.depth.z / exact.depth.z - 1)) < 0.01
    assert np.median(np.abs(rounded.flow.forward - exact.flow.forward)) < 0.05
