"""No clip holds frames of two scenes, wherever the cut is. What only looks like a cut costs no frame."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.annotate.ingest.test_layout import without_lens_search
from tests.support import videos
from tests.support.curation import curate_recipe, row, write
from tests.support.disturbances import panning
from worldreel.annotate.ingest.cut import Cut, screen_and_cut
from worldreel.annotate.ingest.screen import Screen, measure_largest_jump
from worldreel.annotate.ingest.shots import CutDetector
from worldreel.curate import measure, select
from worldreel.shared import video
from worldreel.shared.clip import AnnotatedClip

SIZE = (72, 96)


def montage(*lengths: int) -> np.ndarray:
    return np.concatenate([panning(length, *SIZE, seed=seed, pace=(1, 0)) for seed, length in enumerate(lengths)])


def find_cuts(frames: np.ndarray, **options: object) -> list[int]:
    detector = CutDetector(Cut().changed(**options))
    return [index for frame in frames for index in detector.add(np.ascontiguousarray(frame))] + detector.finish()


@pytest.mark.parametrize("options", [{}, {"rules_off": ["confirm"]}, {"detector": "content", "threshold": 27}], ids=str)
@pytest.mark.parametrize("lengths", [(9, 1), (9, 2), (1, 9), (1, 1, 9), (9, 1, 9), (9, 3, 9), (9, 1, 1, 9), (9, 2, 1)])
def test_cuts_are_found_at_the_ends_of_a_video_and_beside_each_other(lengths: tuple[int, ...], options: dict) -> None:
    assert find_cuts(montage(*lengths), **options) == np.cumsum(lengths)[:-1].tolist()


@pytest.mark.parametrize("options", [{"threshold": 1000}, {"min_content": 255}])
def test_a_high_threshold_still_switches_cuts_off(options: dict) -> None:
    assert find_cuts(montage(9, 1), **options) == []


@pytest.mark.parametrize("disturbance", ["flash", "white", "dark", "blur", "whip pan"])
def test_a_disturbed_last_frame_is_no_cut(disturbance: str) -> None:
    wide = panning(10, SIZE[0], 2 * SIZE[1], pace=(1, 0))
    frames = wide[:, :, : SIZE[1]].copy()
    frames[-1] = {
        "flash": cv2.convertScaleAbs(frames[-1], alpha=1.8, beta=20),
        "white": 255,
        "dark": frames[-1] // 8,
        "blur": cv2.blur(frames[-1], (15, 3)),
        "whip pan": cv2.blur(wide[-1], (7, 1))[:, 36 : 36 + SIZE[1]],
    }[disturbance]

    assert find_cuts(frames) == []


@pytest.mark.parametrize("transitions", [True, False])
def test_short_shots_are_skipped_instead_of_joined_to_their_neighbors(transitions: bool, tmp_path: Path) -> None:
    uri = videos.write(tmp_path / "a.mp4", montage(8, 3, 12, 1), options={"qp": "0", "preset": "ultrafast"})
    cut = Cut(
        frames=13,
        min_frames=5,
        fps=1000,
        height=48,
        width=64,
        trim_frames=0,
        rules_off=() if transitions else ("transitions",),
    )

    spans = screen_and_cut(video.probe(uri), without_lens_search(cut), Screen())

    assert [(span.frames[0], bool(span.reason)) for span in spans] == [(0, False), (8, True), (11, False), (23, True)]


@pytest.mark.slow
def test_a_stored_clip_with_a_cut_is_reported_and_dropped_once_it_is_scored(tmp_path: Path) -> None:
    flash = montage(9)
    flash[-1] = 255
    rows = [row("unscored", score_cut=59.0)]
    for name, rgb in {"cut": montage(8, 1), "flash": flash}.items():
        clip = AnnotatedClip(id=name, rgb=rgb, fps=8.0, source=name, frames=np.arange(9), scores={"cut": 59.0})
        rows.append(row(name, score_cut=59.0, score_num_cuts=float(measure.scores(clip)["num_cuts"])))

    summary = select.curate(write(tmp_path, rows), curate_recipe({}))

    assert (summary.outdated, summary.kept, summary.failed_by["one_shot.num_cuts"]) == (1, 2, 1)


def test_a_stored_clip_is_searched_although_two_cuts_hide_each_other_from_the_score_cut() -> None:
    rgb = montage(9)
    rgb[4] = montage(1, 1)[1]
    steps = np.abs(np.diff(rgb.mean(-1), axis=0)).mean((1, 2))
    scores = {"cut": measure_largest_jump(steps)}
    clip = AnnotatedClip(id="insert", rgb=rgb, fps=8.0, source="insert", frames=np.arange(9), scores=scores)

    assert measure.scores(clip, ["one_shot"])["num_cuts"] == 2


def test_frames_that_are_far_apart_are_no_cut_if_the_video_between_them_is_smooth() -> None:
    frames = np.array([0, 1, 2, 3, 40])
    clip = AnnotatedClip(id="fast", rgb=montage(4, 1), fps=8.0, source="fast", frames=frames, scores={"cut": 1.2})

    assert measure.scores(clip, ["one_shot"])["num_cuts"] == 0
