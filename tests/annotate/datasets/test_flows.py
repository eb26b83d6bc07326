"""Tests how missing optical flow and motion masks are derived from the other labels of a dataset."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.labeling import label
from tests.support.miniatures import drawing
from worldreel.annotate.datasets.dataset import Field, Tracks
from worldreel.annotate.datasets.importing import dynamics
from worldreel.annotate.datasets.importing.flows import Flows
from worldreel.annotate.motion import measured
from worldreel.shared.clip import AnnotatedClip, Flow

SIZE = {"frames": 9, "height": 96, "width": 128}


def _fields(flow: Flow, *, ahead: bool = True) -> list[Field]:
    fields = flow.forward if ahead else flow.backward
    return [Field(values=field, valid=np.ones(field.shape[:2], bool)) for field in fields]


def _without_flow_and_motion(clip: AnnotatedClip) -> AnnotatedClip:
    return replace(clip, flow=None, key_flow=None, motion=None)


@pytest.mark.parametrize("kind", ["lateral", "many_moving"])
@pytest.mark.parametrize("ahead", [True, False])
def test_flow_chained_over_four_frames_matches_the_true_long_range_flow(kind: str, ahead: bool) -> None:
    clip = drawing.true(kind, **SIZE).clip
    flows = Flows(_fields(clip.flow), _fields(clip.flow, ahead=False), [None] * 2, [None] * 2)
    completed = flows.complete(clip, static=False).store(_without_flow_and_motion(clip), "x").key_flow
    truth = clip.key_flow.forward if ahead else clip.key_flow.backward
    derived = completed.forward if ahead else completed.backward
    is_certain = completed.uncertainty == 0
    error = np.linalg.norm(derived - truth, axis=-1)

    assert completed.source == "x"
    if ahead:
        assert is_certain.mean() > 0.7
        assert np.percentile(error[is_certain], 99) < 0.15
        assert np.percentile(error[is_certain & (clip.motion.instances[0:8:4] > 0)], 95) < 0.1
        assert not is_certain[:, 1:-1, 1:-1][(error > 2)[:, 1:-1, 1:-1]].any()
    else:
        assert np.median(error) < 0.02


def test_flow_is_not_chained_across_a_frame_without_flow() -> None:
    clip = drawing.true(**SIZE).clip
    forward = _fields(clip.flow)
    flows = Flows([*forward[:3], None, *forward[4:]], [None] * 8, [None] * 2, [None] * 2)

    completed = flows.complete(clip, static=False).store(_without_flow_and_motion(clip), "x")

    assert completed.flow is None
    assert completed.key_flow is None


def test_occluded_pixels_keep_their_flow_but_are_marked_uncertain() -> None:
    clip = drawing.true(**SIZE).clip
    hidden = np.zeros(clip.shape[1:], bool)
    hidden[10:20, 30:40] = True
    forward = [replace(field, hidden=hidden) for field in _fields(clip.flow)]
    flows = Flows(forward, _fields(clip.flow, ahead=False), [None] * 2, [None] * 2)

    completed = flows.complete(clip, static=False).store(_without_flow_and_motion(clip), "x")

    np.testing.assert_array_equal(completed.flow.forward, clip.flow.forward)
    np.testing.assert_array_equal(completed.flow.uncertainty > 0, np.broadcast_to(hidden, (8, *hidden.shape)))
    assert (completed.key_flow.uncertainty[:, 10:20, 30:40] > 0).all()


def test_missing_flow_of_a_static_scene_is_derived_from_depth_and_cameras() -> None:
    truth = drawing.true("dolly", **SIZE).clip
    no_flows = Flows([None] * 8, [None] * 8, [None] * 2, [None] * 2)
    completed = no_flows.complete(truth, static=True).store(_without_flow_and_motion(truth), "x")
    background = truth.motion.instances == 0

    for derived, expected, is_static in (
        (completed.flow.forward, truth.flow.forward, background[:-1]),
        (completed.flow.backward, truth.flow.backward, background[1:]),
        (completed.key_flow.forward, truth.key_flow.forward, background[0:8:4]),
        (completed.key_flow.backward, truth.key_flow.backward, background[4:9:4]),
    ):
        assert np.abs(derived - expected)[is_static].max() < 1e-3


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "min_iou"), [("orbit", 0.8), ("many_moving", 0.55)])
def test_motion_mask_estimated_with_true_depth_and_cameras_overlaps_the_true_mask(kind: str, min_iou: float) -> None:
    clip = scene.clip(kind, frames=9, height=120, width=184)
    mask = label(_without_flow_and_motion(clip), until="dynamic").motion.dynamic

    assert (mask & clip.motion.dynamic).sum() > min_iou * (mask | clip.motion.dynamic).sum()


def test_points_that_vanish_from_the_depth_of_other_frames_lie_on_moving_objects() -> None:
    """A point has vanished if another frame sees a farther surface through its position."""
    clip = drawing.true("many_moving", **SIZE).clip

    vanished = measured.find_vanished_points(clip)

    assert (vanished & ~clip.motion.dynamic).sum() < 0.01 * vanished.sum()
    assert (vanished & clip.motion.dynamic).sum() > 0.3 * clip.motion.dynamic.sum()


@pytest.mark.slow
def test_no_static_point_vanishes_under_pure_camera_rotation() -> None:
    clip = scene.clip("pure_rotation", **SIZE)

    assert not measured.find_vanished_points(clip)[~clip.motion.dynamic].any()


@pytest.mark.parametrize(("object_z", "background_z"), [(2, 6), (2, 0), (0, 6)], ids=["wall", "sky", "hole"])
def test_an_object_keeps_its_backward_flow_if_it_or_its_background_has_no_depth(
    object_z: int, background_z: int
) -> None:
    clip = scene.tiny("static", frames=5).cut(0, 1)
    mask = np.zeros(clip.shape, bool)
    mask[0, 10:20, 10:20] = mask[1, 10:20, 14:24] = True
    z = np.where(mask, object_z, background_z).astype(np.float32)
    clip = clip.with_(depth=replace(clip.depth, z=z, valid=z > 0))
    forward = Field(values=mask[0, ..., None] * np.float32([4, 0]), valid=np.ones_like(mask[0]))

    (backward,) = Flows([forward], [None]).complete(clip, static=False).backward

    assert np.array_equal(backward.values[..., 0], -4 * mask[1])


@pytest.mark.parametrize("unit", [0.001, 1, 1000])
@pytest.mark.parametrize(("step", "moves"), [(0.05, True), (0.0005, False)])
def test_tracks_tell_motion_from_noise_in_any_unit(unit: float, step: float, moves: bool) -> None:
    clip = scene.tiny("static", frames=5)
    clip = clip.with_(
        depth=replace(clip.depth, z=clip.depth.z * np.float32(unit), metric=False),
        cameras=replace(clip.cameras, metric=False),
    )
    p_world = clip.pointmap()[0, 24, 20:40] + unit * step * np.arange(5)[:, None, None]
    is_known = np.ones(p_world.shape[:2], bool)
    tracks = dynamics.project_tracks(Tracks(p_world=p_world, visible=is_known, valid=is_known), clip, np.eye(4))

    dynamic = dynamics.find_moving(clip, Flows(), np.ones(clip.shape, np.int32), tracks, static=False)

    assert (dynamic == moves).all()
