"""A file with several video tracks is read from the right one, and a stream without a container at the right rate."""

from pathlib import Path

import numpy as np
import pytest

from tests.support import videos
from worldreel.annotate.ingest.cut import Cut, screen_and_cut
from worldreel.annotate.ingest.screen import Screen
from worldreel.pipelines.sources import folders
from worldreel.pipelines.sources.left_out import LeftOut
from worldreel.shared import video
from worldreel.shared.errors import InputError, UnreadInput

WITHOUT_RATE = {"codec": "libx265", "options": {"x265-params": "log-level=none:vui-timing-info=0"}}


def test_stills_of_a_motion_photo_are_passed_over(tmp_path: Path) -> None:
    probed = video.probe(videos.write_tracks(tmp_path / "a.mp4", videos.numbered(12), videos.numbered(3, 128, 192)))
    assert (probed.num_frames, probed.width, probed.notes) == (12, 96, [])
    assert video.read(probed, np.array([11])).shape == (1, 64, 96, 3)


@pytest.mark.parametrize(("num_small", "num_large"), [(12, 12), (60, 17)])
def test_largest_track_with_footage_is_read_and_the_other_is_named(
    tmp_path: Path, num_small: int, num_large: int
) -> None:
    tracks = videos.numbered(num_small), videos.numbered(num_large, 128, 192)
    probed = video.probe(videos.write_tracks(tmp_path / "a.mp4", *tracks))
    assert probed.width == 192
    with pytest.warns(UnreadInput, match=r"a\.mp4: its video track 0 is left out.*-map 0:0 -c copy"):
        screen_and_cut(probed, Cut(), Screen())


@pytest.mark.parametrize(("name", "codec"), [("a.h264", "libx264"), ("a.m2v", "mpeg2video")])
@pytest.mark.parametrize(("given_fps", "fps"), [(None, 10), (15, 15)])
def test_raw_stream_takes_the_given_rate_or_else_its_own(
    tmp_path: Path, name: str, codec: str, given_fps: int | None, fps: int
) -> None:
    probed = video.probe(videos.write(tmp_path / name, videos.numbered(12), codec=codec, fps=10), raw_fps=given_fps)
    assert (probed.fps, probed.notes) == (pytest.approx(fps), [])
    assert probed.seconds == pytest.approx(np.arange(12) / fps)
    assert video.scan(probed, lambda _: None).unused == ""
    assert np.abs(video.read(probed, np.array([7]))[0, 24, 36] - videos.color(7)).max() < 20


@pytest.mark.parametrize("options", [WITHOUT_RATE, {"fps": 1000}], ids=["none", "a clock's resolution"])
def test_assumed_rate_is_reported(tmp_path: Path, options: dict) -> None:
    path = videos.write(tmp_path / ("a.hevc" if options is WITHOUT_RATE else "a.h264"), videos.numbered(12), **options)
    with pytest.warns(UnreadInput, match="so 25 fps is assumed.*column `fps`"):
        screen_and_cut(video.probe(path), Cut(), Screen())
    assert video.probe(path, raw_fps=10).notes == []


@pytest.mark.parametrize("name", ["a.mp4", "a.avi"])
def test_given_rate_is_ignored_for_a_container(tmp_path: Path, name: str) -> None:
    assert video.probe(videos.write(tmp_path / name, videos.numbered(12), fps=10), raw_fps=15).fps == pytest.approx(10)


@pytest.mark.parametrize("name", ["a.bag", "a.MCAP", "a.svo2", "a.vrs"])
def test_sensor_recording_gets_the_same_advice_in_a_folder_and_in_a_list(tmp_path: Path, name: str) -> None:
    left_out = LeftOut()
    assert not list(folders.find_footage([(f"{tmp_path}/{name}", "")], str(tmp_path), left_out))
    ((uri, reason),) = left_out
    assert "export each camera as a video" in reason
    with pytest.raises(InputError, match=reason):
        video.probe(uri)


def test_only_subtitles_without_a_video_are_reported() -> None:
    left_out = LeftOut()
    listing = [(f"/in/{name}", "") for name in ("a.MP4", "a.SRT", "a.en.srt", "b.srt")]
    assert [(entry.uri, others) for entry, others in folders.find_footage(listing, "/in", left_out)] == [
        ("/in/a.MP4", [])
    ]
    assert list(left_out) == [("/in/b.srt", "subtitles without a video of the same name")]
