"""Generation gives every output the paper lists, finite, consistent, and readable; and fills in what the decoder leaves open."""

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
from worldreel.train.generate.sampling import Sampler, denoise, generate
from worldreel.train.models import outputs, world_model

SIZE = {"frames": 17, "height": 48, "width": 64}


def _made(seed: int = 1, **config):
    image = scene.tiny("orbit").rgb[0]
    return generate(examples.built(**config), image, "a room", steps=3, guidance=2.0, seed=seed, **SIZE)


def test_every_output_is_there_and_readable(tmp_path):
    clip = _made()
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
    (again,) = shards.read_clips(str(tmp_path))
    assert np.array_equal(again.depth.z, clip.depth.z)


@pytest.mark.slow
def test_the_seed_decides():
    first = _made()
    same = _made()
    other = _made(seed=2)
    assert first.id == same.id
    assert np.array_equal(first.rgb, same.rgb)
    assert np.array_equal(first.depth.z, same.depth.z)
    assert other.id != first.id
    assert not np.array_equal(first.rgb, other.rgb)


def test_either_sampler_starts_from_pure_noise():
    image = sample.image(scene.tiny("orbit").rgb[0], 48, 64)
    noise = {"steps": 3, "guidance": 1.0}
    ddim, dpm, again, other = (
        denoise(examples.built(), image, "", 9, Sampler(method=method, seed=seed, **noise))
        for method, seed in (("ddim", 1), ("dpm", 1), ("dpm", 1), ("dpm", 2))
    )
    assert torch.isfinite(dpm).all()
    assert torch.equal(dpm, again)
    assert not torch.equal(dpm, other)
    assert not torch.allclose(dpm, ddim)


def test_without_a_geometry_latent_depth_is_known_at_latent_frames():
    clip = _made(geometry_latent=False)
    assert clip.flow is None
    assert clip.depth.valid.all((1, 2)).tolist() == [t % 4 == 0 for t in range(17)]


def test_an_illegal_size_is_refused():
    with pytest.raises(InputError, match="nearest is 17x48x64"):
        generate(examples.built(), scene.tiny("orbit").rgb[0], "", frames=15, height=48, width=64)


@pytest.mark.parametrize("kind", ["orbit", "many_moving"])
def test_a_true_prediction_gives_the_true_clip(kind):
    clip = scene.tiny(kind)
    batch = examples.batch(kind)
    video, _ = geometry_video(batch, LatentConfig())
    bare = Clip(id="x", rgb=clip.rgb, fps=8.0, source="scene", frames=np.arange(9))
    made = outputs.annotate(bare, outputs.at_latent_frames(examples.truth(batch)), video[0], 0.01)
    scale = batch.scale.item()
    off = np.abs(np.log(made.depth.z * scale / clip.depth.z))
    assert off[::4].max() < 1e-3
    assert np.median(off) < 1e-3
    assert np.quantile(off, 0.95) < 0.2  # between latent frames, what moved is fitted only roughly
    assert np.abs(made.cameras.world_from_cam[::4, :3, :3] - clip.cameras.world_from_cam[::4, :3, :3]).max() < 1e-5
    moved = made.cameras.world_from_cam[:, :3, 3] * scale - clip.cameras.world_from_cam[:, :3, 3]
    assert np.abs(moved).max() < 0.02
    assert np.median(np.abs(made.key_flow.forward - clip.key_flow.forward)) < 0.01
    ratio = np.linalg.norm(made.flow.forward, axis=-1).mean() / np.linalg.norm(clip.flow.forward, axis=-1).mean()
    assert 0.85 < ratio < 1.15
    assert np.array_equal(made.motion.dynamic[::4], clip.motion.dynamic[::4])
    ours, true = (one.motion.dynamic[[1, 2, 3, 5, 6, 7]] for one in (made, clip))
    assert (ours & true).sum() > 0.925 * (ours | true).sum()  # .89 and .91 if the latent frames' masks stood still
    assert made.scores["points_gap"] < 1e-4


