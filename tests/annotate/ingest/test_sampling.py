"""Which frames of a shot become clips, from their times alone."""

import json
import re
from typing import Any

import numpy as np
import pytest

from worldreel.annotate.ingest.options import Cut
from worldreel.annotate.ingest.sampling import FAST_MOTION, SHORT_SHOT, TIME_SCORES, UNEVEN, Windows, choose_clips


def sum_scores(shot: Windows, *names: str) -> float:
    return sum(window.scores.get(name, 0) for window in shot.parts for name in names)


@pytest.mark.parametrize("rate", [9.0, 12.5, 23.976, 25.0, 30.0, 59.94, 240.0])
def test_clips_use_a_constant_frame_stride_and_no_frame_twice(rate: float) -> None:
    shot = choose_clips(np.arange(600) / rate, 7, 590, Cut(frames=9, fps=8))

    used = np.concatenate(shot.frames)
    assert (np.diff(used) > 0).all()
    assert used[0] == 7
    assert used[-1] < 590

    for window in shot.parts:
        (stride,) = set(np.diff(window.frames))
        assert window.fps == pytest.approx(rate / stride, rel=0.02)
        assert rate / (stride + 1) < 8 <= window.fps
        assert UNEVEN not in window.scores


@pytest.mark.parametrize("rate", [12.5, 23.976, 30.0, 60.0])
def test_keeping_all_leftover_frames_covers_a_shot_of_any_length_with_a_constant_stride(rate: float) -> None:
    for num_frames in [*range(17, 70, 3), *range(70, 1000, 23)]:
        clips = choose_clips(np.arange(num_frames) / rate, 0, num_frames, Cut(keep_rest="all")).frames

        used = np.concatenate(clips)
        (stride,) = set(np.diff(used))
        assert used[0] == 0
        assert used[-1] + stride >= num_frames
        assert all(17 <= len(clip) <= 49 for clip in clips)


@pytest.mark.parametrize(
    ("options", "num_frames", "lengths"),
    [
        ({}, 60, [49]),
        ({}, 110, [49, 49]),
        ({}, 120, [49, 49, 21]),
        ({"keep_rest": "all"}, 100, [49, 34, 17]),
        ({"keep_rest": "all"}, 120, [49, 49, 22]),
        ({"keep_rest": "all", "min_frames": 40}, 110, [49, 49]),
        ({"keep_rest": True}, 110, [49, 49]),
        ({"keep_rest": True}, 120, [49, 49, 21]),
        ({"keep_rest": False}, 120, [49, 49]),
        ({"max_clips_per_shot": 1}, 90, [49]),
    ],
)
def test_leftover_frames_of_a_shot_are_dropped_or_form_shorter_clips_as_configured(
    options: dict, num_frames: int, lengths: list[int]
) -> None:
    clips = choose_clips(np.arange(num_frames) / 8, 0, num_frames, Cut(**options)).frames

    assert [len(clip) for clip in clips] == lengths


def test_without_whole_shots_a_clip_starts_at_the_next_source_frame() -> None:
    clips = choose_clips(np.arange(400) / 30, 0, 400, Cut(rules_off=("whole_shots",))).frames

    assert [(clip[0], clip[-1]) for clip in clips] == [(0, 144), (145, 289)]


@pytest.mark.parametrize(("bridge_drops", "tolerance"), [(False, 0.035), (True, 0.07)])
def test_variable_frame_rate_video_is_sampled_by_timestamp(bridge_drops: bool, tolerance: float) -> None:
    """A frame is at most half a source step from its time. A mean rate adds the offset of the last frame to that."""
    seconds = np.cumsum(np.random.default_rng(0).uniform(0.01, 0.07, 500))
    shot = choose_clips(seconds, 0, 500, Cut(frames=12, fps=8, rules_off=() if bridge_drops else ("bridge_drops",)))

    assert len(shot.frames) > 5
    for window in filter(lambda window: not window.reason, shot.parts):
        wanted = seconds[window.frames[0]] + np.arange(12) / window.fps
        assert np.abs(seconds[window.frames] - wanted).max() <= tolerance


