"""A person who passes close before the lens costs only the frames that they fill."""

import numpy as np
import pytest

from tests.support import cards
from tests.support.labeling import bare, label, rotation_deg
from worldreel.annotate.cameras import keyframes
from worldreel.annotate.cameras.views import LONG_SIDE_PX, Views
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.pairs import PairFlows
from worldreel.shared.clip import Instances

PATH = cards.path((0.02, 0.004, 0), (0.15, -0.5, 0.2), frames=25)


def film_passerby(width_m):
    """The person passes 0.5 m before the camera, whose view is 0.6 m wide there."""
    person = cards.Card(0.5, x=(-1.2 - width_m / 2, -1.2 + width_m / 2), speed=0.115)
    truth = cards.film((*cards.ROOM, person), PATH)
    return bare(
        truth, instances=Instances(ids=(truth.depth.z < 1).astype(np.int32), classes=("person",), source="true")
    )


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

    keys = Views.of(clip, Dis().load(), LONG_SIDE_PX).keys

    assert (12 not in keys) == is_bridged


def test_bridging_does_not_change_the_flow_that_other_stages_share():
    clip = film_passerby(0.8)
    cache = PairFlows(clip.rgb, Dis().load())
    shared = keyframes.with_keyframes(clip.rgb, cache, LONG_SIDE_PX)
    first_to_last = np.array([(0, len(clip.rgb) - 1)])
    _, points = keyframes.point_grid(shared.size, 8)
    before, _, _ = shared.at_points(first_to_last, points)

    views = Views.of(clip, cache, LONG_SIDE_PX)

    assert 12 not in views.keys
    assert 12 in shared.keyframes
    assert shared.at_points(first_to_last, points)[0].equal(before)


def test_repeated_tiles_are_not_bridged():
    """Flow would match a tile with any of its neighbors."""
    clip = film_passerby(0.8)
    tile = np.random.default_rng(0).integers(0, 256, (4, 4, 1), np.uint8).repeat(4, 0).repeat(4, 1)
    wall = np.stack([np.roll(np.tile(tile, (6, 9, 3)), 2 * t, axis=1) for t in range(len(PATH))])
    is_wall = clip.instances.ids == 0
    clip.rgb[is_wall] = wall[is_wall]

    assert 12 in Views.of(clip, Dis().load(), LONG_SIDE_PX).keys
