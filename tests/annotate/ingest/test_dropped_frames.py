"""Only a cut or a pause ends a shot, however uneven the clock of its video is."""

from pathlib import Path

import numpy as np
import pytest

from tests.annotate.ingest.test_cut import H264, scene, spans_of
from tests.support import videos
from worldreel.annotate.ingest import cut as cutting
from worldreel.annotate.ingest.cut import Span, build_spans, load_clip
from worldreel.annotate.ingest.options import Cut
from worldreel.annotate.ingest.sampling import TIME_SCORES, UNEVEN, choose_clips
from worldreel.annotate.ingest.shots import CutDetector
from worldreel.pipelines.export.shots import group_consecutive_clips
from worldreel.shared import video

EVERY_FRAME = Cut(fps=30, keep_rest="all")
SMALL = EVERY_FRAME.changed(frames=9, min_frames=5, height=96, width=128)


def record_take(rng: np.random.Generator) -> np.ndarray:
    """Simulates the timestamps of a phone that changes its rate, and drops single frames and bursts of up to four."""
    rates = rng.choice([30, 29.97, 25, 24, 20, 16], rng.integers(1, 4))
    seconds = np.cumsum(np.concatenate([np.full(rng.integers(30, 400), 1 / rate) for rate in rates]))
    is_kept = np.ones(len(seconds), bool)
    chance = rng.choice([0, 0.02, 0.1, 0.3])
    for start in range(1, len(seconds), 7):
        if rng.random() < chance:
            is_kept[start : start + rng.choice([1, 1, 1, 2, 3, 4])] = False
    return (seconds + rng.choice([0, 0.002]) * rng.uniform(-1, 1, len(seconds)))[is_kept].round(3)


def list_pieces(spans: list[Span]) -> list[list[int]]:
    """Returns the frames of each group of clips that would be joined."""
    rows = [
        {"source": "a", "first_frame": int(span.frames[0]), "last_frame": int(span.frames[-1])}
        | {"frames": span.frames.tolist(), "num_frames": len(span.frames)}
        | {f"score.{name}": value for name, value in span.scores.items()}
        for span in spans
        if not span.reason
    ]
    return [[frame for row in group for frame in row["frames"]] for group in group_consecutive_clips(rows)]


def write_video(folder: Path, frames: list[np.ndarray], ticks: np.ndarray) -> Path:
    videos.write(folder / "a.mkv", frames, fps=30, times_ms=[round(tick / 0.03) for tick in ticks], options=H264)
    return folder / "a.mkv"


@pytest.mark.parametrize(
    "cut", [Cut(), EVERY_FRAME, Cut(keep_rest=False), Cut(frames=9, min_frames=5), Cut(fps=16, max_fps=20)]
)
def test_each_take_between_pauses_is_one_piece_whose_clips_state_their_true_timing(cut: Cut, tmp_path: Path) -> None:
    film = video.probe(str(write_video(tmp_path, scene(2, 0), np.arange(2))))
    for seed in range(60):
        rng = np.random.default_rng(seed)
        takes = [record_take(rng)]
        for _ in range(seed % 3):
            takes.append(takes[-1][-1] + rng.uniform(0.5, 3) + record_take(rng))
        seconds = np.concatenate(takes)
        take_of_frame = np.repeat(range(len(takes)), list(map(len, takes)))

        spans = build_spans(film, choose_clips(seconds, 0, len(seconds), cut), np.arange(len(seconds)), cut)

        for take in range(len(takes)):
            frames = np.flatnonzero(take_of_frame == take).tolist()
            (piece,) = list_pieces([span for span in spans if take_of_frame[span.frames[0]] == take])
            assert piece == (frames if cut is EVERY_FRAME else sorted(set(piece) & set(frames))), seed
            assert piece[0] == frames[0], seed
            assert np.diff(seconds[piece]).max() < 0.45, seed
            may_be_left_over = cut.frames if cut.keep_rest is False else cut.min_frames
            assert seconds[frames[-1]] - seconds[piece[-1]] < may_be_left_over / cut.fps + 0.35, seed
        for span in spans:
            steps = np.diff(seconds[span.frames])
            assert cut.min_frames <= len(span.frames) <= cut.frames, seed
            assert span.fps == pytest.approx(1 / steps.mean(), rel=0.03), seed
            assert span.fps <= 1.03 * (cut.max_fps or 30), seed
            assert span.scores.get(UNEVEN, 0) == pytest.approx(np.abs(steps / steps.mean() - 1).max(), abs=0.101), seed
        counted = sum(span.scores.get(name, 0) for span in spans for name in TIME_SCORES)
        assert counted == pytest.approx(np.ptp(seconds), abs=0.15), seed


