"""The figures of point tracks, for exact labels and for labels with planted errors."""

from dataclasses import replace

import numpy as np
import pytest

from tests.benchmarks.track_errors import compare_tracks
from tests.pipelines.evaluate.test_filmed import track_of
from tests.support import scene
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth


@pytest.mark.slow
def test_track_metrics_detect_a_moving_object_that_is_labeled_as_static_or_too_slow() -> None:
    clip = scene.clip("lateral", frames=9, height=96, width=128, focal=120.0)
    point = track_of(clip)
    poses = clip.cameras.world_from_cam
    p_world = (poses[:, :3, :3] @ point["track"][..., None])[..., 0] + poses[:, :3, 3]
    truth = replace(
        GroundTruth.from_clip(clip),
        tracks=dict(enumerate(p_world[:, None])),
        tracks_px=dict(enumerate(point["track_px"][:, None] + 0.5)),
    )

    exact = compare_tracks(clip, truth)
    assert exact["tracks.near"] > 0.95
    assert exact["tracks.astray"] == exact["dynamic.taught_still"] == 0
    assert max(exact["tracks.moved"], exact["tracks.scene_flow_error"]) < 0.1

    motion = clip.motion
    static = replace(motion, dynamic=np.zeros_like(motion.dynamic), scene_flow=0 * motion.scene_flow, instances=None)
    wrong = compare_tracks(clip.with_(motion=static), truth)
    assert wrong["tracks.near"] < 0.8
    assert [wrong[name] for name in ("dynamic.taught_still", "tracks.moved", "tracks.scene_flow_error")] == [1, 1, 1]

    slow = compare_tracks(clip.with_(motion=replace(motion, scene_flow=motion.scene_flow / 4)), truth)
    assert slow["tracks.scene_flow_error"] == pytest.approx(0.75, abs=0.03)


def test_track_metrics_penalize_an_object_that_is_twice_as_far_and_twice_as_fast() -> None:
    """The scale must be aligned on the static scene. Aligning it on the object would hide this error."""
    clip = scene.tiny("static")
    moves = clip.motion.dynamic
    t, y, x = np.argwhere(moves[:1])[moves[0].sum() // 2]
    start = clip.pointmap()[t, y, x]
    tracks = {0: start[None], 1: start[None] + clip.motion.scene_flow[0, y, x]}
    truth = replace(
        GroundTruth.from_clip(clip),
        depth_moves=dict(enumerate(moves | (np.arange(48) > 8)[:, None])),
        tracks=tracks,
        tracks_px=dict.fromkeys((0, 1), np.array([[x + 0.5, y + 0.5]])),
    )
    too_far = np.where(np.stack(list(truth.depth_moves.values())), np.float32(2), np.float32(1))
    motion = replace(clip.motion, scene_flow=2 * clip.motion.scene_flow)

    errors = compare_tracks(clip.with_(depth=replace(clip.depth, z=too_far * clip.depth.z), motion=motion), truth)

    assert errors["tracks.scene_flow_error"] == pytest.approx(1, abs=0.05)