def test_video_close_to_the_target_rate_keeps_every_frame() -> None:
    for rate in (23.976, 24.0, 24.4):
        clips = choose_clips(np.arange(98) / rate, 0, 98, Cut(frames=49, fps=24)).frames
        assert [frames.tolist() for frames in clips] == [list(range(49)), list(range(49, 98))]


def test_video_below_the_target_rate_keeps_its_own_rate() -> None:
    shot = choose_clips(np.arange(100) / 5, 0, 100, Cut())

    assert [frames.tolist() for frames in shot.frames] == [list(range(49)), list(range(49, 98))]
    assert shot.parts[0].fps == 5


def test_video_below_a_fixed_rate_is_skipped() -> None:
    shot = choose_clips(np.arange(200) / 15, 0, 200, Cut(fps=24, max_fps=24))

    assert shot.frames == []
    assert shot.parts[0].reason == "too slow: 15 frames/s, expected at least 24 (cut.fps and cut.max_fps)"


@pytest.mark.parametrize(
    ("seconds", "rate", "frames", "fps"),
    [
        (13.0, 24, [49, 49], 8),  # long: as slow as the recipe says
        (4.2, 24, [49], 12),
        (2.1, 24, [49], 24),
        (1.5, 24, [33], 24),  # 36 frames: the longest clip of 4k + 1
        (4.2, 30, [49], 15),  # every second frame, though 12 a second would fit: steps stay even
        (0.71, 24, [17], 24),
        (0.6, 24, [], 8),
    ],
)
def test_shorter_shots_get_a_higher_frame_rate_and_then_shorter_clips(
    seconds: float, rate: int, frames: list[int], fps: float
) -> None:
    times = np.arange(round(seconds * rate)) / rate

    shot = choose_clips(times, 0, len(times), Cut(keep_rest=False))

    assert [len(clip) for clip in shot.frames] == frames
    assert shot.parts[0].fps == fps
    assert shot.parts[0].reason.partition(":")[0] == ("" if frames else "too short")
    assert all(np.ptp(np.diff(clip)) == 0 for clip in shot.frames)


def test_fast_motion_raises_the_sampling_rate_unless_max_fps_forbids_it() -> None:
    times = np.arange(300) / 24
    assert choose_clips(times, 0, 300, Cut(), least_fps=0.0).parts[0].fps == 8
    assert choose_clips(times, 0, 300, Cut(), least_fps=12.0).parts[0].fps == 12
    assert choose_clips(times, 0, 300, Cut(), least_fps=99.0).parts[0].fps == 24

    fixed = Cut(max_fps=8, keep_rest=False)
    assert choose_clips(times, 0, 300, fixed, least_fps=24.0).parts[0].fps == 8
    assert [len(clip) for clip in choose_clips(times, 0, 72, fixed).frames] == [21], "a short shot gives a short clip"


def test_clips_do_not_span_a_gap_in_the_timestamps() -> None:
    seconds = np.arange(100) / 24
    seconds[40:] += 0.5
    clips = choose_clips(seconds, 0, 100, Cut(frames=20, fps=24, trim_frames=0)).frames
    assert [(frames[0], frames[-1]) for frames in clips] == [(0, 19), (20, 39), (40, 59), (60, 79), (80, 99)]


def test_shot_with_frequent_timestamp_gaps_is_skipped_as_too_short() -> None:
    broken = np.arange(100) / 24 + np.arange(100) // 10 * 0.3
    refused = choose_clips(broken, 0, 100, Cut(frames=20))
    assert (refused.frames, refused.parts[0].reason) == (
        [],
        "too short: 100 frames in 6.87 s, expected at least 17 without a gap (cut.min_frames)",
    )


