"""Cameras from flow, held against worlds we know; and the flags where a world cannot be known."""

import math
from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import bare, label, rotation_deg
from worldreel.annotate.cameras import keyframes
from worldreel.shared.clip import AnnotatedClip, Cameras, Instances, RawDepth

SMALL = {"frames": 12, "height": 120, "width": 160, "focal": 150.0}


def labeled(clip: AnnotatedClip, *options: str, **given: object) -> Cameras:
    """From the frames, and from these labels."""
    return label(bare(clip, **given), *options, until="camera_flags").cameras


def network(clip: AnnotatedClip, focal_px: float | None = None) -> RawDepth:
    """The depth of the first and the last frame, compressed and in other units, as a network might give it."""
    z = clip.depth.z[[0, -1]] ** 0.8 * np.float32([2, 3])[:, None, None]
    return RawDepth.of_frames(z, [0, len(clip.rgb) - 1], len(clip.rgb), metric=False, source="net", focal_px=focal_px)


def off_path(found: Cameras, ground_truth: Cameras) -> float:
    """How far the worst camera is off, in lengths of the path."""
    center = found.world_from_cam[:, :3, 3]
    true_center = ground_truth.world_from_cam[:, :3, 3]
    scale = (center * true_center).sum() / (center**2).sum()
    path = np.linalg.norm(np.diff(true_center, axis=0), axis=1).sum()
    return float(np.linalg.norm(scale * center - true_center, axis=1).max() / path)


@pytest.mark.release  # small frames do not show it
@pytest.mark.parametrize(("is_clean", "tolerance"), [(True, 0.003), (False, 0.005)])
def test_an_object_before_a_long_lens_does_not_bend_the_end_of_the_path(is_clean: bool, tolerance: float) -> None:
    clip = (scene.clip if is_clean else scene.recorded)("orbit", focal=430.0)
    cameras = labeled(clip)
    assert cameras.degenerate is None
    assert off_path(cameras, clip.cameras) < tolerance


def test_a_still_camera_is_called_still() -> None:
    cameras = labeled(scene.recorded("static", **SMALL))
    assert cameras.degenerate == "static_camera,focal_weak"
    assert (cameras.world_from_cam == np.eye(4)).all()
    assert cameras.focal_source == "prior"


@pytest.mark.slow
def test_a_rotating_camera_has_rotations_and_no_translation() -> None:
    ground_truth = scene.recorded("pure_rotation", **SMALL)
    cameras = labeled(ground_truth)
    assert ground_truth.cameras is not None
    assert cameras.degenerate is not None
    assert "rotation_only" in cameras.degenerate
    assert not cameras.world_from_cam[:, :3, 3].any()
    known = labeled(ground_truth, f"cameras.horizontal_fov_deg={math.degrees(2 * math.atan(80 / 150))}")
    assert known.focal_source == "given"
    assert known.intrinsics[0, 0] == pytest.approx(150)
    assert rotation_deg(known.world_from_cam, ground_truth.cameras.world_from_cam).max() < 0.08


@pytest.mark.slow
def test_from_a_networks_depth_a_small_translation_is_estimated(monkeypatch: pytest.MonkeyPatch) -> None:
    """So small that flow alone takes it for a rotation. There is one start."""
    world = scene.build("pure_rotation", seed=0, **SMALL)
    poses = world.stage_from_cam.copy()
    poses[:, 0, 3] = np.linspace(0, 0.06, len(poses))
    ground_truth = scene.recorded("pure_rotation", **SMALL)
    ground_truth = ground_truth.with_(rgb=scene.record(scene.render(replace(world, stage_from_cam=poses), 120, 160)))
    assert not labeled(ground_truth).world_from_cam[:, :3, 3].any()
    monkeypatch.delattr("worldreel.annotate.cameras.search.search")
    found = labeled(ground_truth, raw_depth=network(ground_truth, focal_px=150.0)).world_from_cam[-1, :3, 3]
    true = poses[0, :3, :3].T @ (poses[-1, :3, 3] - poses[0, :3, 3])
    assert found @ true > 0.8 * np.linalg.norm(found) * np.linalg.norm(true) > 0


@pytest.mark.slow
def test_instances_that_can_move_do_not_count_even_if_they_are_most_of_the_frame() -> None:
    ground_truth = scene.recorded("follow", frames=12, height=120, width=160, focal=400.0)
    assert ground_truth.motion.dynamic.mean() > 0.55
    masks = Instances(ids=ground_truth.motion.instances, source="truth")
    known = {"raw_depth": network(ground_truth), "known_intrinsics": ground_truth.cameras.intrinsics[0]}
    masked, unmasked = (labeled(ground_truth, **known, **more) for more in ({"instances": masks}, {}))
    assert off_path(masked, ground_truth.cameras) < 0.33
    assert not unmasked.world_from_cam[:, :3, 3].any() or off_path(unmasked, ground_truth.cameras) > 0.5


@pytest.mark.slow
def test_an_overlay_does_not_hold_the_camera_still() -> None:
    ground_truth = scene.recorded("orbit", **SMALL)
    overlay = np.zeros((12, 120, 160), bool)
    overlay[:, :20] = overlay[:, 100:] = True  # one bar alone would be left out as attached to the camera
    covered = ground_truth.with_(rgb=np.where(overlay[..., None], ground_truth.rgb[0], ground_truth.rgb))
    assert "static_camera" in labeled(covered).flags
    assert off_path(labeled(covered, overlay=overlay), ground_truth.cameras) < 0.03


