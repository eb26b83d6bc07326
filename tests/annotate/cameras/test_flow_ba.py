"""Compares cameras estimated from flow with the ground truth of synthetic scenes, and checks their flags."""

import math
from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import bare, label, rotation_deg
from worldreel.annotate.cameras.geometry import keyframes
from worldreel.annotate.cameras.inputs.views import LONG_SIDE_PX, Views
from worldreel.annotate.flow.dis import Dis
from worldreel.shared.clip import AnnotatedClip, Cameras, Instances, RawDepth

SMALL = {"frames": 12, "height": 120, "width": 160, "focal": 150.0}


def labeled(clip: AnnotatedClip, *options: str, **labels: object) -> Cameras:
    """Estimates and flags the cameras of a clip from its frames and the given labels."""
    return label(bare(clip, **labels), *options, until="camera_flags").cameras


def network(clip: AnnotatedClip, focal_px: float | None = None) -> RawDepth:
    """Imitates a depth network: returns the first and last frame's depth, compressed and at inconsistent scales."""
    z = clip.depth.z[[0, -1]] ** 0.8 * np.float32([2, 3])[:, None, None]
    return RawDepth.of_frames(z, [0, len(clip.rgb) - 1], len(clip.rgb), metric=False, source="net", focal_px=focal_px)


def path_error(estimated: Cameras, ground_truth: Cameras) -> float:
    """Returns the largest position error after scale alignment, as a share of the true path's length."""
    center = estimated.world_from_cam[:, :3, 3]
    true_center = ground_truth.world_from_cam[:, :3, 3]
    scale = (center * true_center).sum() / (center**2).sum()
    path = np.linalg.norm(np.diff(true_center, axis=0), axis=1).sum()
    return float(np.linalg.norm(scale * center - true_center, axis=1).max() / path)


@pytest.mark.release  # small frames do not show it
@pytest.mark.parametrize(("is_clean", "tolerance"), [(True, 0.003), (False, 0.005)])
def test_moving_object_in_a_telephoto_shot_does_not_bend_the_camera_path(is_clean: bool, tolerance: float) -> None:
    clip = (scene.clip if is_clean else scene.recorded)("orbit", focal=430.0)
    cameras = labeled(clip)
    assert cameras.degenerate is None
    assert path_error(cameras, clip.cameras) < tolerance


def test_static_camera_gets_identity_poses_and_the_static_flag() -> None:
    cameras = labeled(scene.recorded("static", **SMALL))
    assert cameras.degenerate == "static_camera,focal_weak"
    assert (cameras.world_from_cam == np.eye(4)).all()
    assert cameras.focal_source == "prior"


@pytest.mark.slow
def test_purely_rotating_camera_gets_accurate_rotations_and_no_translation() -> None:
    ground_truth = scene.recorded("pure_rotation", **SMALL)

    cameras = labeled(ground_truth)
    assert ground_truth.cameras is not None
    assert cameras.degenerate is not None
    assert "rotation_only" in cameras.degenerate
    assert not cameras.world_from_cam[:, :3, 3].any()

    # The angles are checked with a known field of view.
    calibrated = labeled(ground_truth, f"cameras.horizontal_fov_deg={math.degrees(2 * math.atan(80 / 150))}")
    assert calibrated.focal_source == "given"
    assert calibrated.intrinsics[0, 0] == pytest.approx(150)
    assert rotation_deg(calibrated.world_from_cam, ground_truth.cameras.world_from_cam).max() < 0.08


@pytest.mark.slow
def test_network_depth_recovers_a_translation_too_small_for_flow_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    """So small that flow alone takes it for a rotation. There is one start."""
    world = scene.build("pure_rotation", seed=0, **SMALL)
    poses = world.stage_from_cam.copy()
    poses[:, 0, 3] = np.linspace(0, 0.06, len(poses))
    ground_truth = scene.recorded("pure_rotation", **SMALL)
    ground_truth = ground_truth.with_(rgb=scene.record(scene.render(replace(world, stage_from_cam=poses), 120, 160)))

    # Flow alone takes the motion for a pure rotation.
    assert not labeled(ground_truth).world_from_cam[:, :3, 3].any()

    # With network depth, the flow-only search must not even run.
    monkeypatch.delattr("worldreel.annotate.cameras.solver.search.search")
    estimated = labeled(ground_truth, raw_depth=network(ground_truth, focal_px=150.0)).world_from_cam[-1, :3, 3]
    expected = poses[0, :3, :3].T @ (poses[-1, :3, 3] - poses[0, :3, 3])
    assert estimated @ expected > 0.8 * np.linalg.norm(estimated) * np.linalg.norm(expected) > 0


def solver_weight(clip: AnnotatedClip, **labels: object) -> np.ndarray:
    """Returns the weights that the solver gives to the pixels of a clip with these labels."""
    return Views.of(bare(clip, **labels), Dis().load(), LONG_SIDE_PX).weight


@pytest.mark.slow
def test_instance_masks_let_camera_estimation_ignore_an_object_that_fills_most_of_the_frame() -> None:
    ground_truth = scene.recorded("follow", frames=12, height=120, width=160, focal=400.0)
    assert ground_truth.motion.dynamic.mean() > 0.55
    masks = Instances(ids=ground_truth.motion.instances, source="truth")
    inputs = {"raw_depth": network(ground_truth), "known_intrinsics": ground_truth.cameras.intrinsics[0]}

    masked = labeled(ground_truth, **inputs, instances=masks)

    assert path_error(masked, ground_truth.cameras) < 0.33
    assert solver_weight(ground_truth, instances=masks)[masks.ids > 0].max() < 0.01


