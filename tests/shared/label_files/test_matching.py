"""The rules that decide which frame of a video a pose belongs to."""

import numpy as np
import pytest
from numpy.testing import assert_allclose
from scipy.spatial.transform import Rotation

from tests.support import label_writers as writers
from worldreel.shared.errors import InputError
from worldreel.shared.label_files import match_frames, open_labels

FPS = 30
VIDEO_SECONDS = np.arange(40) / FPS
UNIX_TIME = 1.7e9


def true_poses(frames) -> np.ndarray:
    """Returns the poses of a camera that moves and turns evenly, so that interpolation is exact."""
    poses = np.tile(np.eye(4), (len(frames), 1, 1))
    poses[:, :3, :3] = Rotation.from_rotvec(np.outer(frames, (0.01, 0.03, 0))).as_matrix()
    poses[:, :3, 3] = np.outer(frames, (0.1, 0, 0.2))
    return poses


def tum_file(folder, frames, time_offset=0.0):
    seconds = np.array(frames) / FPS + time_offset
    return open_labels(str(writers.write_tum(folder / "a.txt", true_poses(frames), seconds)))


def file_with_depth(folder, frames):
    path = writers.write_da3(folder / "a.npz", true_poses(frames), (8, 8, 4, 4), np.ones((len(frames), 8, 8)))
    return open_labels(str(path))


def assert_covers(labels, expected_frames, **columns) -> None:
    match = match_frames(labels, VIDEO_SECONDS, **columns)
    assert match.frames.tolist() == list(expected_frames)
    assert_allclose(labels.poses_at(match.positions), true_poses(expected_frames), atol=1e-4)


@pytest.mark.parametrize("count", [39, 40, 41])
def test_times_are_ignored_if_there_is_about_one_pose_for_each_frame(tmp_path, count):
    assert_covers(tum_file(tmp_path, range(count), time_offset=1 / FPS), range(min(count, 40)))


@pytest.mark.parametrize("count", [39, 40, 41])
def test_a_difference_of_one_frame_is_noted(tmp_path, count):
    note = match_frames(file_with_depth(tmp_path, range(count)), VIDEO_SECONDS).note
    assert (f"{count} poses, but the video has 40 frames" in note) == (count != 40)


@pytest.mark.parametrize("count", [1, 38, 42])
def test_mismatch_of_pose_and_frame_counts_is_rejected_with_advice(tmp_path, count):
    for labels in (file_with_depth(tmp_path, range(count)), tum_file(tmp_path, range(count), UNIX_TIME)):
        with pytest.raises(InputError, match=f"{count} poses.*40 frames.*poses_start.*poses_step"):
            match_frames(labels, VIDEO_SECONDS)


def test_a_file_with_depth_covers_only_its_own_frames(tmp_path):
    assert_covers(file_with_depth(tmp_path, range(5, 30, 3)), range(5, 30, 3), start=5, step=3)


def test_poses_alone_are_interpolated_and_a_step_overrides_their_times(tmp_path):
    path = writers.write_tum(tmp_path / "a.txt", true_poses(range(0, 30, 3)), seconds=range(10))
    assert_covers(open_labels(str(path)), range(28), step=3)


def test_times_within_the_video_are_matched(tmp_path):
    assert_covers(tum_file(tmp_path, np.arange(4.5, 30.5, 0.3)), range(5, 31))


def test_start_frame_without_a_step_shifts_the_pose_timestamps(tmp_path):
    assert_covers(tum_file(tmp_path, range(7, 60, 2), UNIX_TIME), range(7, 40), start=7)


@pytest.mark.parametrize(("frames", "keyframes"), [([2, 4, 13, 22], [2, 4, 13, 22]), ([2, 4, 11, 18, 22], [])])
def test_poses_are_keyframes_if_a_gap_is_too_long_to_interpolate(tmp_path, frames, keyframes):
    match = match_frames(tum_file(tmp_path, frames), VIDEO_SECONDS)

    assert match.frames.tolist() == list(range(2, 23))
    assert match.keyframes.tolist() == keyframes


