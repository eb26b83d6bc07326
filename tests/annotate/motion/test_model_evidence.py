"""The tests of a model's vectors tell a mistake from the noise of a good model. They run on exact masks here."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import jointed, model_vectors
from tests.support.model_vectors import Errors
from worldreel.annotate.motion.model import camera_motion, confidence, evidence, regions
from worldreel.annotate.motion.model.frame_pair import FramePair
from worldreel.curate import measure
from worldreel.shared.clip import Cameras
from worldreel.shared.labels.weights import UNTESTED_CONFIDENCE


def render(action="walks", camera="traveling"):
    return jointed.scene(0, action=action, camera=camera, frames=9, height=128, width=192).clip


def judge(truth, vectors):
    return confidence.judge(truth, truth.flow, vectors.astype(np.float32), truth.motion.dynamic[:-1])


@pytest.mark.parametrize("factor", [0.5, 1, 1.5, -1])
def test_bias_shows_a_wrong_factor_but_not_noise(factor):
    truth = render()
    vectors = model_vectors.predict(truth, Errors(factor=factor, noise=0.1))["scene_flow"]

    bias = judge(truth, vectors).bias

    assert bias < 0.05 if factor == 1 else bias > 0.3


def test_pixels_that_stand_still_do_not_test_a_model():
    truth = render()
    wall = np.zeros_like(truth.motion.dynamic)
    wall[:, :30] = True
    clip = truth.with_(motion=replace(truth.motion, dynamic=wall & ~truth.motion.dynamic))

    findings = judge(clip, np.zeros_like(truth.motion.scene_flow))

    assert findings.tested_share < 0.01
    assert findings.error is None


@pytest.mark.parametrize(
    ("error_px", "beats_standing_still", "expected"),
    [(0, True, [1, UNTESTED_CONFIDENCE]), (7, True, [0.125, 0.125]), (0, False, [1, 0])],
)
def test_untested_pixel_is_never_better_than_the_tested_ones_of_its_object(error_px, beats_standing_still, expected):
    predicted = np.tile((10.0, 0, 0), (2, 1))
    tests = evidence.PixelTests(
        objects=np.array([1, 1]),
        is_tested=np.array([True, False]),
        beats_standing_still=np.full(2, beats_standing_still),
        predicted=predicted,
        observed=predicted - (error_px, 0, 0),
    )

    assert confidence._rate_pixels(tests, noise_px=0.1).tolist() == expected


@pytest.mark.parametrize("factor", [0, -1, 1])
def test_vectors_of_a_plain_object_must_beat_standing_still(factor):
    truth = model_vectors.paint_plain(render())

    confidences = judge(truth, factor * truth.motion.scene_flow).confidence[truth.motion.dynamic[:-1]]

    assert (confidences == (UNTESTED_CONFIDENCE if factor == 1 else 0)).mean() > 0.95


def test_vectors_that_lead_behind_a_post_are_not_contradicted():
    truth = jointed.scene(103, frames=9, height=128, width=192).clip
    is_dynamic = truth.motion.dynamic[:-4:4]

    findings = confidence.judge(truth, truth.key_flow, truth.motion.key_scene_flow, is_dynamic)

    assert (findings.confidence[is_dynamic] > 0).mean() > 0.95


def test_offset_against_the_motion_of_the_camera_is_not_taken_for_it():
    truth = render()
    leak = model_vectors.predict(truth, Errors(factor=0, includes_camera=True))["scene_flow"]

    assert camera_motion.measure_share(truth, -leak, np.ones(leak.shape[:-1], bool), stride=1) < 0.05


@pytest.mark.parametrize(("object_speed", "is_gross"), [(1, True), (30, False)])
def test_motion_of_the_camera_matters_only_beside_that_of_the_objects(object_speed, is_gross):
    truth = render()
    vectors = model_vectors.predict(truth, Errors(factor=object_speed, includes_camera=True))["scene_flow"]

    share = camera_motion.measure_share(truth, vectors, np.ones(vectors.shape[:-1], bool), stride=1)

    assert (share > 0.3) == is_gross


def make_still_pair(rgb, z):
    poses = np.tile(np.eye(4), (2, 1, 1))
    intrinsics = np.tile((60.0, 60, 30, 30), (2, 1))
    cameras = Cameras(world_from_cam=poses, intrinsics=intrinsics, metric=True, source="test")
    return FramePair(rgb=np.stack([rgb] * 2), z=np.stack([z] * 2), cameras=cameras, start=0, end=1)


@pytest.mark.parametrize(("vector", "is_in_doubt"), [((0.001, 0, 0.002), True), ((0, 0, -0.1), False)])
def test_plain_box_that_stands_still_is_never_confirmed(vector, is_in_doubt):
    z = np.full((60, 60), 6, np.float32)
    z[10:50, 10:50] = 2
    pair = make_still_pair(np.zeros((60, 60, 3), np.uint8), z)

    confirmed, unrefuted = regions.judge(pair, z == 2, np.full((60, 60, 3), vector, np.float32))

    assert not confirmed.any()
    assert unrefuted.any() == is_in_doubt


def test_noise_on_the_floor_does_not_join_the_person_who_stands_on_it():
    truth = render(camera="fixed")
    pair = FramePair(rgb=truth.rgb, z=truth.depth.z, cameras=truth.cameras, start=0, end=1)
    person = truth.motion.dynamic[0]
    rows, columns = np.nonzero(person)
    floor = np.zeros_like(person)
    floor[rows.max() - 8 :, columns.min() - 15 : columns.max() + 15] = True
    floor &= ~person
    vectors = truth.motion.scene_flow[0] @ truth.cameras.world_from_cam[0, :3, :3] + floor[..., None] * (0.08, 0, 0)

    moving, _ = regions.judge(pair, person | floor, vectors.astype(np.float32))

    assert moving[person].mean() > 0.9
    assert moving[floor].mean() < 0.2


@pytest.mark.parametrize(("num_confirmed_frames", "is_measured"), [(1, False), (8, True)])
def test_change_of_size_is_not_judged_by_a_few_confirmed_vectors(num_confirmed_frames, is_measured):
    truth = render()
    confidences = np.full(truth.motion.scene_flow_valid.shape, 0.25, np.float32)
    confidences[:num_confirmed_frames] = 1
    motion = replace(truth.motion, scene_flow_confidence=confidences, key_scene_flow=None, key_scene_flow_valid=None)
    estimated_depth = replace(truth.depth, confidence=np.ones_like(truth.depth.z))

    clip = truth.with_(motion=motion, depth=estimated_depth)

    assert ("sf_model_size" in measure.scores(clip)) == is_measured
    assert "size_error" not in measure.scores(clip), "it could fail the clip"