@pytest.mark.slow
def test_overlay_mask_keeps_static_banners_from_hiding_the_camera_motion() -> None:
    ground_truth = scene.recorded("orbit", **SMALL)
    overlay = np.zeros((12, 120, 160), bool)
    overlay[:, :20] = overlay[:, 100:] = True
    covered = ground_truth.with_(rgb=np.where(overlay[..., None], ground_truth.rgb[0], ground_truth.rgb))

    assert not solver_weight(covered, overlay=overlay)[overlay].any()
    assert path_error(labeled(covered, overlay=overlay), ground_truth.cameras) < 0.03


@pytest.mark.slow
def test_camera_estimation_uses_known_intrinsics_with_an_off_center_principal_point() -> None:
    ground_truth = scene.recorded("orbit", **SMALL)
    cropped = AnnotatedClip(
        id="crop", rgb=ground_truth.rgb[:, 20:, 40:].copy(), fps=8.0, source="crop", frames=ground_truth.frames
    )
    intrinsics = ground_truth.cameras.intrinsics[0] - (0, 0, 40, 20)

    cameras = labeled(cropped, known_intrinsics=intrinsics)

    assert (cameras.intrinsics == intrinsics).all()
    assert rotation_deg(cameras.world_from_cam, ground_truth.cameras.world_from_cam).max() < 0.3
    assert path_error(cameras, ground_truth.cameras) < 0.03


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "poses_of", "flag"),
    [("static", "static", "static_camera"), ("pure_rotation", "pure_rotation", "rotation_only"),
     ("orbit", "orbit", None), ("orbit", "handheld", "poor_fit")],
)  # fmt: skip
def test_cameras_from_an_external_model_are_flagged_if_static_rotating_or_wrong(
    kind: str, poses_of: str, flag: str | None
) -> None:
    poses = scene.recorded(poses_of, **SMALL).cameras.world_from_cam.copy()
    poses[:, :3, 3] += np.random.default_rng(0).normal(0, 1e-4, (len(poses), 3))
    ground_truth = scene.recorded(kind, **SMALL)
    external = replace(ground_truth.cameras, world_from_cam=poses, source="external")

    cameras = label(
        bare(ground_truth), until="camera_flags", cameras=lambda clip, flow: clip.with_(cameras=external)
    ).cameras

    assert flag in cameras.flags if flag else not cameras.flags, cameras.flags


def test_single_frame_clip_gets_a_static_camera() -> None:
    clip = bare(scene.tiny(frames=2))
    single_frame = replace(clip, rgb=clip.rgb[:1], frames=clip.frames[:1])
    assert labeled(single_frame).degenerate == "static_camera,focal_weak"


@pytest.mark.slow
def test_cameras_of_random_noise_frames_are_flagged() -> None:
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
def test_cameras_are_accurate_when_a_telephoto_shot_follows_a_large_object() -> None:
    """The object fills a third of the frame and stands still in it, so it would dominate a rotation-only fit."""
    ground_truth = scene.recorded("follow", frames=33, height=120, width=160, focal=215.0)
    assert ground_truth.cameras is not None

    cameras = labeled(ground_truth)

    assert cameras.degenerate is None
    assert cameras.intrinsics[0, 0] == pytest.approx(215, rel=0.045)
    assert path_error(cameras, ground_truth.cameras) < 0.01


@pytest.mark.slow
def test_orbit_cameras_are_accurate_and_their_intrinsics_scale_with_the_frame_size() -> None:
    ground_truth = scene.recorded("orbit", frames=16, height=180, width=240, focal=225.0)
    assert ground_truth.cameras is not None

    cameras = labeled(ground_truth)
    assert cameras.degenerate is None
    assert cameras.intrinsics[0, 0] == pytest.approx(225, rel=0.06)
    assert rotation_deg(cameras.world_from_cam, ground_truth.cameras.world_from_cam).max() < 0.7
    assert path_error(cameras, ground_truth.cameras) < 0.01

    # The solver downscales the enlarged clip to the original size.
    enlarged_rgb = np.stack(
        [cv2.resize(frame, (480, 360), interpolation=cv2.INTER_CUBIC) for frame in ground_truth.rgb]
    )
    large = labeled(replace(bare(ground_truth), rgb=enlarged_rgb), "cameras.long_side_px=240")
    assert large.intrinsics[0, 0] == pytest.approx(2 * cameras.intrinsics[0, 0], rel=0.03)
    assert large.intrinsics[0, 2:].tolist() == [240, 180]


def test_frames_are_compared_with_keyframes_around_them() -> None:
    keys = [0, 5, 10, 15, 20]
    assert keyframes.find_neighbors(keys, 7) == [1, 2, 0, 3]
    assert keyframes.find_neighbors(keys, 10) == [0, 1, 3, 4]
    assert keyframes.find_neighbors([0, 2], 1) == [0, 1]


@pytest.mark.slow
def test_cameras_stay_accurate_if_the_depth_network_swaps_near_and_far() -> None:
    ground_truth = scene.recorded("orbit", **SMALL | {"frames": 33})
    inverted = ground_truth.with_(depth=replace(ground_truth.depth, z=1 / ground_truth.depth.z))
    assert path_error(labeled(ground_truth, raw_depth=network(inverted)), ground_truth.cameras) < 0.03