def test_one_gap_in_a_dense_trajectory_leaves_the_other_frames_interpolated(tmp_path):
    match = match_frames(tum_file(tmp_path, [*range(0, 28, 3), 36, 39]), VIDEO_SECONDS)

    assert np.setdiff1d(match.frames, match.keyframes).tolist() == list(range(28, 36))


def test_frames_in_a_gap_that_is_too_long_to_solve_are_left_out_and_counted(tmp_path):
    match = match_frames(tum_file(tmp_path, [1, 20, 180, 190]), np.arange(200) / FPS)

    assert match.frames.tolist() == [*range(1, 21), *range(180, 191)]
    assert "159 frames between them are left out" in match.note


def test_poses_after_the_end_of_the_video_are_noted(tmp_path):
    match = match_frames(file_with_depth(tmp_path, range(30)), VIDEO_SECONDS, step=2)
    assert "10 lie after the video's end" in match.note


def test_unsorted_times_are_refused(tmp_path):
    with pytest.raises(InputError, match="time goes backward"):
        match_frames(tum_file(tmp_path, [0, 2, 1, 3]), VIDEO_SECONDS)


@pytest.mark.parametrize("columns", [{"start": -1}, {"start": 39}, {"start": 40}, {"step": 0}, {"step": 10**30}])
def test_start_or_step_outside_the_video_is_rejected(tmp_path, columns):
    with pytest.raises(InputError, match=r"poses_start|poses_step"):
        match_frames(file_with_depth(tmp_path, range(10)), VIDEO_SECONDS, **columns)


def file_with_times(folder, frames, timestamps):
    return open_labels(str(writers.write_tum(folder / "a.txt", true_poses(frames), timestamps)))


@pytest.mark.parametrize(("pose_unit", "name_unit"), [(1, 1), (1e9, 1e9), (1, 1e9), (1e3, 1e6)])
def test_frames_that_are_named_by_their_time_get_the_pose_of_that_time(tmp_path, pose_unit, name_unit):
    pose_frames = np.arange(-100, 90, 0.3)
    labels = file_with_times(tmp_path, pose_frames, (UNIX_TIME + pose_frames / FPS) * pose_unit)
    uneven_frames = np.arange(40) * 1.2 + [0.1, 0.25] * 20

    match = match_frames(labels, VIDEO_SECONDS, name_numbers=(UNIX_TIME + uneven_frames / FPS) * name_unit)

    assert_allclose(labels.poses_at(match.positions), true_poses(uneven_frames), atol=1e-4)


@pytest.mark.parametrize("wrong_start", [0, 99])
def test_a_start_frame_must_agree_with_the_clock_of_the_names(tmp_path, wrong_start):
    labels = tum_file(tmp_path, range(8, 30), UNIX_TIME)
    names = UNIX_TIME + VIDEO_SECONDS

    assert_covers(labels, range(8, 30), start=8, name_numbers=names)
    with pytest.raises(InputError, match="Leave `poses_start` empty"):
        match_frames(labels, VIDEO_SECONDS, wrong_start, name_numbers=names)


@pytest.mark.parametrize(
    ("names", "first_time"), [(VIDEO_SECONDS, 0), (np.arange(100.0, 140), 100), (VIDEO_SECONDS + 9, 50)]
)
def test_names_that_are_not_on_the_clock_of_the_poses_leave_the_start_frame_in_force(tmp_path, names, first_time):
    labels = tum_file(tmp_path, range(8, 30), first_time - 8 / FPS)
    assert_covers(labels, range(8, 30), start=8, name_numbers=names)


@pytest.mark.parametrize("unit", [1, 1e9])
def test_time_of_the_first_frame_places_poses_that_begin_before_the_video(tmp_path, unit):
    frames = np.arange(-50, 90, 0.5)
    labels = file_with_times(tmp_path, frames, (UNIX_TIME + frames / FPS) * unit)

    assert_covers(labels, range(40), first_timestamp=UNIX_TIME * unit)
    with pytest.raises(InputError, match="same clock"):
        match_frames(labels, VIDEO_SECONDS, first_timestamp=0.0)


