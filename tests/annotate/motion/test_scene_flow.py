"""Tests scene flow against the ground truth, and the conditions under which it is invalid."""

from dataclasses import replace

import cv2
import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import label
from worldreel.annotate.labels import Inputs, RawSceneFlow
from worldreel.annotate.motion import options
from worldreel.annotate.motion.scene_flow import find_scene_flow
from worldreel.shared import camera
from worldreel.shared.clip import AnnotatedClip, Points
from worldreel.shared.clip import Motion as MotionLabels

SIZE = {"frames": 9, "height": 120, "width": 160, "focal": 150.0}


def without_scene_flow(ground_truth: AnnotatedClip, **motion_overrides: object) -> AnnotatedClip:
    """Returns a ground-truth clip with its scene flow cleared, so that labeling estimates it again."""
    assert ground_truth.motion is not None
    empty = np.zeros_like(ground_truth.motion.scene_flow)
    motion = MotionLabels(
        dynamic=ground_truth.motion.dynamic,
        scene_flow=empty,
        scene_flow_valid=np.zeros(empty.shape[:3], bool),
        instances=ground_truth.motion.instances,
        source="truth",
    )
    return ground_truth.with_(motion=replace(motion, **motion_overrides))


def estimate_motion(clip: AnnotatedClip) -> MotionLabels:
    return label(clip).motion


@pytest.fixture(scope="module")
def ground_truth() -> AnnotatedClip:
    return scene.clip("orbit", **SIZE)


def test_scene_flow_matches_the_ground_truth(ground_truth: AnnotatedClip) -> None:
    motion = estimate_motion(without_scene_flow(ground_truth))

    assert ground_truth.motion is not None
    moving = motion.dynamic[:-1] & motion.scene_flow_valid
    error = np.linalg.norm(motion.scene_flow - ground_truth.motion.scene_flow, axis=-1)[moving]
    assert np.median(error) < 5e-4  # meters; the box goes 50 mm a frame
    assert np.percentile(error, 95) < 5e-3
    assert moving.sum() > 0.9 * motion.dynamic[:-1].sum()


def test_background_inside_an_oversized_motion_mask_does_not_get_the_objects_scene_flow(
    ground_truth: AnnotatedClip,
) -> None:
    assert ground_truth.motion is not None
    wide = np.stack(
        [cv2.dilate(mask.astype(np.uint8), np.ones((5, 5), np.uint8)) > 0 for mask in ground_truth.motion.dynamic]
    )
    wall = (wide & ~ground_truth.motion.dynamic)[:-1]

    motion = estimate_motion(without_scene_flow(ground_truth, dynamic=wide, instances=None))

    speed = np.linalg.norm(motion.scene_flow, axis=-1)[wall & motion.scene_flow_valid]
    assert (speed > 0.025).sum() < 0.05 * wall.sum()  # meters; the box goes 50 mm a frame


def test_scene_flow_of_latent_frames_matches_the_ground_truth(ground_truth: AnnotatedClip) -> None:
    motion = estimate_motion(without_scene_flow(ground_truth))

    assert ground_truth.motion is not None
    assert motion.key_scene_flow is not None
    assert motion.key_scene_flow_valid is not None
    assert ground_truth.motion.key_scene_flow is not None

    moving = motion.dynamic[[0, 4]] & motion.key_scene_flow_valid
    error = np.linalg.norm(motion.key_scene_flow - ground_truth.motion.key_scene_flow, axis=-1)[moving]
    assert np.median(error) < 1e-3
    assert moving.any()


def test_scene_flow_is_exactly_zero_at_static_and_invalid_pixels(ground_truth: AnnotatedClip) -> None:
    motion = estimate_motion(without_scene_flow(ground_truth))
    assert not motion.scene_flow[~motion.dynamic[:-1]].any()
    assert not motion.scene_flow[~motion.scene_flow_valid].any()


