"""Long videos are generated in overlapping windows, which are aligned, compared and joined."""

import logging
import re
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from tests.support import every_array, scene
from tests.support.training import examples
from worldreel.shared.errors import InputError
from worldreel.train.config import Conditions, Size
from worldreel.train.experiments import windows
from worldreel.train.generate import windowing
from worldreel.train.generate.sampling import Sampler
from worldreel.train.inputs.camera.condition import Camera


def _cut_window(first: int, last: int):
    """Cuts the frames `first` to `last` (exclusive) from a ground-truth clip, with their first camera as the origin."""
    clip = scene.tiny("many_moving", frames=25)
    pairs = slice(first, last - 1)
    keys = slice(first // 4, (last - 1) // 4)
    frames = slice(first, last)
    poses = np.linalg.inv(clip.cameras.world_from_cam[first]) @ clip.cameras.world_from_cam[frames]
    turn = clip.cameras.world_from_cam[first, :3, :3].astype(np.float32)  # row vectors: world to window
    motion = clip.motion
    return replace(
        clip,
        rgb=clip.rgb[frames],
        frames=clip.frames[frames],
        depth=replace(clip.depth, z=clip.depth.z[frames], valid=clip.depth.valid[frames]),
        cameras=replace(clip.cameras, world_from_cam=poses, intrinsics=clip.cameras.intrinsics[frames]),
        flow=replace(clip.flow, forward=clip.flow.forward[pairs], backward=clip.flow.backward[pairs]),
        key_flow=replace(clip.key_flow, forward=clip.key_flow.forward[keys], backward=clip.key_flow.backward[keys]),
        motion=replace(
            motion,
            dynamic=motion.dynamic[frames],
            scene_flow=motion.scene_flow[pairs] @ turn,
            scene_flow_valid=motion.scene_flow_valid[pairs],
            key_scene_flow=motion.key_scene_flow[keys] @ turn,
            key_scene_flow_valid=motion.key_scene_flow_valid[keys],
            instances=None,
        ),
    )


def test_aligning_and_joining_two_overlapping_windows_recovers_the_original_clip():
    clip = scene.tiny("many_moving", frames=25)
    before = _cut_window(0, 17)
    after = _cut_window(12, 25)
    small = windows.transform(after, np.eye(4), 0.25)

    drift, aligned = windows._align(before, small, 5)
    whole = windows.join(before, aligned, 5)

    assert drift.scale == pytest.approx(4, rel=1e-5)
    assert max(drift.color, drift.depth, drift.position, drift.angle_deg) < 1e-4
    assert np.array_equal(whole.rgb, clip.rgb)
    assert np.allclose(whole.depth.z, clip.depth.z, rtol=1e-5)
    assert np.allclose(whole.cameras.world_from_cam, clip.cameras.world_from_cam, atol=1e-5)
    assert np.array_equal(whole.flow.forward, clip.flow.forward)
    assert np.allclose(whole.motion.key_scene_flow, clip.motion.key_scene_flow, atol=1e-5)


@pytest.mark.parametrize("overlap", [1, 5])
def test_joining_two_windows_of_a_clip_gives_back_every_array_but_the_tracks(overlap):
    clip = every_array.render(every_array.room()).with_(raw_depth=None)
    joined = windows.join(clip.cut(0, 8), clip.cut(9 - overlap, 12), overlap)
    every_array.assert_same_arrays(joined, clip.with_(tracks=None), 0.0)


def test_drift_measures_color_and_camera_mismatches_between_overlapping_windows():
    before = _cut_window(0, 17)
    after = _cut_window(12, 25)

    dimmed = replace(after, rgb=after.rgb // 2)
    assert windows._align(before, dimmed, 5)[0].color > 0.1

    poses = after.cameras.world_from_cam.copy()
    poses[1:, :3, 3] += 0.5
    jumped = after.with_(cameras=replace(after.cameras, world_from_cam=poses))
    assert windows._align(before, jumped, 5)[0].position > 0.05


@pytest.mark.slow
def test_long_generation_joins_overlapping_windows_and_reports_their_drift(caplog):
    image = scene.tiny("orbit").rgb[0]
    size = Size(frames=9, height=48, width=64)
    sampler = Sampler(steps=2, guidance=1.0, seed=1)

    with caplog.at_level(logging.DEBUG, "worldreel"):
        whole = windowing.start(examples.built(), image, ["a room"], size, sampler, num_windows=3, overlap=5)()

    assert whole.shape == (17, 48, 64)
    assert whole.motion.key_scene_flow.shape == (4, 48, 64, 3)
    color_drifts = [float(value) for value in re.findall(r"shared frames by: color (\S+),", caplog.text)]
    assert len(color_drifts) == 2
    assert color_drifts[0] < 0.2  # the overlap is held to
    assert f"{whole.scores['drift_color']:.3g}" == f"{max(color_drifts):.3g}"
    assert whole.scores["drift_scale"] > 0


def test_static_regions_get_their_earlier_colors_when_the_camera_returns():
    before = _cut_window(0, 13)
    back = replace(  # the camera goes the same way back
        before,
        rgb=np.zeros_like(before.rgb),
        depth=replace(before.depth, z=before.depth.z[::-1].copy()),
        cameras=replace(before.cameras, world_from_cam=before.cameras.world_from_cam[::-1].copy()),
        motion=replace(before.motion, dynamic=before.motion.dynamic[::-1].copy()),
    )

    restored = windows._restore_revisited_regions(before, back, 1).rgb

    is_restored = restored.any(-1)
    assert not is_restored[0].any()
    assert is_restored[-1].mean() > 0.02
    assert not is_restored[back.motion.dynamic].any()
    assert np.median(np.abs(restored.astype(int) - before.rgb[::-1])[is_restored]) < 12


def test_window_count_covers_the_video_and_rejects_invalid_lengths():
    assert [windowing.count_windows(frames, 49, 9) for frames in (13, 49, 53, 89, 97)] == [1, 1, 2, 2, 3]
    with pytest.raises(InputError, match=r"expected 4N \+ 1, the nearest is 97"):
        windowing.count_windows(96, 49, 9)


def test_shortening_a_clip_also_cuts_its_flow_and_scene_flow():
    short = windowing.shorten(_cut_window(0, 17), 13)
    true = _cut_window(0, 13)
    assert np.array_equal(short.flow.backward, true.flow.backward)
    assert np.array_equal(short.motion.key_scene_flow, true.motion.key_scene_flow)


@pytest.mark.parametrize("num_windows", [1, 2])
def test_generation_rejects_an_overlap_that_is_not_4n_plus_1_frames(num_windows):
    image = scene.tiny("orbit").rgb[0]
    size = Size(frames=9, height=48, width=64)
    with pytest.raises(InputError, match="overlap by 4"):
        windowing.start(examples.built(), image, [""], size, Sampler(steps=1), num_windows=num_windows, overlap=4)


def test_shortening_and_joining_clips_handle_optional_overlay_masks_and_depth_confidence():
    plain = _cut_window(0, 17)
    overlay = np.random.default_rng(0).random(plain.shape) < 0.1
    clip = plain.with_(overlay=overlay, depth=replace(plain.depth, confidence=overlay.astype(np.float32)))

    short = windowing.shorten(clip, 9)
    assert np.array_equal(short.overlay, overlay[:9])
    assert np.array_equal(short.depth.confidence, overlay[:9])

    # The second clip lacks both: its overlay counts as empty, and the confidence is dropped.
    joined = windows.join(clip, _cut_window(12, 25), 5)
    assert np.array_equal(joined.overlay, np.concatenate((overlay, np.zeros_like(overlay[:8]))))
    assert joined.depth.confidence is None


@pytest.mark.slow
def test_long_generation_conditions_each_window_on_its_part_of_the_camera_path():
    poses = np.tile(np.eye(4), (17, 1, 1))
    poses[8:, 0, 3] = np.linspace(0, 0.1, 9)  # the camera rests during the first window
    path = np.concatenate((poses.reshape(17, 16), np.tile((1, 2, 0.5, 0.5), (17, 1))), axis=1)
    models = examples.built(conditions=Conditions(camera={}))
    translations = []

    def note_translations(self, values, *cells, maps=Camera.maps):
        translations.append(values[0, :, 3].tolist())
        return maps(self, values, *cells)

    size = Size(frames=9, height=16, width=32)
    sampler = Sampler(steps=1, guidance=1.0)
    image = np.zeros((16, 32, 3), np.uint8)
    with patch.object(Camera, "maps", note_translations):
        windowing.start(models, image, [""], size, sampler, num_windows=2, overlap=1, conditions={"camera": path})

    np.testing.assert_allclose(translations, [[0, 0, 0], [0, 0.05, 0.1]], atol=1e-6)


def test_clip_that_is_shorter_than_a_window_keeps_its_last_camera_until_the_window_ends():
    poses = np.tile(np.eye(4), (5, 1, 1))
    poses[:, 0, 3] = np.linspace(0, 0.1, 5)
    path = np.concatenate((poses.reshape(5, 16), np.tile((1, 2, 0.5, 0.5), (5, 1))), axis=1)
    models = examples.built(conditions=Conditions(camera={}))
    size = Size(frames=9, height=16, width=32)
    image = np.zeros((16, 32, 3), np.uint8)

    with patch.object(Camera, "maps", autospec=True, side_effect=Camera.maps) as maps:
        windowing.start(
            models, image, [""], size, Sampler(steps=1), num_windows=1, overlap=1, conditions={"camera": path}
        )

    np.testing.assert_allclose(maps.call_args.args[1][0, :, 3], [0, 0.1, 0.1], atol=1e-6)
