"""Split screens, slow motion, freeze frames and webcams within a video that is otherwise plain footage."""

from pathlib import Path

import numpy as np
import pytest

from tests.annotate.ingest.test_layout import CUT, spans_of
from tests.support.disturbances import at_rate, panning
from worldreel.annotate.ingest import overlays, screen
from worldreel.annotate.ingest.cut import Span
from worldreel.annotate.ingest.options import Cut
from worldreel.annotate.ingest.sampling import measure_unevenness
from worldreel.annotate.ingest.split_screens import SplitScreenDetector

NO_EDIT_DETECTION = {"rules_off": ["edits"]}


def split_screen(count: int) -> np.ndarray:
    return np.concatenate((panning(count, 120, 80), 255 - panning(count, 120, 80, seed=1, pace=(1, 2))), 2)


def used_frames(spans: list[Span]) -> set[int]:
    return {number for span in spans if not span.reason for number in span.frames.tolist()}


@pytest.mark.slow
def test_split_screen_after_an_ordinary_shot_is_skipped(tmp_path: Path) -> None:
    frames = np.concatenate((panning(48, 120, 160, seed=2) // 2, split_screen(14)))

    spans = spans_of(tmp_path, frames)

    assert used_frames(spans) == set(range(45))
    assert (spans[-1].reason.partition(":")[0], spans[-1].frames[0]) == ("split screen", 48)
    assert max(used_frames(spans_of(tmp_path, frames, CUT.changed(**NO_EDIT_DETECTION)))) > 48


@pytest.mark.slow
def test_ordinary_shot_after_a_split_screen_is_kept(tmp_path: Path) -> None:
    frames = np.concatenate((split_screen(48), panning(11, 120, 160, seed=2) // 2))
    assert used_frames(spans_of(tmp_path, frames)) == set(range(49, 58))
    assert used_frames(spans_of(tmp_path, frames, CUT.changed(**NO_EDIT_DETECTION))) == set()


def with_cuts_in_one_pane(resting: tuple[int, ...]) -> np.ndarray:
    """Three shots of 14 frames in the left pane, beside one continuous pan. The shots in `resting` are stills."""
    shots = [
        panning(14, 120, 80, seed=3 + shot, pace=(0, 0) if shot in resting else (1, 1)) // 2 + 120 * (shot % 2)
        for shot in range(3)
    ]
    return np.concatenate((np.concatenate(shots), panning(42, 120, 80, pace=(1, 0))), 2)


@pytest.mark.slow
@pytest.mark.parametrize("resting", [(0,), (1,), (2,), (0, 1, 2)])
def test_split_screen_is_detected_across_cuts_even_while_one_pane_is_static(
    resting: tuple[int, ...], tmp_path: Path
) -> None:
    ordinary = panning(11, 120, 160, seed=2, pace=(1, 0)) // 3 + 160
    spans = spans_of(tmp_path, np.concatenate((with_cuts_in_one_pane(resting), ordinary)))
    assert used_frames(spans) == set(range(43, 52))


@pytest.mark.slow
def test_cuts_beside_a_pane_that_never_moves_are_a_split_screen(tmp_path: Path) -> None:
    frames = with_cuts_in_one_pane(resting=())
    frames[:, :, 80:] = frames[0, :, 80:]
    assert used_frames(spans_of(tmp_path, frames)) == set()


@pytest.mark.slow
def test_two_landscapes_with_the_same_horizon_are_no_split_screen(tmp_path: Path) -> None:
    frames = np.concatenate([panning(11, 120, 160, seed=seed, pace=(1, 0)) // 3 + 80 * seed for seed in (0, 1)])
    frames[:, :60] = 220
    assert used_frames(spans_of(tmp_path, frames)) == {*range(9), *range(12, 21)}


@pytest.mark.slow
def test_a_horizon_in_the_middle_is_no_split_screen_even_beside_one(tmp_path: Path) -> None:
    landscape = panning(11, 120, 160, seed=2, pace=(1, 0)) // 2
    landscape[:, :60] = 220
    assert used_frames(spans_of(tmp_path, np.concatenate((landscape, split_screen(14))))) == set(range(9))


def test_a_camera_that_slows_to_a_halt_has_no_freeze_frame(tmp_path: Path) -> None:
    positions = np.cumsum([10] * 11 + [8, 5, 3] + [0] * 11)
    frames = panning(127, 96, 128, pace=(1, 0))[positions] + np.random.default_rng(0).normal(0, 0.5, (25, 96, 128, 1))
    (span,) = spans_of(tmp_path, frames.clip(0, 255).astype(np.uint8), Cut(frames=25, fps=24, height=48, width=64))
    assert span.scores["freeze"] == 0


def test_split_screen_detector_keeps_only_a_few_evenly_spread_frames_of_a_long_shot() -> None:
    finder = SplitScreenDetector()

    for index in range(3000):
        finder.add(index, np.zeros((1, 1), np.uint8))
        finder.continue_shot(index)

    assert len(finder._lumas) < 40
    assert np.diff([*finder._lumas, 3000]).max() < 500


@pytest.mark.slow
@pytest.mark.parametrize(("later_fps", "count"), [(7.5, 15), (24, 48)])
def test_clips_follow_a_change_of_the_original_frame_rate_within_a_video(
    later_fps: float, count: int, tmp_path: Path
) -> None:
    """The second part of this 30 fps video has a lower rate, and is filled up with duplicate frames."""
    shown = np.concatenate((np.arange(30), 30 + at_rate(np.arange(count), later_fps, 30)))
    cut = Cut(frames=13, min_frames=13, keep_rest="all", fps=30, height=48, width=64)
    frames = panning(30 + count, 48, 64)[shown]

    first, *_, last = (span for span in spans_of(tmp_path, frames, cut, 30) if not span.reason)

    assert (first.fps, last.fps) == (30, pytest.approx(later_fps, rel=0.02))
    assert (np.diff(shown[last.frames]) == 1).all()
    assert not measure_unevenness(np.array(last.source_map.seconds or ())), "these frames were recorded evenly"
    assert spans_of(tmp_path, frames, cut.changed(**NO_EDIT_DETECTION), 30)[0].fps < 28


def test_freeze_score_is_the_share_of_frozen_frames(tmp_path: Path) -> None:
    shown = sorted([*range(14), *[7] * 11])
    (span,) = spans_of(tmp_path, panning(14, 48, 64)[shown], Cut(frames=25, fps=24, height=48, width=64))
    assert span.scores["freeze"] == pytest.approx(11 / 24, abs=0.05)


@pytest.mark.parametrize(
    ("steps", "frozen"),
    [
        pytest.param([5, 5, 5, 0, 0, 0], 3, id="held at the end"),
        pytest.param([0, 0, 0, 0, 5, 5, 5], 4, id="held at the start"),
        pytest.param([5, 3, 1.5, 0.6, 0.1, 0, 0, 0, 0.4, 2, 5, 5], 0, id="comes to rest and starts again"),
        pytest.param([13, 11, 9.8, 7.5, 5, 2.7, 0.05, 0.04, 0.1], 0, id="a fast pan slows to a halt"),
        pytest.param([0.1, 0.1, 0.1, 2, 2, 2, 5, 5, 5, 6.6], 0, id="a pan starts slowly"),
        pytest.param([2.4, 3.2, 4.2, 5.4, 6.3, 6, 0, 0, 0], 3, id="held while it speeds up"),
        pytest.param([5, 5, 5, 0, 0, 5, 5, 5], 0, id="a stutter"),
        pytest.param([0, 0, 0, 0, 40, 0, 0, 0], 0, id="a light is switched on"),
    ],
)
def test_freeze_detection_requires_a_sudden_standstill_next_to_motion(steps: list[float], frozen: int) -> None:
    """`steps` are the mean luma changes between frames, and `frozen` is how many of them belong to a freeze frame."""
    assert screen.find_freezes(np.array(steps)).sum() == frozen


def test_webcam_inset_is_masked_even_if_an_edge_inside_it_obscures_its_border() -> None:
    frames = panning(21, 240, 368)
    webcam = np.s_[:90, :92]
    frames[:, *webcam] = panning(1, 90, 92, seed=3)
    frames[:, :45, 89] = 255  # the fold of a curtain

    mask = overlays.find(frames, 8.0)

    assert mask[:, *webcam].all()
    assert mask.mean() < 1.5 * 90 * 92 / (240 * 368)
    assert overlays.find(frames, 8.0, webcams=False) is None


@pytest.mark.slow
def test_landscapes_under_different_skies_are_no_split_screen(tmp_path: Path) -> None:
    shots = [panning(12, 120, 160, seed=seed, pace=(1, 0)) // 3 + 40 * (seed % 2) for seed in range(3)]
    for frames, slope in zip(shots, (25, -25, 10)):
        frames[:, :60] = np.linspace(205 - slope, 205 + slope, 160)[:, None]
    assert [span.reason for span in spans_of(tmp_path, np.concatenate(shots))] == ["", "", ""]
