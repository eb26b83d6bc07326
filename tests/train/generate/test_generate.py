"""Generation gives every output that the paper lists, and interpolates the labels between latent frames."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
import torch

from tests.support import scene
from tests.support.command import worldreel
from tests.support.training import corpus, examples, ranks
from worldreel.shared import shards
from worldreel.shared.clip import Clip
from worldreel.shared.errors import InputError
from worldreel.train import loop
from worldreel.train.config import LatentConfig
from worldreel.train.data import sample, stream
from worldreel.train.encoding.geometry import geometry_video
from worldreel.train.experiments import matching
from worldreel.train.experiments.recipes import TINY
from worldreel.train.generate import outputs
from worldreel.train.generate.sampling import Sampler, denoise, generate
from worldreel.train.models import world_model

SIZE = {"frames": 17, "height": 48, "width": 64}


def _generate_clip(seed: int = 1, **config):
    image = scene.tiny("orbit").rgb[0]
    return generate(examples.built(**config), image, "a room", steps=3, guidance=2.0, seed=seed, **SIZE)


def test_generated_clip_has_all_labels_and_round_trips_through_a_shard(tmp_path):
    clip = _generate_clip()

    assert clip.shape == (17, 48, 64)
    assert clip.caption == "a room"
    assert clip.depth.valid.all()
    assert clip.flow.forward.shape == (16, 48, 64, 2)
    assert clip.key_flow.forward.shape == (4, 48, 64, 2)
    assert clip.motion.key_scene_flow.shape == (4, 48, 64, 3)
    assert clip.pointmap().shape == (17, 48, 64, 3)
    assert np.array_equal(clip.cameras.world_from_cam[0], np.eye(4))
    assert not clip.motion.key_scene_flow[~clip.motion.dynamic[:-1:4]].any()

    shards.write_shard(
        str(tmp_path), "made", [(clip.id, shards.encode(clip, shards.Store(codec="plain")), shards.index_row(clip))]
    )
    (restored,) = shards.read_clips(str(tmp_path))
    assert np.array_equal(restored.depth.z, clip.depth.z)


@pytest.mark.slow
def test_generation_is_reproducible_for_a_seed_and_differs_between_seeds():
    first = _generate_clip()
    same = _generate_clip()
    other = _generate_clip(seed=2)

    assert first.id == same.id
    assert np.array_equal(first.rgb, same.rgb)
    assert np.array_equal(first.depth.z, same.depth.z)
    assert other.id != first.id
    assert not np.array_equal(first.rgb, other.rgb)


def test_dpm_sampler_is_finite_reproducible_and_different_from_ddim():
    image = sample.image(scene.tiny("orbit").rgb[0], 48, 64)
    options = {"steps": 3, "guidance": 1.0}

    ddim, dpm, dpm_again, dpm_other_seed = (
        denoise(examples.built(), image, "", 9, Sampler(method=method, seed=seed, **options))
        for method, seed in (("ddim", 1), ("dpm", 1), ("dpm", 1), ("dpm", 2))
    )

    assert torch.isfinite(dpm).all()
    assert torch.equal(dpm, dpm_again)
    assert not torch.equal(dpm, dpm_other_seed)
    assert not torch.allclose(dpm, ddim)


def test_rgb_only_model_generates_no_flow_and_depth_only_in_every_fourth_frame():
    clip = _generate_clip(geometry_latent=False)
    assert clip.flow is None
    assert clip.depth.valid.all((1, 2)).tolist() == [t % 4 == 0 for t in range(17)]


def test_generation_rejects_an_invalid_size_and_names_the_nearest_valid_one():
    with pytest.raises(InputError, match="nearest is 17x48x64"):
        generate(examples.built(), scene.tiny("orbit").rgb[0], "", frames=15, height=48, width=64)


@pytest.mark.parametrize("kind", ["orbit", "many_moving"])
def test_perfect_predictions_at_latent_frames_interpolate_to_the_ground_truth_labels(kind):
    clip = scene.tiny(kind)
    batch = examples.batch(kind)
    video, _ = geometry_video(batch, LatentConfig())
    unlabeled = Clip(id="x", rgb=clip.rgb, fps=8.0, source="scene", frames=np.arange(9))

    generated = outputs.annotate(unlabeled, outputs.at_latent_frames(examples.truth(batch)), video[0], 0.01)

    scale = batch.scale.item()
    log_depth_error = np.abs(np.log(generated.depth.z * scale / clip.depth.z))
    assert log_depth_error[::4].max() < 1e-3
    assert np.median(log_depth_error) < 1e-3
    assert np.quantile(log_depth_error, 0.95) < 0.2  # between latent frames, what moved is fitted only roughly

    assert np.abs(generated.cameras.world_from_cam[::4, :3, :3] - clip.cameras.world_from_cam[::4, :3, :3]).max() < 1e-5
    translation_error = generated.cameras.world_from_cam[:, :3, 3] * scale - clip.cameras.world_from_cam[:, :3, 3]
    assert np.abs(translation_error).max() < 0.02

    assert np.median(np.abs(generated.key_flow.forward - clip.key_flow.forward)) < 0.01
    ratio = np.linalg.norm(generated.flow.forward, axis=-1).mean() / np.linalg.norm(clip.flow.forward, axis=-1).mean()
    assert 0.85 < ratio < 1.15

    assert np.array_equal(generated.motion.dynamic[::4], clip.motion.dynamic[::4])
    generated_mask, true_mask = (labeled.motion.dynamic[[1, 2, 3, 5, 6, 7]] for labeled in (generated, clip))
    assert (generated_mask & true_mask).sum() > 0.925 * (
        generated_mask | true_mask
    ).sum()  # .89 and .91 if the latent frames' masks stood still
    assert generated.scores["points_gap"] < 1e-4


def test_object_matching_recovers_the_scene_flow_if_the_decoder_predicts_none():
    clip = scene.tiny("lateral")
    batch = examples.batch("lateral")
    unlabeled = Clip(id="x", rgb=clip.rgb, fps=8.0, source="scene", frames=np.arange(9))
    truth = examples.truth(batch)
    resting = outputs.at_latent_frames(replace(truth, scene_flow=torch.zeros_like(truth.scene_flow)))

    # Without matching, the decoder's zero scene flow is kept.
    unmatched = outputs.annotate(unlabeled, resting, None, 0.01).motion
    assert unmatched.key_scene_flow_valid.all()
    assert not unmatched.key_scene_flow.any()

    matched = matching.move_resting_objects(resting).scene_flow[0].numpy() * batch.scale.item()
    moves = clip.motion.dynamic[0]
    true = clip.motion.key_scene_flow[0]
    assert np.linalg.norm(matched - true, axis=-1)[moves].mean() < 0.3 * np.linalg.norm(true, axis=-1)[moves].mean()


def test_camera_rotations_are_interpolated_along_the_shorter_arc():
    angles = torch.tensor([0.0, 3.0, 6.0])
    poses = torch.eye(4).double().repeat(3, 1, 1)
    poses[:, 0, 0] = torch.cos(angles).double()
    poses[:, 0, 2] = torch.sin(angles).double()
    poses[:, 2, 0] = -torch.sin(angles).double()
    poses[:, 2, 2] = torch.cos(angles).double()

    cameras = outputs._interpolate_cameras(poses, torch.ones(3, 4).double(), 9, 4)

    yaw = np.arctan2(cameras.world_from_cam[:, 0, 2], cameras.world_from_cam[:, 0, 0])
    assert np.allclose(np.unwrap(yaw)[[2, 6]], [1.5, 4.5], atol=1e-6)


@pytest.mark.parametrize(
    ("shape", "expected"), [((96, 64), (17, 96, 64)), ((90, 160), (17, 64, 96)), ((50, 50), (9, 64, 64))]
)
def test_generation_picks_the_longest_training_size_with_the_nearest_aspect_ratio(shape, expected):
    sizes = [(17, 96, 64), (9, 64, 96), (17, 64, 96), (9, 64, 64)]
    recipe = TINY.changed(sizes=[{"frames": t, "height": h, "width": w} for t, h, w in sizes])

    size = stream.size_for((*shape, 3), recipe.sizes)
    assert (size.frames, size.height, size.width) == expected


@pytest.mark.slow
def test_generation_defaults_to_the_frame_rate_of_the_training_data(tmp_path, monkeypatch):
    """This holds for the finished model and for a checkpoint, and `--fps` overrides it."""
    root = corpus.write(tmp_path / "root", height=32, width=48, clip_fps=24.0)
    run = tmp_path / "run"
    encoded_prompts = []
    context = world_model.Models.context
    monkeypatch.setattr(world_model.Models, "context", lambda *a: encoded_prompts.extend(a[1]) or context(*a))

    loop.train(ranks.generator(1), str(root), str(run))
    assert {text.rpartition("(")[2] for text in encoded_prompts if text} == {"24 frames a second)"}

    cv2.imwrite(str(tmp_path / "first.png"), np.zeros((32, 48, 3), np.uint8))
    for options, fps, text in (
        ((), 24, "a room (24 frames a second)"),
        (("--step", 1), 24, "a room (24 frames a second)"),
        (("--fps", 8), 8, "a room"),
    ):
        out = tmp_path / f"made{''.join(map(str, options))}"
        worldreel("generate", run, out, "--image", tmp_path / "first.png", "--prompt", "a room", "--steps", 1, *options)
        (clip,) = shards.read_clips(str(out / "shards"))
        assert (clip.fps, clip.caption, encoded_prompts[-2:]) == (fps, "a room", [text, ""])


@pytest.mark.parametrize("option", ["steps", "guidance", "fps"])
def test_sampling_options_of_0_are_refused_and_those_of_1_are_taken(option):
    """Guidance 0 would ignore the prompt, and 0 fps would stand for the model's rate."""
    models = examples.built()

    with pytest.raises(InputError, match=f"{option} is 0, expected 1 or more"):
        Sampler(**{option: 0}).resolve(models)
    assert getattr(Sampler(**{option: 1}).resolve(models), option) == 1
