"""`worldreel.track` against a renderer that knows where every point is, and whether it can be seen."""

from dataclasses import dataclass, replace

import numpy as np
import pytest

import worldreel
from tests.support import jointed, scene
from worldreel.annotate.datasets.synthetic import raycast
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip, Flow, Tracks
from worldreel.shared.errors import InputError
from worldreel.shared.labels.tracks.queries import choose_queries


@dataclass(frozen=True)
class Followed:
    """Tracks beside their ground truth; all arrays are frames x points."""

    found: Tracks
    off_px: np.ndarray
    is_visible: np.ndarray


def follow(rendered: jointed.Scene, queries: np.ndarray, clip: AnnotatedClip | None = None) -> Followed:
    """Tracks the queries, which are pixel centers, and compares the tracks with the renderer's ground truth.

    `clip` replaces the rendered clip, for example by one with damaged labels.
    """
    tracks = worldreel.track(clip or rendered.clip, queries)

    starts = [(rendered.hits[t], y, x) for t, x, y in queries.astype(int)]
    body = np.array([hits.body[y, x] for hits, y, x in starts])
    points = replace(rendered.hits[0], body=body, local=np.array([hits.local[:, y, x] for hits, y, x in starts]).T)
    fx, fy, cx, cy = rendered.world.intrinsics

    off_px = []
    is_visible = []
    for t, pose in enumerate(rendered.clip.cameras.world_from_cam):
        uv, z = raycast.project(rendered.world, points, t)
        x, y, found_z = ((tracks.p_world[t] - pose[:3, 3]) @ pose[:3, :3]).T
        with np.errstate(all="ignore"):
            off = np.hypot(fx * x / found_z + cx - uv[0], fy * y / found_z + cy - uv[1])
        off_px.append(np.where(tracks.valid[t], off, np.inf))
        is_inside = (z > 0) & (uv > 0).all(0) & (uv[0] < 2 * cx) & (uv[1] < 2 * cy)
        is_visible.append(is_inside & (raycast.cast(rendered.world, t, uv).z > z - 1e-3))
    return Followed(tracks, np.array(off_px), np.array(is_visible))


def queries_on(mask: np.ndarray, t: int) -> np.ndarray:
    rows, columns = np.nonzero(mask)
    return np.column_stack((np.full(len(rows), t), columns + 0.5, rows + 0.5))


def trunk(rendered: jointed.Scene, t: int) -> np.ndarray:
    return queries_on(rendered.hits[t].body == 1, t)


@pytest.fixture(scope="module")
def bowing() -> jointed.Scene:
    return jointed.scene(2, action="bows", camera="traveling")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_point_tracks_from_ground_truth_labels_are_accurate_to_a_pixel(seed: int) -> None:
    rendered = jointed.scene(seed)
    followed = follow(rendered, choose_queries(rendered.clip))
    assert (followed.off_px[followed.is_visible] < 1).mean() > 0.95
    assert (followed.found.visible == followed.is_visible).mean() > 0.95
    assert not (followed.found.visible & ~followed.found.valid).any()
    assert not followed.found.p_world[~followed.found.valid].any()


@pytest.mark.slow
def test_a_static_point_does_not_drift_and_returns_after_an_occlusion() -> None:
    rendered = jointed.scene(0, action="enters_and_leaves", camera="fixed")
    behind_the_person = rendered.clip.motion.dynamic[8] & ~rendered.clip.motion.dynamic[[0, -1]].any(0)
    tracks = worldreel.track(rendered.clip, queries_on(behind_the_person, 0))
    assert tracks.valid.all()
    assert not np.ptp(tracks.p_world, axis=0).any()
    assert [tracks.visible[t].mean() for t in (0, 8, -1)] == [1, 0, 1]


@pytest.mark.slow
def test_point_tracks_survive_frames_with_partly_corrupted_flow(bowing: jointed.Scene) -> None:
    queries = trunk(bowing, 8)
    forward, backward = bowing.clip.flow.forward.copy(), bowing.clip.flow.backward.copy()
    stripes = np.arange(forward.shape[1]) % 8 < 3
    forward[[4, 5, 10, 11], :] += 6 * stripes[:, None, None]
    backward[[4, 5, 10, 11], :] += 6 * stripes[:, None, None]

    followed = follow(bowing, queries, bowing.clip.with_(flow=Flow(forward=forward, backward=backward, source="bad")))

    for t in (0, -1):
        assert (followed.off_px[t][followed.is_visible[t]] < 1).mean() > 0.8
        assert followed.found.visible[t][followed.is_visible[t]].mean() > 0.8


