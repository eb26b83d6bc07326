"""Labels, scores and tracks follow the real times of a clip's frames."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support.dropped_frames import BURST, walk, with_times
from tests.support.labeling import bare, label
from worldreel.curate import measure
from worldreel.pipelines.export.shots.seam_depth import measure_pixel_jumps
from worldreel.shared.clip import AnnotatedClip, Motion, RawDepth
from worldreel.shared.labels.motion_words import camera_motion
from worldreel.shared.labels.tracks.neighbors import NeighborMotion
from worldreel.shared.labels.tracks.surfaces import Surfaces

pytestmark = pytest.mark.slow
EVEN = tuple(range(20))
ONE_DROPPED = (*range(6), *range(7, 14))


def label_from_exact_depth(truth: AnnotatedClip) -> AnnotatedClip:
    """Labels a clip whose depth, cameras and masks are exact. The optical flow is estimated."""
    raw_depth = RawDepth(z=truth.depth.z, valid=truth.depth.valid, metric=True, source="exact")
    masks = Motion.of_masks(truth.motion.dynamic, "exact", instances=truth.motion.instances)
    given = bare(truth, raw_depth=raw_depth, cameras=truth.cameras, motion=masks, source_map=truth.source_map)
    return label(given, until="scene_flow")


def scene_flow_errors(truth: AnnotatedClip) -> np.ndarray:
    """Returns the median error of the object's scene flow in each step, as a share of its true length."""
    motion = label_from_exact_depth(truth).motion
    errors = np.linalg.norm(motion.scene_flow - truth.motion.scene_flow, axis=-1)
    lengths = np.linalg.norm(truth.motion.scene_flow, axis=-1)
    valid = motion.scene_flow_valid & truth.motion.dynamic[:-1]
    return np.array([np.median(error[mask] / length[mask]) for error, length, mask in zip(errors, lengths, valid)])


@pytest.mark.parametrize("ticks", [BURST, ONE_DROPPED], ids=["burst", "one"])
def test_scene_flow_from_exact_depth_is_accurate_at_every_step(ticks):
    errors = scene_flow_errors(walk(ticks, 96, 144))
    assert errors.max() < 0.15
    assert errors[np.diff(ticks).argmax()] < 0.06


def test_scene_flow_is_accurate_at_the_long_steps_of_a_rate_conversion():
    frames = np.cumsum([0, *[1, 1, 1, 2] * 3])
    assert scene_flow_errors(walk(tuple(frames.tolist()), 96, 144).with_(frames=frames)).max() < 0.15


@pytest.mark.parametrize(
    ("steps", "is_converted"), [((1, 2), False), ((1, 2, 1), False), ((3, 2), True), ((5, 6), True)], ids=str
)
def test_regular_patterns_of_steps_keep_their_times_and_their_rate(steps, is_converted):
    ticks = np.cumsum([0, *np.resize(steps, 12)])
    clip = with_times(walk(BURST), ticks / 30).with_(frames=ticks if is_converted else np.arange(13))

    np.testing.assert_allclose(clip.frame_times / clip.fps, ticks / 30)
    assert clip.cut(0, 7).fps == clip.fps


@pytest.mark.parametrize("stride", [1, 3])
def test_the_jitter_of_a_clock_does_not_change_the_labels(stride):
    frames = np.arange(13) * stride
    jitter = np.random.default_rng(0).uniform(-0.004, 0.004, 13)
    timed = with_times(walk(BURST), frames / 30 + jitter).with_(frames=frames)

    labeled, untimed = map(label_from_exact_depth, (timed, timed.with_(source_map=None)))

    np.testing.assert_array_equal(labeled.depth.z, untimed.depth.z)


def test_repeated_timestamps_of_a_damaged_file_count_as_even_steps():
    clip = with_times(walk(BURST), np.r_[0:6, 5:12] / 30)
    assert clip.frame_times.tolist() == list(range(13))


def test_a_steady_camera_is_steady_across_dropped_frames():
    assert camera_motion(walk(BURST)) == camera_motion(walk(EVEN))


def test_dropped_frames_are_no_jerk_of_the_camera():
    assert measure.scores(walk(BURST), ["camera_path"])["pose_jerk"] < 1e-6


def test_the_speed_of_objects_is_not_that_of_the_longest_step():
    clip = walk(BURST)
    speed = measure.scores(clip, ["scene_flow"])["sf_speed"] * clip.fps
    assert speed == pytest.approx(measure.scores(walk(EVEN), ["scene_flow"])["sf_speed"] * 30, rel=0.05)


def test_an_occluded_point_keeps_its_velocity_across_dropped_frames():
    before, now = np.float32([[[0, 0, 3]], [[0.1, 0, 3]]])

    carried = NeighborMotion(Surfaces(walk(BURST))).carry(5, 6, now, before, np.int32([99]))

    np.testing.assert_allclose(carried, [[0.9, 0, 3]], atol=1e-5)


def test_frames_dropped_between_two_clips_are_no_jump_in_an_objects_depth():
    clip = walk(BURST)
    flow = replace(clip.flow, forward=clip.flow.forward[5:6], backward=clip.flow.backward[5:6])

    jumps, is_measured = measure_pixel_jumps(clip.cut(0, 5), clip.cut(6, 12), flow)

    assert np.abs(np.median(jumps[is_measured & clip.motion.dynamic[5]])) < 0.005