def test_scene_flow_from_pointmaps_matches_scene_flow_from_depth(ground_truth: AnnotatedClip) -> None:
    clip = without_scene_flow(ground_truth)
    p_cam = camera.transform(camera.invert(ground_truth.cameras.world_from_cam)[:, None, None], ground_truth.pointmap())
    points = Points(p_cam=p_cam.astype(np.float32), valid=ground_truth.depth.valid, metric=True, source="truth")
    np.testing.assert_allclose(
        estimate_motion(clip.with_(points=points)).scene_flow, estimate_motion(clip).scene_flow, atol=1e-3
    )


def test_scene_flow_keeps_its_precision_far_from_the_origin(ground_truth: AnnotatedClip) -> None:
    clip = without_scene_flow(ground_truth)
    poses = ground_truth.cameras.world_from_cam.copy()
    poses[:, :3, 3] += 1e6
    far = clip.with_(cameras=replace(clip.cameras, world_from_cam=poses))
    np.testing.assert_allclose(estimate_motion(far).scene_flow, estimate_motion(clip).scene_flow, atol=1e-5)


@pytest.mark.parametrize("frames", [2, 4])
def test_a_clip_with_one_latent_frame_has_scene_flow_of_adjacent_frames_only(frames: int) -> None:
    motion = estimate_motion(without_scene_flow(scene.tiny(frames=frames)))
    assert motion.scene_flow.any()
    assert len(motion.key_scene_flow) == 0


def test_scene_flow_scores_report_the_pass_rate_of_each_validity_test(ground_truth: AnnotatedClip) -> None:
    clip = label(without_scene_flow(ground_truth))
    for reason in ("in_bounds", "cycle", "depth_here", "depth_there", "edge_here", "edge_there", "instance", "speed"):
        assert 0 < clip.scores[f"motion_kept_{reason}"] <= 1
        assert 0 < clip.scores[f"motion_kept_key_{reason}"] <= 1
    assert clip.scores["motion_kept_all"] < clip.scores["motion_kept_edge_here"]


def test_scene_flow_is_invalid_where_flow_fails_the_forward_backward_check(ground_truth: AnnotatedClip) -> None:
    assert ground_truth.flow is not None
    broken = without_scene_flow(ground_truth).with_(
        flow=replace(ground_truth.flow, backward=ground_truth.flow.backward + 3)
    )
    motion = estimate_motion(broken)
    assert not (motion.scene_flow_valid & motion.dynamic[:-1]).any()


def test_scene_flow_is_invalid_where_flow_is_uncertain(ground_truth: AnnotatedClip) -> None:
    assert ground_truth.flow is not None
    uncertainty = np.full(ground_truth.flow.forward.shape[:3], 2, np.float32)
    motion = estimate_motion(
        without_scene_flow(ground_truth).with_(flow=replace(ground_truth.flow, uncertainty=uncertainty))
    )
    assert not (motion.scene_flow_valid & motion.dynamic[:-1]).any()


def test_ground_truth_motion_labels_are_not_recomputed(ground_truth: AnnotatedClip) -> None:
    kept = label(ground_truth).motion
    assert all(part is getattr(kept, name) for name, part in vars(ground_truth.motion).items())


def test_network_scene_flow_is_converted_to_the_world_frame_and_scale_of_the_clip(ground_truth: AnnotatedClip) -> None:
    true_motion = ground_truth.motion
    in_camera = np.einsum("tji,thwj->thwi", ground_truth.cameras.world_from_cam[:-1, :3, :3], true_motion.scene_flow)
    raw = RawSceneFlow(
        vectors=np.float32(3 * in_camera), valid=true_motion.scene_flow_valid, z=3 * ground_truth.depth.z
    )
    vectors = find_scene_flow(Inputs.of(ground_truth, raw_scene_flow=raw), options.Motion()).scene_flow.vectors
    np.testing.assert_allclose(vectors[raw.valid], true_motion.scene_flow[raw.valid], atol=1e-6)
