"""The tests of a model's vectors tell a mistake from the noise of a good model. They run on exact masks here."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import jointed, model_vectors
from tests.support.model_vectors import Errors
from worldreel.annotate.motion.model import camera_motion, confidence, evidence, outlines, regions
from worldreel.annotate.motion.model.frame_pair import FramePair
from worldreel.curate import measure
from worldreel.shared.clip import Cameras


def render(action="walks", camera="traveling"):
    return jointed.scene(0, action=action, camera=camera, frames=9, height=128, width=192).clip


def find_correction(clip, vectors, stride=4):
    return outlines.find_correction(clip, stride, vectors, clip.motion.dynamic[:-stride:stride])


@pytest.mark.parametrize("factor", [0.25, 0.5, 2, 4, -1, 10, 100, 1000])
def test_outlines_reveal_the_factor_of_noisy_vectors(factor):
    truth = render()
    vectors = model_vectors.predict(truth, Errors(factor=factor, noise=0.1))

    assert find_correction(truth, vectors["scene_flow"], stride=1) == 1 / factor


def test_vectors_that_end_in_empty_space_are_useless():
    truth = render()

    assert find_correction(truth, truth.motion.key_scene_flow[..., [1, 0, 2]]) == 0


@pytest.mark.parametrize(("vector", "correction"), [((1, 0.35, 0), None), ((1, 1, 0), 0), ((2, 0.4, 0), 0)])
def test_vectors_may_miss_a_small_fast_ball_only_by_a_good_models_error(vector, correction):
    room = render(camera="fixed")
    rows, columns = np.indices(room.shape[1:])
    step_px = 6
    is_ball = np.stack([np.hypot(rows - 64, columns - 40 - step_px * t) < 4 for t in range(9)])
    z = np.where(is_ball, np.float32(4), np.float32(8))
    clip = room.with_(depth=replace(room.depth, z=z), motion=replace(room.motion, dynamic=is_ball))
    length_m = 4 * step_px * 4 / room.cameras.intrinsics[0, 0]
    vectors = np.full((2, *room.shape[1:], 3), length_m * np.array(vector), np.float32)

    assert find_correction(clip, vectors) == correction


def test_outlines_are_tested_along_the_cameras_axes():
    truth = render()
    turn = np.diag(np.float32([-1, 1, -1, 1]))
    cameras = replace(truth.cameras, world_from_cam=turn @ truth.cameras.world_from_cam)

    assert find_correction(truth.with_(cameras=cameras), truth.motion.key_scene_flow @ turn[:3, :3]) is None


def test_correction_leaves_the_objects_alone_that_the_colors_have_tested():
    is_textured = np.array([True, False])
    motion = np.ones((2, 3))
    tests = evidence.PixelTests(
        objects=np.array([1, 2]), is_tested=is_textured, predicted=motion, observed=motion, depth_noise_px=0
    )

    assert (tests.with_correction(-1).error_px > 0).tolist() == [False, True]


@pytest.mark.parametrize("action", jointed.ACTIONS)
def test_noise_and_flickering_depth_are_no_mistake(action):
    truth = render(action)
    vectors = model_vectors.predict(truth, Errors(noise=0.3))
    flicker = 1 + 0.02 * (-1) ** np.arange(9)[:, None, None] * truth.motion.dynamic
    clip = truth.with_(depth=replace(truth.depth, z=(flicker * truth.depth.z).astype(np.float32)))

    assert find_correction(clip, vectors["scene_flow"], stride=1) is None
    assert find_correction(clip, vectors["key_scene_flow"]) is None


def test_noisy_vectors_are_not_too_long_although_shorter_ones_miss_less_often():
    truth = jointed.scene(10, frames=9, height=128, width=192).clip
    vectors = model_vectors.predict(truth, Errors(noise=0.4), seed=10)

    assert find_correction(truth, vectors["scene_flow"], stride=1) is None


def measure_bias(excess_in_image, excess_in_space):
    """Takes each frame's excess, as a share of its motion."""
    frames = [
        confidence._FrameTotals(
            num_pixels=1, num_tested=1, length_px=1, error_px=0, excess_in_image=(image, 1), excess_in_space=(space, 1)
        )
        for image, space in zip(excess_in_image, excess_in_space)
    ]
    _, _, bias = confidence._summarize(frames, noise_px=0.1)
    return bias


def test_bias_must_show_in_the_image_and_in_space_and_in_most_frames():
    steady, absent, in_one_frame = [0.5] * 4, [0] * 4, [2, 0, 0, 0]

    assert measure_bias(steady, steady) == pytest.approx(0.5)
    assert measure_bias(steady, absent) == measure_bias(absent, steady) == 0
    assert measure_bias(in_one_frame, in_one_frame) < 0.1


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


def test_plain_box_may_move_but_not_a_seam_along_its_edge():
    z = np.full((60, 60), 6, np.float32)
    z[10:50, 10:50] = 2
    pair = make_still_pair(np.zeros((60, 60, 3), np.uint8), z)
    vectors = np.full((60, 60, 3), 0.001, np.float32)
    box = z == 2
    seam = box & (np.arange(60) < 12)

    assert np.array_equal(regions.keep_plausible(pair, box, vectors), box)
    assert not regions.keep_plausible(pair, seam, vectors).any()


def test_noise_on_the_floor_does_not_join_the_person_who_stands_on_it():
    truth = render(camera="fixed")
    pair = FramePair(rgb=truth.rgb, z=truth.depth.z, cameras=truth.cameras, start=0, end=1)
    person = truth.motion.dynamic[0]
    rows, columns = np.nonzero(person)
    floor = np.zeros_like(person)
    floor[rows.max() - 8 :, columns.min() - 15 : columns.max() + 15] = True
    floor &= ~person
    vectors = truth.motion.scene_flow[0] @ truth.cameras.world_from_cam[0, :3, :3] + floor[..., None] * (0.08, 0, 0)

    moving = regions.keep_plausible(pair, person | floor, vectors.astype(np.float32))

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

    assert ("size_error" in measure.scores(clip)) == is_measured