@pytest.mark.parametrize("rates", [(30, 24), (24, 30), (30, 15), (15, 60), (60, 24)])
def test_only_the_clip_at_a_change_of_rate_is_unevenly_spaced(rates: tuple[int, int]) -> None:
    seconds = np.cumsum(np.concatenate([np.full(17 * rate, 1 / rate) for rate in rates]))

    clips = choose_clips(seconds, 0, len(seconds), Cut()).parts

    for clip in clips:
        assert UNEVEN not in clip.scores or seconds[clip.frames[0]] < 17 < seconds[clip.frames[-1]]


def test_every_frame_is_used_even_if_clips_of_the_least_length_do_not_add_up() -> None:
    seconds = np.delete(np.arange(48), [18, 29]) / 30

    clips = choose_clips(seconds, 0, 46, EVERY_FRAME.changed(frames=17)).frames

    assert np.concatenate(clips).tolist() == list(range(46))


def test_a_fixed_rate_stays_exact_in_spite_of_dropped_frames() -> None:
    seconds = np.delete(np.arange(200), [70, 71]) / 30

    assert {clip.fps for clip in choose_clips(seconds, 0, 198, Cut(fps=30, max_fps=30)).parts} == {30}


def test_a_jump_at_dropped_frames_is_no_cut_unless_the_scene_changes(tmp_path: Path) -> None:
    ticks = np.r_[0:15, 21:36, 39:54]
    frames = [*scene(36, 1), *scene(18, 2)]
    path = write_video(tmp_path, [frames[tick] for tick in ticks], ticks)

    def find_cuts(cut: Cut) -> list[float]:
        return [span.scores["next_cut_frame"] for span in spans_of(path, cut) if "next_cut_frame" in span.scores]

    assert find_cuts(SMALL) == [30]
    assert find_cuts(SMALL.without("bridge_drops")) == [15, 30]


def test_a_video_that_is_cut_while_it_is_decoded_is_split_only_at_its_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks = np.delete(np.r_[0:103, 150:350], [9, 20, 21, 130, 199, 250]) * 3
    path = write_video(tmp_path, scene(len(ticks), 1, 48, 64), ticks)
    monkeypatch.setattr(cutting, "_LONG_SHOT_S", 1.0)

    spans = spans_of(path, SMALL)

    assert list_pieces(spans) == [list(range(100)), list(range(100, len(ticks)))]
    assert [span.scores["next_pause_frame"] for span in spans if "next_pause_frame" in span.scores] == [100]
    for span in spans[:3]:
        assert load_clip(span, SMALL).source_map.seconds == pytest.approx(ticks[span.frames] / 30, abs=1e-3)


def test_a_jump_after_repeated_frames_is_no_cut_unless_the_scene_changes_or_stood_still() -> None:
    """Converting a video to a constant rate fills its drops with copies of the frame before them."""
    first, second = scene(40, 1), scene(10, 2)

    def find_cuts(frames: list[np.ndarray], cut: Cut = SMALL) -> list[int]:
        detector = CutDetector(cut)
        return [index for frame in frames for index in detector.add(frame)]

    stalled = first[:15] + [first[14]] * 5
    assert find_cuts(stalled + first[20:]) == []
    assert find_cuts(stalled + first[20:], SMALL.without("bridge_drops")) == [20]
    assert find_cuts(stalled + second) == [20]
    assert find_cuts(stalled + [first[14]] * 10 + first[20:]) == [30], "a jump cut in a still scene"


def test_a_cut_after_a_repeated_frame_is_found_although_half_of_the_picture_stays() -> None:
    slow = [np.roll(scene(1, 1)[0], t, axis=1) for t in range(15)]
    frames = np.array([*slow, slow[-1], *scene(10, 2)])
    frames[:, :, :64] = scene(1, 3, width=64)[0]
    detector = CutDetector(SMALL)

    assert [index for frame in frames for index in detector.add(frame)] == [16]


def test_fast_motion_raises_the_rate_in_spite_of_dropped_frames() -> None:
    seconds = np.delete(np.arange(300), [71, 201]) / 30

    assert {clip.fps for clip in choose_clips(seconds, 0, 298, Cut(), least_fps=12).parts} == {15}