@pytest.mark.parametrize(
    ("num_frames", "num_dropped", "options", "cause", "remedy"),
    [
        (90, 5, {"fps": 10, "max_fps": 10}, "dropped frames .* 2 parts, because cut.max_fps equals", {"max_fps": None}),
        (50, 5, {"max_fps": 10}, "has dropped frames .* too few frames remain at 10 fps", {"max_fps": None}),
        (40, 0, {"max_fps": 10}, "; too few of them remain at 10 fps", {"max_fps": None}),
        (
            32,
            5,
            {"rules_off": ["bridge_drops"]},
            "dropped frames .* because the rule bridge_drops is off",
            {"rules_off": []},
        ),
        (32, 5, {"rules_off": ["edits", "bridge_drops"]}, "the rule bridge_drops is off", {"rules_off": ["edits"]}),
        (32, 5, {"rules": 4}, "dropped frames .* because the rule bridge_drops is off", {"rules": 6}),
    ],
)
def test_shot_that_an_option_makes_too_short_names_the_cause_and_a_remedy_that_works(
    num_frames: int, num_dropped: int, options: dict[str, Any], cause: str, remedy: dict[str, Any]
) -> None:
    seconds = np.delete(np.arange(num_frames) / 30, num_frames // 2 + np.arange(num_dropped))
    ((option, value),) = remedy.items()

    (refused,) = choose_clips(seconds, 0, len(seconds), Cut(**options)).parts

    setting = re.escape(f"cut.{option}={json.dumps(value)}".replace('"', ""))
    advice = rf"so set {setting} to get a clip \(with --redo if the folder has other clips\)"
    assert re.fullmatch(f"too short: .*{cause}.*, {advice}", refused.reason)
    assert choose_clips(seconds, 0, len(seconds), Cut(**options | remedy)).frames


@pytest.mark.parametrize(("source_fps", "dropped"), [(10, [8, 16, 24, 32, 40]), (5, [])])
def test_shot_that_is_too_slow_says_if_dropped_frames_are_the_cause(source_fps: int, dropped: list[int]) -> None:
    seconds = np.delete(np.arange(48) / source_fps, dropped)
    (refused,) = choose_clips(seconds, 0, len(seconds), Cut(fps=10, max_fps=10)).parts

    assert refused.reason.startswith("too slow: 5 frames/s")
    assert ("dropped" in refused.reason) == bool(dropped)


def test_shot_that_is_too_short_at_any_rate_does_not_blame_max_fps() -> None:
    (refused,) = choose_clips(np.arange(12) / 30, 0, 12, Cut(fps=10, max_fps=10)).parts
    assert refused.reason.endswith("(cut.min_frames)")


def test_max_clips_per_shot_spreads_the_clips_over_the_shot() -> None:
    shot = choose_clips(np.arange(100) / 24, 0, 100, Cut(frames=10, fps=24, max_clips_per_shot=2))
    assert [frames[0] for frames in shot.frames] == [0, 50]
    assert sum_scores(shot, "skipped_seconds") == pytest.approx(80 / 24, abs=0.01)


def timestamps_at_rates(*parts: tuple[float, float]) -> np.ndarray:
    """Returns the timestamps of a video whose frame rate changes. Each part is (rate, duration in seconds)."""
    return np.cumsum(np.concatenate([np.full(round(rate * seconds), 1 / rate) for rate, seconds in parts]))


@pytest.mark.parametrize("fps", [8, 16, 24])
@pytest.mark.parametrize(
    "seconds",
    [
        timestamps_at_rates((30, 4), (15, 6)),
        timestamps_at_rates((15, 6), (60, 6), (15, 4)),
        timestamps_at_rates((30, 6), (24, 6), (20, 6)),
        np.flatnonzero(np.arange(300) % 40 < 38) / 30,
        np.flatnonzero(np.arange(600) % 100 != 70) / 30,
        np.arange(300) / 30 + np.arange(300) // 45 * 2.0,
    ],
)
def test_unbridged_clips_are_evenly_spaced_and_cover_most_of_a_video_with_rate_changes_or_gaps(
    seconds: np.ndarray, fps: int
) -> None:
    shot = choose_clips(seconds, 0, len(seconds), Cut(fps=fps, rules_off=("bridge_drops",)))

    for window in shot.parts:
        assert window.reason or np.diff(seconds[window.frames]) == pytest.approx(1 / window.fps, rel=1e-3)
    assert sum(frames[-1] - frames[0] + 1 for frames in shot.frames) > 0.75 * len(seconds)
    assert sum_scores(shot, *TIME_SCORES) == pytest.approx(np.ptp(seconds) + seconds[-1] - seconds[-2], abs=0.02)


def test_timestamp_jitter_does_not_change_the_clips() -> None:
    even = np.arange(900) / 30
    jittered = even + np.random.default_rng(0).uniform(-0.004, 0.004, 900)
    assert np.array_equal(choose_clips(jittered, 0, 900, Cut()).frames, choose_clips(even, 0, 900, Cut()).frames)


def test_clips_with_unevenly_spaced_frames_get_an_unevenness_score() -> None:
    fixed = choose_clips(np.arange(300) / 30, 0, 300, Cut(fps=24, max_fps=24))
    assert [(window.fps, window.scores[UNEVEN]) for window in fixed.parts] == [(24, pytest.approx(0.6))] * 5

    # Every seventh frame of this video is missing.
    seconds = np.flatnonzero(np.arange(600) % 7) / 30
    dropping = choose_clips(seconds, 0, len(seconds), Cut(keep_rest=False))
    assert len(dropping.frames) == 4
    assert all(UNEVEN in window.scores for window in dropping.parts)


def test_short_frame_range_between_two_timestamp_gaps_is_reported_as_skipped() -> None:
    seconds = np.r_[0:50, 70:80, 100:150] / 24

    shot = choose_clips(seconds, 0, 110, Cut())

    assert [(window.frames[0], window.reason[:20]) for window in shot.parts] == [
        (0, ""),
        (50, "too short: 10 frames"),
        (60, ""),
    ]
    assert sum_scores(shot, "gap_seconds") == pytest.approx(40 / 24, abs=0.01)


def make_times(seconds: float, rate: int, *, drops_a_frame: bool) -> np.ndarray:
    times = np.arange(round(seconds * rate)) / rate
    return np.delete(times, 4) if drops_a_frame else times


@pytest.mark.parametrize("drops_a_frame", [False, True])
@pytest.mark.parametrize("rate", [24, 25, 30, 60])
def test_a_shorter_shot_has_the_rate_of_a_longer_one_and_no_more_frames(rate: int, drops_a_frame: bool) -> None:
    shots = [make_times(seconds, rate, drops_a_frame=drops_a_frame) for seconds in (2.5, 3, 4, 5, 8)]
    shots = [choose_clips(times, 0, len(times), Cut()) for times in shots]

    num_frames = [sum(map(len, shot.frames)) for shot in shots]
    assert num_frames == sorted(num_frames)
    assert [shot.parts[0].fps for shot in shots] == pytest.approx([shots[-1].parts[0].fps] * 5, rel=0.02)


@pytest.mark.parametrize(
    ("options", "lengths"),
    [({}, [29]), ({"rules_off": ["keep_fps"]}, [49, 41]), ({"keep_rest": False}, [49]), ({"min_frames": 30}, [45])],
)
def test_three_seconds_get_a_higher_rate_only_if_a_shorter_clip_is_not_wanted(options: dict, lengths: list) -> None:
    clips = choose_clips(np.arange(90) / 30, 0, 90, Cut(**options)).frames

    assert [len(clip) for clip in clips] == lengths


@pytest.mark.parametrize("drops_a_frame", [False, True])
@pytest.mark.parametrize(
    ("seconds", "least_fps", "causes"),
    [(6, 0.0, set()), (6, 9.0, set()), (6, 12.0, {FAST_MOTION}), (1, 0.0, {SHORT_SHOT}), (1, 99.0, {FAST_MOTION})],
)
def test_a_clip_records_why_its_rate_was_raised(
    seconds: int, least_fps: float, causes: set[str], drops_a_frame: bool
) -> None:
    times = make_times(seconds, 30, drops_a_frame=drops_a_frame)

    for window in choose_clips(times, 0, len(times), Cut(), least_fps).parts:
        assert window.scores.keys() & {FAST_MOTION, SHORT_SHOT} == causes