def test_scene_flow_is_the_decoders_unless_objects_are_matched():
    clip = scene.tiny("lateral")
    batch = examples.batch("lateral")
    bare = Clip(id="x", rgb=clip.rgb, fps=8.0, source="scene", frames=np.arange(9))
    truth = examples.truth(batch)
    resting = outputs.at_latent_frames(replace(truth, scene_flow=torch.zeros_like(truth.scene_flow)))
    own = outputs.annotate(bare, resting, None, 0.01).motion
    assert own.key_scene_flow_valid.all()
    assert not own.key_scene_flow.any()
    matched = matching.move_resting_objects(resting).scene_flow[0].numpy() * batch.scale.item()
    moves = clip.motion.dynamic[0]
    true = clip.motion.key_scene_flow[0]
    assert np.linalg.norm(matched - true, axis=-1)[moves].mean() < 0.3 * np.linalg.norm(true, axis=-1)[moves].mean()


def test_rotations_between_key_frames_take_the_shorter_arc():
    angles = torch.tensor([0.0, 3.0, 6.0])
    keys = torch.eye(4).double().repeat(3, 1, 1)
    keys[:, 0, 0] = torch.cos(angles).double()
    keys[:, 0, 2] = torch.sin(angles).double()
    keys[:, 2, 0] = -torch.sin(angles).double()
    keys[:, 2, 2] = torch.cos(angles).double()
    cameras = outputs._cameras(keys, torch.ones(3, 4).double(), 9, 4)
    turned = np.arctan2(cameras.world_from_cam[:, 0, 2], cameras.world_from_cam[:, 0, 0])
    assert np.allclose(np.unwrap(turned)[[2, 6]], [1.5, 4.5], atol=1e-6)


@pytest.mark.parametrize(
    ("shape", "expected"), [((96, 64), (17, 96, 64)), ((90, 160), (17, 64, 96)), ((50, 50), (9, 64, 64))]
)
def test_an_image_gets_the_trained_size_of_its_shape(shape, expected):
    """Upright images stay upright; of two lengths the longer one is made."""
    sizes = [(17, 96, 64), (9, 64, 96), (17, 64, 96), (9, 64, 64)]
    recipe = TINY.changed(sizes=[{"frames": t, "height": h, "width": w} for t, h, w in sizes])
    size = stream.size_for((*shape, 3), recipe.sizes)
    assert (size.frames, size.height, size.width) == expected


@pytest.mark.slow
def test_the_frame_rate_of_training_is_that_of_generation(tmp_path, monkeypatch):
    """For the finished model and for a checkpoint; `--fps` asks for another one."""
    root = corpus.write(tmp_path / "root", height=32, width=48, clip_fps=24.0)
    run = tmp_path / "run"
    read_by_model = []
    context = world_model.Models.context
    monkeypatch.setattr(world_model.Models, "context", lambda *a: read_by_model.extend(a[1]) or context(*a))
    loop.train(ranks.generator(1), str(root), str(run))
    assert {text.rpartition("(")[2] for text in read_by_model if text} == {"24 frames a second)"}
    cv2.imwrite(str(tmp_path / "first.png"), np.zeros((32, 48, 3), np.uint8))
    for options, fps, text in (
        ((), 24, "a room (24 frames a second)"),
        (("--step", 1), 24, "a room (24 frames a second)"),
        (("--fps", 8), 8, "a room"),
    ):
        out = tmp_path / f"made{''.join(map(str, options))}"
        worldreel("generate", run, out, "--image", tmp_path / "first.png", "--prompt", "a room", "--steps", 1, *options)
        (clip,) = shards.read_clips(str(out / "shards"))
        assert (clip.fps, clip.caption, read_by_model[-2:]) == (fps, "a room", [text, ""])
