"""The clips of a video with imported labels consist only of labeled frames."""

from pathlib import Path

import numpy as np
import pytest

from tests.annotate.ingest.test_cut import H264, scene
from tests.support import videos
from tests.support.disturbances import panning
from worldreel.annotate.ingest.cut import Cut, Span, find_clips
from worldreel.annotate.ingest.sampling import TIME_SCORES
from worldreel.annotate.ingest.screen import Screen
from worldreel.shared import video
from worldreel.shared.errors import InputError

CUT = Cut(frames=9, min_frames=5, fps=24, height=48, width=64, keep_rest="all")


def write_video(folder: Path, frames: list[np.ndarray]) -> video.Video:
    return video.probe(videos.write(folder / "a.mp4", frames, fps=24, options=H264))


@pytest.fixture(scope="module")
def film(tmp_path_factory: pytest.TempPathFactory) -> video.Video:
    return write_video(tmp_path_factory.mktemp("film"), scene(60, 1, 48, 64))


def cut_to_labels(film: video.Video, labeled_frames: np.ndarray, start: float = 0.0) -> list[Span]:
    spans: list[Span] = []
    find_clips(film, CUT, Screen(), spans.extend, start=start, labeled_frames=labeled_frames)
    return spans


@pytest.mark.parametrize(
    ("clips", "fps"),
    [
        ([range(20, 29), range(29, 35)], 24),
        ([range(1, 55, 6)], 4),
        ([range(0, 21, 3), range(36, 60, 3)], 8),
    ],
    ids=["a part of the video", "below cut.fps", "with a gap"],
)
def test_clips_of_a_partly_labeled_video_contain_exactly_its_labeled_frames(
    film: video.Video, clips: list[range], fps: int
) -> None:
    spans = cut_to_labels(film, np.concatenate(clips))

    assert [span.frames.tolist() for span in spans] == [list(clip) for clip in clips]
    assert {(span.fps, span.reason) for span in spans} == {(fps, "")}


def test_a_short_video_keeps_the_frame_rate_of_its_labels(tmp_path: Path) -> None:
    film = write_video(tmp_path, list(panning(49, pace=(1, 0))))  # too slow to need a high rate
    spans: list[Span] = []
    cut = CUT.changed(frames=49, fps=8, keep_rest=True)
    find_clips(film, cut, Screen(), spans.extend, labeled_frames=np.arange(49))

    assert [span.frames.tolist() for span in spans] == [list(range(49))]


def test_unlabeled_time_is_counted(film: video.Video) -> None:
    spans = cut_to_labels(film, np.arange(20, 38, 2))

    seconds = sum(span.scores.get(name, 0) for span in spans for name in TIME_SCORES)
    assert seconds == pytest.approx(60 / 24, abs=0.01)


def test_a_shot_without_labels_is_skipped_with_that_reason(tmp_path: Path) -> None:
    film = write_video(tmp_path, [*scene(12, 1), *scene(12, 2), *scene(12, 3)])

    spans = cut_to_labels(film, np.r_[0:9, 27:36])

    assert [span.reason.partition(":")[0] for span in spans] == ["", "no labels", ""]


def test_a_labeled_frame_that_repeats_an_unlabeled_one_is_used(tmp_path: Path) -> None:
    film = write_video(tmp_path, [frame for frame in panning(18) for _ in range(2)])

    (span,) = cut_to_labels(film, np.arange(1, 36, 4))

    assert span.frames.tolist() == list(range(1, 36, 4))


def test_a_time_range_without_labels_is_refused(film: video.Video) -> None:
    with pytest.raises(InputError, match=r"a\.mp4: none of its frames 24 to 59 has imported labels"):
        cut_to_labels(film, np.arange(20), start=1.0)
