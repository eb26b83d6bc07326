"""A sample holds its clip's labels, resized and scale-normalized. The reference projections are written in NumPy."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from tests.support import scene
from worldreel.shared.clip import AnnotatedClip, Depth
from worldreel.shared.errors import InputError
from worldreel.train.data import sample, targets


def _project(points: np.ndarray, world_from_cam: np.ndarray, intrinsics: np.ndarray) -> np.ndarray:
    rotation = world_from_cam[:3, :3]
    center = world_from_cam[:3, 3]
    seen = (points - center) @ rotation
    return seen[..., :2] / seen[..., 2:] * intrinsics[:2] + intrinsics[2:]


def _centers(height: int, width: int) -> np.ndarray:
    return np.stack(np.meshgrid(np.arange(width) + 0.5, np.arange(height) + 0.5), -1)


def _without(clip: AnnotatedClip, *slots: str) -> AnnotatedClip:
    return replace(clip, **dict.fromkeys(slots))


def test_sample_at_native_resolution_keeps_the_clips_frames_and_labels():
    clip = scene.tiny("orbit")

    result = targets.from_clip(clip, 9, 48, 64)

    assert np.array_equal(result.rgb, clip.rgb)
    assert np.array_equal(result.depth, clip.depth.z)
    assert np.allclose(result.key_depth * result.scale, clip.depth.z[::4], rtol=1e-6)
    assert np.array_equal(result.flow, clip.flow.forward)
    assert np.allclose(result.intrinsics, clip.cameras.intrinsics[::4])
    assert np.allclose(result.scene_flow[:-1] * result.scale, clip.motion.key_scene_flow, atol=1e-5)
    assert not result.scene_flow_valid[-1].any()


def test_sample_points_have_a_mean_distance_of_one():
    result = targets.from_clip(scene.tiny("handheld"), 9, 48, 64)
    assert result.points[result.key_valid].norm(dim=-1).mean() == pytest.approx(1, abs=1e-4)


@pytest.mark.parametrize(("height", "width", "start"), [(48, 64, 0), (32, 64, 0), (48, 48, 4), (80, 96, 0)])
def test_points_cameras_flow_and_scene_flow_stay_consistent_after_resizing_and_cropping(height, width, start):
    result = targets.from_clip(scene.tiny("many_moving", frames=17), 9, height, width, start=start)
    intrinsics = result.intrinsics.numpy()
    pose = result.world_from_cam.double().numpy()

    assert np.allclose(pose[0], np.eye(4))
    for k in range(2):
        projected = _project(result.points[k].numpy(), pose[k], intrinsics[k])
        assert np.abs(projected - _centers(height, width)).max() < 0.01

        moved = (result.points[k] + result.scene_flow[k]).numpy()
        error = np.abs(_project(moved, pose[k + 1], intrinsics[k + 1]) - projected - result.key_flow[k].numpy())
        limit = 0.01 if (height, width) == (48, 64) else 0.6  # a nearest pixel is up to half a pixel aside
        assert np.quantile(error, 0.9) < limit


def test_cropping_and_upscaling_preserve_the_image_content():
    clip = scene.tiny("static")
    small = targets.from_clip(clip, 9, 32, 64).rgb
    assert torch.equal(small, torch.tensor(clip.rgb)[:, 8:40])

    large = targets.from_clip(clip, 9, 96, 128).rgb.float()
    back = large.unflatten(1, (48, 2)).unflatten(3, (64, 2)).mean((2, 4))
    assert (back - torch.tensor(clip.rgb)).abs().mean() < 6


@pytest.mark.parametrize(
    ("size", "nearest"),
    [
        ((10, 48, 64), "9x48x64"),
        ((45, 48, 64), "49x48x64"),
        ((5, 48, 64), "9x48x64"),
        ((9, 48, 50), "9x48x48"),
        ((49, 240, 360), "49x240x368"),
    ],
)
def test_illegal_sizes_are_refused_with_the_nearest_legal_one(size, nearest):
    with pytest.raises(InputError, match=f"nearest is {nearest}$"):
        sample.check_size(*size)


def test_frame_range_beyond_the_end_of_the_clip_is_rejected():
    with pytest.raises(InputError, match="9 frames from frame 4"):
        targets.from_clip(scene.tiny("static"), 9, 48, 64, start=4)


def test_samples_flag_their_missing_labels_and_contain_only_finite_values():
    clip = scene.tiny("orbit")
    unlabeled = targets.from_clip(_without(clip, "depth", "cameras", "flow", "key_flow", "motion"), 9, 48, 64)
    flags = ("has_depth", "has_cameras", "has_flow", "has_key_flow", "has_motion")
    assert not any(getattr(unlabeled, flag) for flag in flags)

    labeled = targets.from_clip(clip, 9, 48, 64)
    assert all(getattr(labeled, flag) for flag in flags)

    batch = sample.collate([unlabeled, labeled, targets.placeholder(9, 48, 64, id="torn")])
    assert batch.weight.tolist() == [1, 1, 0]
    values = [value for value in vars(batch).values() if isinstance(value, torch.Tensor)]
    assert all(torch.isfinite(value).all() for value in values)
    assert batch.key_valid.flatten(1).any(1).tolist() == [False, True, False]


def test_rotation_only_clip_without_valid_depth_keeps_its_cameras_and_gets_unit_scale():
    clip = scene.tiny("pure_rotation")
    zeros = np.zeros_like(clip.depth.z)
    clip = replace(clip, depth=Depth(z=zeros, valid=zeros > 0, metric=False, source="x"), motion=None, key_flow=None)

    result = targets.from_clip(clip, 9, 48, 64)

    assert result.scale == 1
    assert not result.has_depth
    assert result.has_cameras


def test_depth_targets_are_invalid_on_sky_pixels():
    clip = scene.tiny("static")
    sky = np.zeros(clip.shape, bool)
    sky[:, :10] = True

    result = targets.from_clip(replace(clip, motion=replace(clip.motion, sky=sky)), 9, 48, 64)

    assert not result.depth_valid[:, :10].any()
    assert not result.key_valid[:, :10].any()
    assert result.depth_valid[:, 10:].all()


def test_depth_that_may_be_sky_does_not_set_the_scale_of_the_scene():
    clip = scene.tiny("static")
    at_top = np.zeros(clip.shape, bool)
    at_top[:, :10] = True
    z = np.where(at_top, np.float32(1000), clip.depth.z)
    confidence = np.where(at_top, np.float32(1 / 32), np.float32(1))

    uncertain = targets.from_clip(replace(clip, depth=replace(clip.depth, z=z, confidence=confidence)), 9, 48, 64)
    certain = targets.from_clip(replace(clip, motion=replace(clip.motion, sky=at_top)), 9, 48, 64)

    assert float(uncertain.scale) == pytest.approx(float(certain.scale))
    assert not uncertain.key_valid[:, :10].any()
    assert not uncertain.geometry_weight[:, :10].any()
    assert torch.equal(uncertain.depth_valid, certain.depth_valid)  # these pixels set the geometry video's range


def test_collate_rejects_samples_of_different_sizes():
    with pytest.raises(InputError, match="expected one size"):
        sample.collate([targets.placeholder(9, 48, 64, id="a"), targets.placeholder(9, 64, 64, id="b")])