@pytest.mark.parametrize("ticks_per_frame", [1, 1e6 / FPS, 1e9 / FPS], ids=["counter", "microseconds", "nanoseconds"])
def test_other_units_of_time_are_recognized_even_if_a_pose_is_missing(tmp_path, ticks_per_frame):
    frames = np.delete(np.arange(8, 30), 5)
    assert_covers(file_with_times(tmp_path, frames, (frames - 3) * ticks_per_frame), range(8, 30), start=8)


def test_times_that_fit_neither_as_seconds_nor_as_frames_are_named_as_the_cause(tmp_path):
    with pytest.raises(InputError, match="milliseconds"):
        match_frames(file_with_times(tmp_path, range(20), range(0, 660, 33)), VIDEO_SECONDS, start=0)


def test_whole_seconds_that_fit_the_video_stay_seconds_and_their_gap_is_reported(tmp_path):
    match = match_frames(tum_file(tmp_path, [0, 30]), VIDEO_SECONDS, start=0)

    assert match.keyframes.tolist() == [0, 30]
    assert "29 frames between them are solved" in match.note


def test_kitti_trajectory_has_a_pose_for_each_frame(tmp_path):
    np.savetxt(tmp_path / "00.txt", true_poses(range(40))[:, :3].reshape(-1, 12), "%.6e")
    assert_covers(open_labels(str(tmp_path / "00.txt")), range(40))


def test_counter_is_not_taken_for_the_clock_of_the_names(tmp_path):
    assert_covers(file_with_times(tmp_path, range(39), range(39)), range(39), name_numbers=VIDEO_SECONDS + 10)


def test_start_frame_stays_in_force_if_the_times_of_the_poses_begin_at_zero(tmp_path):
    assert_covers(tum_file(tmp_path, range(90)), range(40), start=0, name_numbers=VIDEO_SECONDS + 2)


def test_step_overrides_the_clock_of_the_names(tmp_path):
    labels = tum_file(tmp_path, range(0, 40, 2), UNIX_TIME + 0.5)
    assert_covers(labels, range(39), step=2, name_numbers=VIDEO_SECONDS + UNIX_TIME)


@pytest.mark.parametrize(
    ("names", "frame_step"),
    [(UNIX_TIME + VIDEO_SECONDS * 2, 2), (np.arange(40.0) * 2, 1), (np.arange(40.0) * 3003, 1)],
    ids=["times", "counter", "ticks of a video"],
)
def test_times_in_the_names_replace_the_assumed_rate_after_the_first_frame(tmp_path, names, frame_step):
    match = match_frames(tum_file(tmp_path, range(100)), VIDEO_SECONDS, first_timestamp=10 / FPS, name_numbers=names)
    assert_allclose(match.positions, 10 + np.arange(40) * frame_step)


def test_whole_unix_seconds_are_no_counter_even_if_they_outlast_the_video(tmp_path):
    assert_covers(tum_file(tmp_path, range(0, 300, FPS), UNIX_TIME), range(31), start=0)


def test_counter_from_one_to_the_number_of_frames_begins_at_the_first_frame(tmp_path):
    frames = np.delete(np.arange(40), [5, 6, 7])
    assert_covers(file_with_times(tmp_path, frames, frames + 1), range(40))


def test_time_of_the_first_frame_is_in_microseconds_for_realestate10k(tmp_path):
    frames = np.arange(-10, 50)
    path = writers.write_realestate10k(tmp_path / "a.txt", true_poses(frames), (8, 8, 4, 4), (8, 8), 5 + frames / FPS)
    assert_covers(open_labels(str(path)).with_convention("w2c"), range(40), first_timestamp=5e6)


def test_stating_the_direction_of_depth_anything_3_changes_nothing(tmp_path):
    assert_covers(file_with_depth(tmp_path, range(40)).with_convention("w2c"), range(40))


def test_counter_shows_which_single_pose_is_missing(tmp_path):
    frames = np.delete(np.arange(40), 5)
    assert_covers(file_with_times(tmp_path, frames, frames), range(40))