@pytest.mark.slow
def test_known_intrinsics_may_be_off_center() -> None:
    ground_truth = scene.recorded("orbit", **SMALL)
    cropped = AnnotatedClip(
        id="crop", rgb=ground_truth.rgb[:, 20:, 40:].copy(), fps=8.0, source="crop", frames=ground_truth.frames
    )
    known = ground_truth.cameras.intrinsics[0] - (0, 0, 40, 20)
    cameras = labeled(cropped, known_intrinsics=known)
    assert (cameras.intrinsics == known).all()
    assert rotation_deg(cameras.world_from_cam, ground_truth.cameras.world_from_cam).max() < 0.3
    assert off_path(cameras, ground_truth.cameras) < 0.03


@pytest.mark.parametrize(
    ("kind", "poses_of", "flag"),
    [("static", "static", "static_camera"), ("pure_rotation", "pure_rotation", "rotation_only"), ("orbit", "orbit", None),
     ("orbit", "handheld", "poor_fit")],
)  # fmt: skip
def test_cameras_of_another_model_get_the_same_flags(kind: str, poses_of: str, flag: str | None) -> None:
    poses = scene.recorded(poses_of, **SMALL).cameras.world_from_cam.copy()
    poses[:, :3, 3] += np.random.default_rng(0).normal(0, 1e-4, (len(poses), 3))
    ground_truth = scene.recorded(kind, **SMALL)
    theirs = replace(ground_truth.cameras, world_from_cam=poses, source="external")
    found = label(
        bare(ground_truth), until="camera_flags", cameras=lambda clip, flow: clip.with_(cameras=theirs)
    ).cameras
    assert flag in found.flags if flag else not found.flags, found.flags


def test_one_frame_is_a_still_camera() -> None:
    clip = bare(scene.tiny(frames=2))
    one = replace(clip, rgb=clip.rgb[:1], frames=clip.frames[:1])
    assert labeled(one).degenerate == "static_camera,focal_weak"


@pytest.mark.slow
def test_noise_has_no_cameras() -> None:
    """Frames that have nothing in common are never given cameras without a flag."""
    rgb = np.random.default_rng(0).integers(0, 255, (9, 60, 80, 3), dtype=np.uint8)
    clip = AnnotatedClip(id="noise", rgb=rgb, fps=8.0, source="noise", frames=np.arange(9))
    assert labeled(clip).degenerate


def test_a_blank_clip_does_not_crash() -> None:
    clip = AnnotatedClip(
        id="blank", rgb=np.full((9, 60, 80, 3), 90, np.uint8), fps=8.0, source="blank", frames=np.arange(9)
    )
    assert labeled(clip).degenerate == "static_camera,focal_weak"


@pytest.mark.slow
def test_a_large_object_that_keeps_pace_before_a_long_lens() -> None:
    """It fills a third of the frame and stands still in it, so it outvotes the room wherever only rotations are looked for."""
    ground_truth = scene.recorded("follow", frames=33, height=120, width=160, focal=215.0)
    assert ground_truth.cameras is not None
    cameras = labeled(ground_truth)
    assert cameras.degenerate is None
    assert cameras.intrinsics[0, 0] == pytest.approx(215, rel=0.045)
    assert off_path(cameras, ground_truth.cameras) < 0.01


@pytest.mark.slow
def test_orbit_at_any_size() -> None:
    """The accuracy gate of everyday; the same clip enlarged is worked on at its old size and gives the same cameras."""
    ground_truth = scene.recorded("orbit", frames=16, height=180, width=240, focal=225.0)
    assert ground_truth.cameras is not None
    cameras = labeled(ground_truth)
    assert cameras.degenerate is None
    assert cameras.intrinsics[0, 0] == pytest.approx(225, rel=0.06)
    assert rotation_deg(cameras.world_from_cam, ground_truth.cameras.world_from_cam).max() < 0.7
    assert off_path(cameras, ground_truth.cameras) < 0.01
    twice = np.stack([cv2.resize(frame, (480, 360), interpolation=cv2.INTER_CUBIC) for frame in ground_truth.rgb])
    large = labeled(replace(bare(ground_truth), rgb=twice), "cameras.long_side_px=240")
    assert large.intrinsics[0, 0] == pytest.approx(2 * cameras.intrinsics[0, 0], rel=0.03)
    assert large.intrinsics[0, 2:].tolist() == [240, 180]


def test_frames_are_compared_with_keyframes_around_them() -> None:
    keys = [0, 5, 10, 15, 20]
    assert keyframes.around(keys, 7) == [1, 2, 0, 3]
    assert keyframes.around(keys, 10) == [0, 1, 3, 4]
    assert keyframes.around([0, 2], 1) == [0, 1]


@pytest.mark.slow
def test_a_network_that_turns_the_scene_inside_out_does_not_mislead_the_cameras() -> None:
    ground_truth = scene.recorded("orbit", **SMALL | {"frames": 33})
    inverted = ground_truth.with_(depth=replace(ground_truth.depth, z=1 / ground_truth.depth.z))
    assert off_path(labeled(ground_truth, raw_depth=network(inverted)), ground_truth.cameras) < 0.03
