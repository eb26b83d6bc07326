"""Rooms: the labels agree with the pixels and with each other, and the caption says what happens."""

import numpy as np
import pytest

from worldreel.annotate.datasets.synthetic import rooms
from worldreel.train.experiments.bases.rooms import WORDS


def _seen(clip, p_world: np.ndarray, t: int) -> np.ndarray:
    """Where world points are in frame t."""
    world_from_cam = clip.cameras.world_from_cam[t]
    intrinsics = clip.cameras.intrinsics[t]
    p_cam = (p_world - world_from_cam[:3, 3]) @ world_from_cam[:3, :3]
    return p_cam[..., :2] / p_cam[..., 2:] * intrinsics[:2] + intrinsics[2:]


@pytest.mark.parametrize("number", range(6))
def test_points_that_ride_on_their_body_are_seen_where_the_flow_leads(number):
    clip = rooms.clip(number)
    height, width = clip.rgb.shape[1:3]
    centers = np.stack(np.meshgrid(np.arange(width) + 0.5, np.arange(height) + 0.5), -1)
    points = clip.pointmap()
    for t in range(len(clip.rgb) - 1):
        assert np.abs(_seen(clip, points[t], t) - centers).max() < 0.01
        off = _seen(clip, points[t] + clip.motion.scene_flow[t], t + 1) - centers - clip.flow.forward[t]
        assert np.abs(off).max() < 0.05


def test_flow_finds_the_same_color_again():
    clip = rooms.clip(3)
    flow = np.round(clip.flow.forward[0]).astype(int)
    rows, columns = np.mgrid[8:56, 12:84]
    there = clip.rgb[1, (rows + flow[8:56, 12:84, 1]).clip(0, 63), (columns + flow[8:56, 12:84, 0]).clip(0, 95)]
    off = np.abs(there.astype(int) - clip.rgb[0, 8:56, 12:84]).mean(-1)
    assert np.median(off) < 3


def test_captions_say_what_moves_and_how_the_camera_goes():
    ways = {"pans left": -1, "pans right": 1}
    found = set()
    for number in range(60):
        world, _, caption = rooms.build(number, frames=9, height=64, width=96)
        assert set(caption.replace(",", " ").split()) <= set(WORDS.split())
        first, last = world.stage_from_cam[[0, -1]]
        right = (first[:3, :3].T @ last[:3, 2])[0]
        for direction, sign in ways.items():
            if direction in caption:
                assert np.sign(right) == sign
                found.add(direction)
    assert found == set(ways)


def test_reversing_the_camera_changes_nothing_else():
    as_is = rooms.clip(1)
    opposite = rooms.clip(1, reverse="camera")
    assert np.array_equal(as_is.rgb[0], opposite.rgb[0])
    assert not np.array_equal(as_is.rgb[-1], opposite.rgb[-1])


def test_objects_move_as_the_caption_says_and_one_can_be_reversed():
    counts = set()
    for number in range(30):
        world, _, caption = rooms.build(number, frames=9, height=64, width=96)
        other, _, other_caption = rooms.build(number, frames=9, height=64, width=96, reverse="object")
        ways = [
            (one.stage_from_body[1:, -1] - one.stage_from_body[1:, 0])[:, :3, 3] @ world.stage_from_cam[0, :3, 0]
            for one in (world, other)
        ]
        assert (ways[0] > 1).sum() == caption.count("to the right")
        assert (ways[0] < -1).sum() == caption.count("to the left")
        assert np.allclose(ways[1], [-ways[0][0], *ways[0][1:]])
        assert sum(a != b for a, b in zip(caption.split(", "), other_caption.split(", "))) == 1
        counts.add(np.count_nonzero(world.instances))
    assert counts == {1, 2, 3}


def test_a_scene_has_the_same_labels_as_the_clip():
    scene = rooms.Rooms().open("rooms://00000002")
    clip = rooms.clip(2)
    frame = scene.frame(4)
    flow = scene.flow(0, 1)
    assert np.array_equal(frame.rgb, clip.rgb[4])
    assert np.array_equal(frame.z, clip.depth.z[4])
    assert np.allclose(flow.values, clip.flow.forward[0])
    assert scene.caption(np.arange(9)) == clip.caption
