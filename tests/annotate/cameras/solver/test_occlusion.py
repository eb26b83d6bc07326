"""A person who passes close before the lens costs only the frames that they fill."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.support import cards
from tests.support.labeling import bare, label, rotation_deg
from worldreel.annotate.cameras.geometry import keyframes, residuals
from worldreel.annotate.cameras.inputs.focal import Focal
from worldreel.annotate.cameras.inputs.views import LONG_SIDE_PX, Views
from worldreel.annotate.cameras.solver import estimate, occlusion, search
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.workspace import Workspace
from worldreel.shared.clip import Instances

PATH = cards.path((0.02, 0.004, 0), (0.15, -0.5, 0.2), frames=25)


def film_passerby(width_m):
    """The person passes 0.5 m before the camera, whose view is 0.6 m wide there."""
    return film_people([cards.Card(0.5, x=(-1.2 - width_m / 2, -1.2 + width_m / 2), speed=0.115)])


def film_people(people, path=PATH):
    truth = cards.film((*cards.ROOM, *people), path)
    return bare(
        truth, instances=Instances(ids=(truth.depth.z < 1).astype(np.int32), classes=("person",), source="true")
    )


def solve(clip, flow=None):
    views = Views.of(clip, flow or Dis().load(), LONG_SIDE_PX)
    return views, search.search(views, Focal(px=cards.FOCAL, source="given", rel_sigma=None)).state


def bridge(clip, flow=None):
    return occlusion.bridge_blocked_frames(*solve(clip, flow))


@pytest.mark.slow
def test_poses_and_focal_length_survive_a_person_who_fills_the_view():
    cameras = label(film_passerby(0.8), until="camera_flags").cameras

    assert rotation_deg(cameras.world_from_cam, PATH).max() < 1
    assert cameras.intrinsics[0, 0] == pytest.approx(cards.FOCAL, rel=0.1)
    travel = cameras.world_from_cam[:, 0, 3]
    assert travel / travel[-1] == pytest.approx(PATH[:, 0, 3] / PATH[-1, 0, 3], abs=0.07)
    assert not {"tracking_lost", "poor_fit", "flow_unreliable"} & set(cameras.flags)


@pytest.mark.parametrize(("width_m", "changes_place", "is_bridged"), [(0.8, 0, 1), (0.1, 0, 0), (0.8, 1, 0)])
def test_only_blocked_frames_between_two_views_of_one_place_are_bridged(width_m, changes_place, is_bridged):
    clip = film_passerby(width_m)
    if changes_place:
        clip.rgb[13:] = clip.rgb[13:, ::-1]

    keys = bridge(clip).keys

    assert (12 not in keys) == is_bridged


def test_the_bridge_joins_the_frames_that_share_the_most_background():
    """The person hides a part of the room in all keyframes but the first and the last."""
    views = bridge(film_passerby(0.8))

    assert [0, len(views.keys) - 1] in views.edges.tolist()


@pytest.mark.slow
def test_the_frames_between_two_passing_people_are_linked_although_the_camera_looks_aside():
    """The frames before the first person share more with those after the second one, but that link is not enough."""
    path = cards.path((0.02, 0.004, 0), (0.15, -0.2, 0.2), frames=25)
    glance_deg = np.interp(np.arange(25), (8, 10, 14, 16), (0, 12, 12, 0))
    path[:, :3, :3] @= Rotation.from_euler("x", glance_deg[:, None], degrees=True).as_matrix()
    people = [cards.Card(0.5, x=(x - 0.35, x + 0.35), speed=0.35) for x in (-2.97, -4.95)]

    cameras = label(film_people(people, path), until="camera_flags").cameras

    assert rotation_deg(cameras.world_from_cam, path).max() < 5
    assert "tracking_lost" in cameras.flags, "only six poses are interpolated, but the camera turns fast in them"


@pytest.mark.slow
def test_each_of_two_passing_people_gets_a_bridge():
    people = [cards.Card(0.5, x=(x - 0.4, x + 0.4), speed=0.3) for x in (-1.7, -5)]

    views = bridge(film_people(people))

    first, last = np.array(views.keys)[views.edges].T
    is_matched = views.coarse.weight.mean(1).numpy() > 0.25
    for blocked in (6, 18):
        assert blocked in views.blocked_frames
        assert is_matched[(first < blocked) & (blocked < last)].any()


@pytest.mark.parametrize("bridges", [[], [(0, 2)]])
def test_only_a_bridge_keeps_its_edge_although_little_of_its_flow_is_confident(bridges):
    noise = np.random.default_rng(0).integers(0, 256, (3, 48, 64, 3), np.uint8)
    pairs = Workspace(noise, Dis().load()).pairs

    keyframes.assign(pairs, [0, 1, 2], bridges)

    assert ([0, 2] in pairs.keyframe_edges.tolist()) == bool(bridges)


def test_bridging_does_not_change_the_flow_that_other_stages_share():
    clip = film_passerby(0.8)
    cache = Workspace(clip.rgb, Dis().load())
    shared = keyframes.with_keyframes(clip.rgb, cache, LONG_SIDE_PX)
    first_to_last = np.array([(0, len(clip.rgb) - 1)])
    _, points = keyframes.point_grid(shared.size, 8)
    before = shared.at_points(first_to_last, points).flow

    views = bridge(clip, cache)

    assert 12 not in views.keys
    assert 12 in shared.keyframes
    assert shared.at_points(first_to_last, points)[0].equal(before)


@pytest.mark.parametrize("still_part", [None, "subtitle", "gripper", "icons"])
def test_repeated_tiles_are_not_bridged(still_part):
    """Flow would match a tile with any of its neighbors. What is fixed in the image does not make a tile unique."""
    clip = film_passerby(0.8)
    rng = np.random.default_rng(0)
    tile = rng.integers(0, 250, (4, 4, 1), np.uint8).repeat(4, 0).repeat(4, 1)
    wall = np.stack([np.roll(np.tile(tile, (6, 9, 3)), 3 * t, axis=1) for t in range(len(PATH))])
    wall += rng.integers(0, 6, wall.shape, np.uint8)  # sensor noise
    is_wall = clip.instances.ids == 0
    clip.rgb[is_wall] = wall[is_wall]
    is_still = np.zeros_like(is_wall)
    if still_part == "icons":
        for row, column in rng.integers((4, 4), (92, 140), (12, 2)):
            is_still[:, row : row + 3, column : column + 4] = True
    elif still_part:
        is_still[:, -32:] = True
    clip.rgb[is_still] = np.broadcast_to(cards.film(cards.ROOM, PATH[:1]).rgb, clip.rgb.shape)[is_still]
    if still_part == "gripper":
        clip.instances.ids[is_still] = 1
    else:
        clip = replace(clip, overlay=is_still)

    assert 12 in bridge(clip).keys


@pytest.mark.parametrize(("seen_in", "is_bridged"), [(slice(11, 12), True), (slice(None), False)])
def test_a_break_is_bridged_only_if_an_object_passes_there(seen_in, is_bridged):
    """The detector sees little of a passing body. An object that is always in view, like a gripper, is no cause."""
    clip = film_passerby(0.01)
    clip.rgb[11:14] = np.random.default_rng(0).integers(0, 256, clip.rgb[11:14].shape, np.uint8)
    clip.instances.ids[:] = 0
    clip.instances.ids[seen_in, -12:] = 1
    views, state = solve(clip)

    assert residuals.find_tracking_gaps(views.coarse, state)
    assert (12 in occlusion.bridge_blocked_frames(views, state).blocked_frames) == is_bridged


def test_tracking_is_lost_where_no_point_continues_through_a_keyframe():
    """Each step is well tracked, but the left half links one keyframe to the past, and the right half to the future."""
    views, state = solve(bare(cards.film(cards.ROOM, PATH)))
    problem = views.coarse.only((views.coarse.edges[:, 0] - views.coarse.edges[:, 1]).abs() == 1)
    assert not residuals.find_tracking_gaps(problem, state)

    is_left = problem.points[:, 0] < problem.size[1] / 2
    is_hidden = (problem.edges[:, :1] == 2) & ((problem.edges[:, 1:] == 1) != is_left)
    assert residuals.find_tracking_gaps(replace(problem, weight=problem.weight * ~is_hidden), state)


@pytest.mark.slow
def test_a_long_run_of_interpolated_poses_is_flagged():
    views = Views.of(bare(cards.film(cards.ROOM, PATH)), Dis().load(), LONG_SIDE_PX)
    between = [t for t in range(len(PATH)) if t not in views.keys]
    focal = Focal(px=cards.FOCAL, source="given", rel_sigma=None)

    flags = [estimate.estimate(replace(views, blocked_frames=frozenset(between[:n])), focal).flags for n in (6, 7)]

    assert flags == [(), ("tracking_lost",)]
