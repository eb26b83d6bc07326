"""Worlds: the labels agree with each other, and no speed, focal length or distance comes twice."""

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from worldreel.annotate.datasets.synthetic import raycast, worlds
from worldreel.shared import camera

SIZE = {"frames": 5, "height": 32, "width": 48}


@pytest.mark.parametrize("number", range(4))
def test_synthetic_scene_flow_agrees_with_optical_flow_and_with_the_depth_of_the_next_frame(number):
    clip = worlds.clip(number, **SIZE)
    cam_from_world = camera.invert(clip.cameras.world_from_cam[1])
    moved_points = camera.transform(cam_from_world, clip.pointmap()[0] + clip.motion.scene_flow[0])[clip.depth.valid[0]]
    flow_targets = (np.moveaxis(raycast.centers(32, 48), 0, -1) + clip.flow.forward[0])[clip.depth.valid[0]]

    assert np.abs(camera.project(moved_points, clip.cameras.intrinsics[1]) - flow_targets).max() < 0.05

    target_depth = raycast.cast(worlds.build(number, **SIZE)[0], 1, flow_targets.T).z
    assert np.mean(np.abs(target_depth / moved_points[:, 2] - 1) < 1e-3) > 0.8
    assert not clip.motion.scene_flow[~clip.motion.dynamic[:-1]].any()
    assert np.array_equal(clip.motion.sky, ~clip.depth.valid)


def test_ray_cast_ellipsoid_has_hits_on_its_surface_and_the_expected_silhouette_area():
    half_m = np.array((0.2, 1.0, 0.5))
    pose = raycast.poses(np.zeros(1), np.zeros(1), np.full(1, 20.0))
    body = raycast.Body(half_m=half_m, stage_from_body=pose, round=True)
    world = raycast.World(
        low=np.full(3, -99),
        high=np.full(3, 99),
        bodies=(body,),
        stage_from_cam=np.eye(4)[None],
        intrinsics=(600, 600, 32, 32),
    )

    hits = raycast.cast(world, 0, raycast.centers(64, 64))

    np.testing.assert_allclose(np.linalg.norm(hits.local[:, hits.body == 1].T / half_m, axis=1), 1, atol=1e-6)
    assert (hits.body == 1).sum() == pytest.approx(np.pi * 6 * 30, rel=0.03)


def test_synthetic_scenes_vary_in_camera_motion_and_focal_length():
    """If these repeated, a model could memorize them."""
    scenes = [worlds.build(number, **SIZE) for number in range(40)]
    rotation_angles = np.array(
        [
            Rotation.from_matrix(world.stage_from_cam[0, :3, :3].T @ world.stage_from_cam[-1, :3, :3]).magnitude()
            for world, _ in scenes
        ]
    )
    rotation_angles = rotation_angles[rotation_angles > 1e-9]

    assert 20 < len(set(rotation_angles.round(6))) == len(rotation_angles) < 40
    assert rotation_angles.max() > 10 * rotation_angles.min()
    assert len({world.intrinsics[0] for world, _ in scenes}) > 35
    assert {caption.partition("the camera ")[2] for _, caption in scenes} == set(worlds.CAMERAS)
    assert any((world.instances == 1).sum() > 1 for world, _ in scenes), "a jointed body has several parts"
