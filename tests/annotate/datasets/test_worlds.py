"""Worlds: the labels agree with each other, and no speed, focal length or distance comes twice."""

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from worldreel.annotate.datasets.synthetic import raycast, worlds
from worldreel.shared import camera

SIZE = {"frames": 5, "height": 32, "width": 48}


@pytest.mark.parametrize("number", range(4))
def test_scene_flow_leads_to_the_surface_that_the_flow_ends_on(number):
    clip = worlds.clip(number, **SIZE)
    cam_from_world = camera.invert(clip.cameras.world_from_cam[1])
    moved = camera.transform(cam_from_world, clip.pointmap()[0] + clip.motion.scene_flow[0])[clip.depth.valid[0]]
    ends = (np.moveaxis(raycast.centers(32, 48), 0, -1) + clip.flow.forward[0])[clip.depth.valid[0]]
    assert np.abs(camera.project(moved, clip.cameras.intrinsics[1]) - ends).max() < 0.05
    seen = raycast.cast(worlds.build(number, **SIZE)[0], 1, ends.T).z
    assert np.mean(np.abs(seen / moved[:, 2] - 1) < 1e-3) > 0.8
    assert not clip.motion.scene_flow[~clip.motion.dynamic[:-1]].any()
    assert np.array_equal(clip.motion.sky, ~clip.depth.valid)


def test_an_ellipsoid_is_hit_on_its_surface_and_to_its_tips():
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


def test_nothing_can_be_recalled():
    built = [worlds.build(number, **SIZE) for number in range(40)]
    turns = np.array(
        [
            Rotation.from_matrix(w.stage_from_cam[0, :3, :3].T @ w.stage_from_cam[-1, :3, :3]).magnitude()
            for w, _ in built
        ]
    )
    turns = turns[turns > 1e-9]
    assert 20 < len(set(turns.round(6))) == len(turns) < 40
    assert turns.max() > 10 * turns.min()
    assert len({world.intrinsics[0] for world, _ in built}) > 35
    assert {caption.partition("the camera ")[2] for _, caption in built} == set(worlds.CAMERAS)
    assert any((world.instances == 1).sum() > 1 for world, _ in built), "a jointed body has several parts"
