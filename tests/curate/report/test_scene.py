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


def points(made: Scene, name: str, t: int = 0) -> np.ndarray:
    layers = [layer for layer in made.layers if layer.name == name]
    return made.positions(np.concatenate([made.layer_vertices(layer, t) for layer in layers]))


def world_triangles(made: Scene) -> np.ndarray:
    first, count = made.layers[0].ranges[0]
    return made.positions(made.vertices[made.triangles[first : first + count]])


def with_depth(clip: AnnotatedClip, z: np.ndarray) -> AnnotatedClip:
    return clip.with_(depth=replace(clip.depth, z=z.astype(np.float32), valid=z > 0))


def test_triangles_lie_on_the_true_surfaces(truth: AnnotatedClip) -> None:
    made = build_scene(truth)
    static = truth.pointmap()[truth.depth.valid & ~truth.motion.dynamic]
    distances, _ = KDTree(static).query(world_triangles(made).mean(1))
    assert np.percentile(distances, 99) < 0.03 * made.distance  # the rest are faces seen edge-on, a pixel or two wide


def test_what_an_object_uncovers_is_filled_from_other_frames() -> None:
    clip = scene.tiny("static")
    dynamic = np.zeros(clip.shape, bool)
    for t in range(len(dynamic)):
        dynamic[t, 15:35, 6 * t : 6 * t + 12] = True
    wall = with_depth(clip, np.where(dynamic, 2.0, 4.0))
    made = build_scene(wall.with_(motion=replace(clip.motion, dynamic=dynamic, instances=None)))
    hidden_in_the_middle_frame = wall.pointmap()[0][dynamic[4]]
    distances, _ = KDTree(points(made, "world")).query(hidden_in_the_middle_frame)
    assert distances.max() < 0.01


@pytest.mark.parametrize("blur", [1, 4])
def test_nothing_is_drawn_between_the_two_sides_of_a_depth_edge(blur: int) -> None:
    clip = scene.tiny("static").with_(motion=None)
    step = cv2.blur(np.where(np.arange(64) < 30, 2.0, 4.0)[None], (blur, 1))
    made = build_scene(with_depth(clip, np.broadcast_to(step, clip.shape)))
    pose = clip.cameras.world_from_cam[0]
    z = (world_triangles(made) - pose[:3, 3]) @ pose[:3, 2]
    assert np.ptp(z, axis=1).max() < 0.01
    assert set(z.round(1).ravel().tolist()) == {2.0, 4.0}


def test_up_is_the_normal_of_the_floor_in_any_world_frame() -> None:
    clip = rooms.clip(7, frames=5, height=48, width=64)
    floor = clip.pointmap()[0, -4:][~clip.motion.dynamic[0, -4:]]
    normal = np.linalg.svd(floor - floor.mean(0))[2][2]
    normal *= -np.sign(normal[1])
    rotated = np.eye(4)
    rotated[:3, :3] = Rotation.from_rotvec((0.9, -0.4, 2.0)).as_matrix()
    cameras = replace(clip.cameras, world_from_cam=rotated @ clip.cameras.world_from_cam)
    np.testing.assert_allclose(build_scene(clip.with_(cameras=cameras)).up, rotated[:3, :3] @ normal, atol=0.02)


def test_a_wall_is_no_ground(truth: AnnotatedClip) -> None:
    assert build_scene(with_depth(truth, np.full(truth.shape, 3.0))).up is None


def test_dynamic_objects_without_depth_are_cards_near_the_ground_below(truth: AnnotatedClip) -> None:
    made = build_scene(with_depth(truth, np.where(truth.motion.dynamic, 0, truth.depth.z)))
    assert "dynamic" not in {layer.name for layer in made.layers}
    pose = truth.cameras.world_from_cam[4]
    z = (points(made, "guess", 4) - pose[:3, 3]) @ pose[:3, 2]
    assert np.ptp(z) < 0.01 * made.distance  # flat
    assert 0.3 < np.median(z) / np.median(truth.depth.z[4][truth.motion.dynamic[4]]) < 3


def test_a_path_leads_from_the_first_to_the_last_position_of_its_instance(truth: AnnotatedClip) -> None:
    path = points(build_scene(truth), "paths")
    for t in (0, -1):
        center = np.median(truth.pointmap()[t][truth.motion.dynamic[t]], axis=0)
        np.testing.assert_allclose(path[t], center, atol=0.05)


def test_tracks_end_where_their_points_are(truth: AnnotatedClip) -> None:
    start = truth.pointmap()[0, 10, 10:14].astype(np.float32)
    p_world = np.stack([start + 0.1 * t for t in range(len(truth.rgb))])
    everywhere = np.ones(p_world.shape[:2], bool)
    tracks = Tracks(p_world=p_world, valid=everywhere, visible=everywhere, source="test")
    made = build_scene(truth.with_(tracks=tracks))
    np.testing.assert_allclose(points(made, "tracks", 5)[1::2][-4:], p_world[5], atol=2 * made.step)


def test_a_clip_without_stored_tracks_has_trails_on_its_moving_objects(truth: AnnotatedClip) -> None:
    trails = points(build_scene(truth), "tracks", 1)
    distances, _ = KDTree(truth.pointmap()[1][truth.motion.dynamic[1]]).query(trails[1::2])
    assert np.median(distances) < 0.05
    assert np.linalg.norm(trails[1::2] - trails[::2], axis=1).min() > 0
