"""The 3-D view of a clip: its surfaces are whole and in their place, and nothing joins two of them."""

from dataclasses import replace

import cv2
import numpy as np
import pytest
from scipy.spatial import KDTree
from scipy.spatial.transform import Rotation

from tests.support import scene
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.curate.report.scene import Scene, build_scene
from worldreel.shared.clip import AnnotatedClip, Tracks


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.tiny("lateral")


def points(scene_3d: Scene, name: str, t: int = 0) -> np.ndarray:
    layers = [layer for layer in scene_3d.layers if layer.name == name]
    return scene_3d.positions(np.concatenate([scene_3d.layer_vertices(layer, t) for layer in layers]))


def world_triangles(scene_3d: Scene) -> np.ndarray:
    first, count = scene_3d.layers[0].ranges[0]
    return scene_3d.positions(scene_3d.vertices[scene_3d.triangles[first : first + count]])


def with_depth(clip: AnnotatedClip, z: np.ndarray) -> AnnotatedClip:
    return clip.with_(depth=replace(clip.depth, z=z.astype(np.float32), valid=z > 0))


def test_triangles_lie_on_the_true_surfaces(truth: AnnotatedClip) -> None:
    scene_3d = build_scene(truth)
    static = truth.pointmap()[truth.depth.valid & ~truth.motion.dynamic]
    distances, _ = KDTree(static).query(world_triangles(scene_3d).mean(1))

    # The remaining triangles are faces seen edge-on, a pixel or two wide.
    assert np.percentile(distances, 99) < 0.03 * scene_3d.distance


def test_static_mesh_fills_background_behind_a_moving_object_from_other_frames() -> None:
    clip = scene.tiny("static")
    dynamic = np.zeros(clip.shape, bool)
    for t in range(len(dynamic)):
        dynamic[t, 15:35, 6 * t : 6 * t + 12] = True
    wall = with_depth(clip, np.where(dynamic, 2.0, 4.0))

    scene_3d = build_scene(wall.with_(motion=replace(clip.motion, dynamic=dynamic, instances=None)))

    hidden_in_the_middle_frame = wall.pointmap()[0][dynamic[4]]
    distances, _ = KDTree(points(scene_3d, "world")).query(hidden_in_the_middle_frame)
    assert distances.max() < 0.01


@pytest.mark.parametrize("blur", [1, 4])
def test_mesh_has_no_triangles_across_a_sharp_or_blurred_depth_edge(blur: int) -> None:
    clip = scene.tiny("static").with_(motion=None)
    step = cv2.blur(np.where(np.arange(64) < 30, 2.0, 4.0)[None], (blur, 1))

    scene_3d = build_scene(with_depth(clip, np.broadcast_to(step, clip.shape)))

    pose = clip.cameras.world_from_cam[0]
    z = (world_triangles(scene_3d) - pose[:3, 3]) @ pose[:3, 2]
    assert np.ptp(z, axis=1).max() < 0.01
    assert set(z.round(1).ravel().tolist()) == {2.0, 4.0}


def test_viewer_up_vector_is_the_floor_normal_in_a_rotated_world_frame() -> None:
    clip = rooms.clip(7, frames=5, height=48, width=64)
    floor = clip.pointmap()[0, -4:][~clip.motion.dynamic[0, -4:]]
    normal = np.linalg.svd(floor - floor.mean(0))[2][2]
    normal *= -np.sign(normal[1])

    rotated = np.eye(4)
    rotated[:3, :3] = Rotation.from_rotvec((0.9, -0.4, 2.0)).as_matrix()
    cameras = replace(clip.cameras, world_from_cam=rotated @ clip.cameras.world_from_cam)

    np.testing.assert_allclose(build_scene(clip.with_(cameras=cameras)).up, rotated[:3, :3] @ normal, atol=0.02)


def test_viewer_finds_no_up_vector_if_only_a_wall_is_visible(truth: AnnotatedClip) -> None:
    assert build_scene(with_depth(truth, np.full(truth.shape, 3.0))).up is None


def test_dynamic_objects_without_depth_are_cards_near_the_ground_below(truth: AnnotatedClip) -> None:
    scene_3d = build_scene(with_depth(truth, np.where(truth.motion.dynamic, 0, truth.depth.z)))
    assert "dynamic" not in {layer.name for layer in scene_3d.layers}
    pose = truth.cameras.world_from_cam[4]
    z = (points(scene_3d, "guess", 4) - pose[:3, 3]) @ pose[:3, 2]
    assert np.ptp(z) < 0.01 * scene_3d.distance  # flat
    assert 0.3 < np.median(z) / np.median(truth.depth.z[4][truth.motion.dynamic[4]]) < 3


def test_a_path_leads_from_the_first_to_the_last_position_of_its_instance(truth: AnnotatedClip) -> None:
    path = points(build_scene(truth), "paths")
    for t in (0, -1):
        center = np.median(truth.pointmap()[t][truth.motion.dynamic[t]], axis=0)
        np.testing.assert_allclose(path[t], center, atol=0.05)


def test_track_trails_end_at_the_points_current_positions(truth: AnnotatedClip) -> None:
    start = truth.pointmap()[0, 10, 10:14].astype(np.float32)
    p_world = np.stack([start + 0.1 * t for t in range(len(truth.rgb))])
    everywhere = np.ones(p_world.shape[:2], bool)
    tracks = Tracks(p_world=p_world, valid=everywhere, visible=everywhere, source="test")
    scene_3d = build_scene(truth.with_(tracks=tracks))
    np.testing.assert_allclose(points(scene_3d, "tracks", 5)[1::2][-4:], p_world[5], atol=2 * scene_3d.step)


def test_the_few_tracks_are_moving_ones_from_every_part_of_a_shot(truth: AnnotatedClip) -> None:
    """Only 40 of the 200 points move. Half of all points are tracked up to frame 4, and the others after it."""
    p_world = np.repeat(truth.pointmap()[0].reshape(1, -1, 3)[:, :200], 9, axis=0).astype(np.float32)
    p_world[:, 80:120] += 0.1 * np.arange(9)[:, None, None]
    valid = (np.arange(9)[:, None] <= 4) == (np.arange(200) < 100)

    scene_3d = build_scene(truth.with_(tracks=Tracks(p_world=p_world, valid=valid, visible=valid, source="test")))

    segments = points(scene_3d, "few_tracks", 8).reshape(-1, 2, 3)
    assert len(segments) == 8 * (4 + 3)
    assert np.ptp(segments, axis=1).min() > 0.09
    assert len(points(scene_3d, "tracks", 1)) == 2 * 100


def test_a_clip_without_stored_tracks_has_trails_on_its_moving_objects(truth: AnnotatedClip) -> None:
    trails = points(build_scene(truth), "tracks", 1)
    distances, _ = KDTree(truth.pointmap()[1][truth.motion.dynamic[1]]).query(trails[1::2])
    assert np.median(distances) < 0.05
    assert np.linalg.norm(trails[1::2] - trails[::2], axis=1).min() > 0