@pytest.mark.slow
def test_point_track_ends_when_its_object_disappears_instead_of_jumping_to_the_background(
    bowing: jointed.Scene,
) -> None:
    motion = bowing.clip.motion
    is_there = (np.arange(17) < 4)[:, None, None]
    gone = replace(motion, dynamic=motion.dynamic & is_there, instances=motion.instances * is_there)

    tracks = worldreel.track(bowing.clip.with_(motion=gone), trunk(bowing, 0))

    assert tracks.visible[3].mean() > 0.5
    assert not tracks.visible[4:].any()
    assert not tracks.valid[-1].any()


@pytest.mark.slow
def test_a_track_does_not_depend_on_the_other_queries(bowing: jointed.Scene) -> None:
    queries = choose_queries(bowing.clip, 20, 60)
    together, alone = (worldreel.track(bowing.clip, some) for some in (queries, queries[::7]))
    assert np.array_equal(together.valid[:, ::7], alone.valid)
    np.testing.assert_allclose(together.p_world[:, ::7], alone.p_world, atol=1e-3)


def test_default_queries_cover_the_scene_and_moving_objects_more_densely() -> None:
    clip = scene.tiny("lateral")
    t, x, y = choose_queries(clip).astype(int).T
    assert clip.motion.dynamic[t, y, x].mean() > 1.3 * clip.motion.dynamic.mean()
    assert np.histogram2d(x, y, 4, ((0, 64), (0, 48)))[0].all()


def test_default_track_queries_avoid_pixels_with_invalid_scene_flow() -> None:
    clip = scene.tiny("lateral")
    motion = replace(clip.motion, scene_flow_valid=~clip.motion.dynamic[:-1])
    t, x, y = choose_queries(clip.with_(motion=motion)).astype(int).T
    assert not clip.motion.dynamic[t, y, x].any()


def test_tracking_a_decoded_clip_gives_valid_tracks_only_for_queries_with_depth() -> None:
    clip = scene.tiny("lateral")
    valid = clip.depth.valid.copy()
    valid[:, :4] = False
    clip = clip.with_(depth=replace(clip.depth, z=clip.depth.z * valid, valid=valid))
    stored = shards.decode(clip.id, shards.encode(clip, shards.Store()))

    tracks = worldreel.track(stored, [(2, 5.5, 1.5), (2, 5.5, 8.5)])

    assert not tracks.valid[:, 0].any()
    np.testing.assert_allclose(tracks.p_world[2, 1], clip.pointmap()[2, 8, 5], rtol=0.01)
    assert worldreel.track(stored, []).p_world.shape == (9, 0, 3)


@pytest.mark.parametrize(
    ("queries", "message"),
    [
        ([(0, 1, 1), (9, 1, 1)], "query 1 has frame 9, .* expected a whole frame from 0 to 8"),
        ([(0.5, 1, 1)], "query 0 has frame 0.5"),
        ([(0, 64, 1)], "x 64 .* 0 <= x < 64"),
        ([(0, 1, -1)], "y -1"),
        ([(0, np.nan, 1)], "x nan"),
        ([(1, 1)], r"the shape \(1, 2\), expected N rows of frame, x and y"),
        ("all", "not an array of numbers"),
    ],
)
def test_tracking_rejects_malformed_or_out_of_range_queries(queries: object, message: str) -> None:
    with pytest.raises(InputError, match=message):
        worldreel.track(scene.tiny("lateral"), queries)


@pytest.mark.parametrize("label", ["depth", "cameras", "motion", "flow"])
def test_tracking_reports_which_required_label_is_missing(label: str) -> None:
    with pytest.raises(InputError, match=f"has no [a-z ]*{label}"):
        worldreel.track(scene.tiny("lateral").with_(**{label: None}))
