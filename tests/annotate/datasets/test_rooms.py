"""Rooms: the labels agree with the pixels and with each other, and the caption says what happens."""

import numpy as np
import pytest

from worldreel.annotate.datasets.synthetic import rooms
from worldreel.train.experiments.bases.rooms import WORDS


def _project(clip, p_world: np.ndarray, t: int) -> np.ndarray:
    """Projects world points to pixel coordinates in frame t."""
    world_from_cam = clip.cameras.world_from_cam[t]
    intrinsics = clip.cameras.intrinsics[t]
    p_cam = (p_world - world_from_cam[:3, 3]) @ world_from_cam[:3, :3]
    return p_cam[..., :2] / p_cam[..., 2:] * intrinsics[:2] + intrinsics[2:]


@pytest.mark.parametrize("number", range(6))
def test_projected_scene_flow_of_a_synthetic_room_equals_its_optical_flow(number):
    clip = rooms.clip(number)
    height, width = clip.rgb.shape[1:3]
    centers = np.stack(np.meshgrid(np.arange(width) + 0.5, np.arange(height) + 0.5), -1)
    points = clip.pointmap()

    for t in range(len(clip.rgb) - 1):
        assert np.abs(_project(clip, points[t], t) - centers).max() < 0.01
        error = _project(clip, points[t] + clip.motion.scene_flow[t], t + 1) - centers - clip.flow.forward[t]
        assert np.abs(error).max() < 0.05


def test_room_flow_is_photometrically_consistent():
    clip = rooms.clip(3)
    flow = np.round(clip.flow.forward[0]).astype(int)
    rows, columns = np.mgrid[8:56, 12:84]
    warped = clip.rgb[1, (rows + flow[8:56, 12:84, 1]).clip(0, 63), (columns + flow[8:56, 12:84, 0]).clip(0, 95)]
    error = np.abs(warped.astype(int) - clip.rgb[0, 8:56, 12:84]).mean(-1)

    assert np.median(error) < 3


def test_room_captions_stay_in_the_vocabulary_and_name_the_true_pan_direction():
    pan_signs = {"pans left": -1, "pans right": 1}
    seen_pans = set()

    for number in range(60):
        world, _, caption = rooms.build(number, frames=9, height=64, width=96)
        assert set(caption.replace(",", " ").split()) <= set(WORDS.split())
        first, last = world.stage_from_cam[[0, -1]]
        right = (first[:3, :3].T @ last[:3, 2])[0]
        for direction, sign in pan_signs.items():
            if direction in caption:
                assert np.sign(right) == sign
                seen_pans.add(direction)
    assert seen_pans == set(pan_signs)


def test_reversing_the_camera_keeps_the_first_frame_and_changes_the_last():
    original = rooms.clip(1)
    opposite = rooms.clip(1, reverse="camera")

    assert np.array_equal(original.rgb[0], opposite.rgb[0])
    assert not np.array_equal(original.rgb[-1], opposite.rgb[-1])


def test_room_objects_move_as_captioned_and_reversing_affects_only_the_first_object():
    object_counts = set()

    for number in range(30):
        world, _, caption = rooms.build(number, frames=9, height=64, width=96)
        reversed_world, _, reversed_caption = rooms.build(number, frames=9, height=64, width=96, reverse="object")
        rightward_travel = [
            (room.stage_from_body[1:, -1] - room.stage_from_body[1:, 0])[:, :3, 3] @ world.stage_from_cam[0, :3, 0]
            for room in (world, reversed_world)
        ]
        assert (rightward_travel[0] > 1).sum() == caption.count("to the right")
        assert (rightward_travel[0] < -1).sum() == caption.count("to the left")
        assert np.allclose(rightward_travel[1], [-rightward_travel[0][0], *rightward_travel[0][1:]])
        assert sum(a != b for a, b in zip(caption.split(", "), reversed_caption.split(", "))) == 1
        object_counts.add(np.count_nonzero(world.instances))
    assert object_counts == {1, 2, 3}


def test_synthetic_room_read_as_a_dataset_equals_the_directly_rendered_clip():
    scene = rooms.Rooms().open("rooms://00000002")
    clip = rooms.clip(2)
    frame = scene.frame(4)
    flow = scene.flow(0, 1)

    assert np.array_equal(frame.rgb, clip.rgb[4])
    assert np.array_equal(frame.z, clip.depth.z[4])
    assert np.allclose(flow.values, clip.flow.forward[0])
    assert scene.caption(np.arange(9)) == clip.caption