def test_microseconds_of_keyframes_are_not_taken_for_nanoseconds(tmp_path):
    assert_covers(file_with_times(tmp_path, [0, 30], [0, 1e6]), range(31))


@pytest.mark.parametrize("seconds", [range(10), range(100, 110), [0, 1, 2, 3, 5, 6, 7, 8, 9]], ids=str)
def test_a_log_with_one_pose_a_second_is_read_in_seconds_although_it_outlasts_the_video(tmp_path, seconds):
    labels = file_with_times(tmp_path, (np.array(seconds) - seconds[0]) * FPS, seconds)
    assert_covers(labels, range(31), start=0)


@pytest.mark.parametrize("times", [range(18), range(30), range(0, 20, 2), range(40, 130)], ids=str)
def test_whole_numbers_that_could_be_seconds_or_frames_are_refused_with_two_working_remedies(tmp_path, times):
    steps = np.array(times) - times[0]
    counter = file_with_times(tmp_path, steps, times)
    with pytest.raises(InputError, match=rf"`poses_time`.*`poses_step` to {times.step}"):
        match_frames(counter, VIDEO_SECONDS, start=0)

    assert_covers(counter, range(min(steps[-1] + 1, 40)), start=0, step=times.step)
    if times.step == 1:
        assert_covers(file_with_times(tmp_path, steps * FPS, times), range(31), first_timestamp=times[0])


def test_the_remedy_for_a_counter_with_a_gap_keeps_the_gap(tmp_path):
    frames = np.delete(np.arange(18), 5)
    with pytest.raises(InputError, match=r"`poses_time`.*divide them by the frame rate"):
        match_frames(file_with_times(tmp_path, frames, frames), VIDEO_SECONDS, start=0)
    assert_covers(file_with_times(tmp_path, frames, frames / FPS), range(18), start=0)


def test_few_poses_are_not_taken_for_seconds_if_they_last_a_second_as_frames(tmp_path):
    with pytest.raises(InputError, match="seconds or frame numbers"):
        match_frames(file_with_times(tmp_path, range(13), range(13)), np.arange(40) / 8, start=0)


def test_nine_poses_are_seconds_of_a_video_at_12_fps(tmp_path):
    match = match_frames(file_with_times(tmp_path, range(9), range(9)), np.arange(37) / 12, start=0)
    assert match.keyframes.tolist() == [0, 12, 24, 36]


def test_reading_whole_seconds_as_a_counter_is_noted_and_can_be_overridden(tmp_path):
    labels = tum_file(tmp_path, range(0, 40 * FPS, FPS))

    assert "`poses_time`" in match_frames(labels, VIDEO_SECONDS, start=0).note
    assert_covers(labels, range(31), first_timestamp=0.0)


@pytest.mark.parametrize("frames", [range(8, 40), range(8, 39, 3), [8, 11, 17, 19], range(8, 26)], ids=str)
def test_a_counter_that_begins_at_its_first_frame_is_not_read_in_seconds(tmp_path, frames):
    assert_covers(file_with_times(tmp_path, frames, frames), range(8, frames[-1] + 1), start=8)


@pytest.mark.parametrize("frames", [range(40), range(37), range(0, 39, 3), [0, 3, 9, 11]], ids=str)
def test_a_counter_that_ends_near_the_videos_end_or_lists_keyframes_is_not_read_in_seconds(tmp_path, frames):
    assert_covers(file_with_times(tmp_path, frames, frames), range(frames[-1] + 1), start=0)


def test_ticks_of_a_slow_video_in_the_names_are_not_taken_for_microseconds(tmp_path):
    assert_covers(tum_file(tmp_path, range(90)), range(40), first_timestamp=0.0, name_numbers=np.arange(40.0) * 6000)


def test_poses_with_exactly_the_times_of_the_names_are_matched_by_them_even_near_zero(tmp_path):
    names = np.arange(40) * 2e7
    assert_covers(file_with_times(tmp_path, range(0, 40, 2), names[::2]), range(39), name_numbers=names)
