"""The list of a video's clips, in files of a few clips each."""

import json
from dataclasses import fields, replace
from pathlib import Path

import numpy as np
import pytest

from worldreel.annotate.ingest import cut_list
from worldreel.annotate.ingest.cut import Span
from worldreel.shared import files
from worldreel.shared.video import Video

VIDEO = Video(uri="a.mp4", fps=25.0, height=48, width=64, num_frames=400, identity="a", pts=np.arange(400) * 512 + 7)


def _make_clips(count: int) -> list[Span]:
    """Describes `count` clips of ten frames each. Every fifth one is marked as skipped."""
    return [
        Span(
            id=f"{number:032x}",
            video=VIDEO,
            frames=np.arange(10 * number, 10 * number + 10),
            fps=25.0,
            scores={"motion": float(number)},
            phash=number,
            reason="too dark" if number % 5 == 4 else "",
        )
        for number in range(count)
    ]


@pytest.mark.parametrize("count", [0, 1, 8, 9, 40])
def test_clip_list_round_trips_through_its_json_files(count: int, tmp_path: Path) -> None:
    uri = str(tmp_path / "a.cut.json")
    spans = _make_clips(count)

    cut_list.write(uri, "video", replace(VIDEO, unused="1 of 17 s: damaged"), spans)
    listed = cut_list.read(uri)

    assert [(clip.clip_id, clip.number, clip.reason) for clip in listed] == [
        (span.id, number, span.reason) for number, span in enumerate(spans)
    ]
    assert {clip.row["unused"] for clip in listed} <= {"1 of 17 s: damaged"}

    # Each clip can be read through the list's URI, or through that of its own file.
    for clip in listed:
        for place in (uri, clip.uri):
            span = cut_list.read_span(place, clip.number)
            assert (span.id, span.scores, span.video.num_frames) == (clip.clip_id, {"motion": clip.number}, 400)
            if not clip.reason:
                assert np.array_equal(span.video.pts[span.frames], VIDEO.pts[span.frames])
                assert np.array_equal(span.video.seconds[span.frames], VIDEO.seconds[span.frames])


def test_clip_list_can_be_read_while_it_is_being_written(tmp_path: Path) -> None:
    uri = str(tmp_path / "a.cut.json")
    spans = _make_clips(20)
    writer = cut_list.ClipListWriter(uri, "video")
    assert list(cut_list.read_unfinished(uri)) == []

    writer.add(spans[:2])
    assert [clip.clip_id for clip in cut_list.read_unfinished(uri)] == [spans[0].id]

    writer.add(spans[2:18])
    assert [clip.clip_id for clip in cut_list.read_unfinished(uri)] == [span.id for span in spans[:17]]
    assert [clip.number for clip in cut_list.read_unfinished(uri, since=9)] == list(range(9, 17))
    with pytest.raises(files.NotFound):
        cut_list.read(uri)

    writer.add(spans[18:])
    writer.close(VIDEO)
    assert len(cut_list.read(uri)) == 20


def test_clip_list_files_stay_small_for_a_long_video(tmp_path: Path) -> None:
    sizes = []
    for count in (16, 1600):
        uri = tmp_path / f"{count}.cut.json"
        cut_list.write(str(uri), "video", VIDEO, _make_clips(count))
        sizes.append(max(file.stat().st_size for file in tmp_path.glob(f"{count}.cut.json*")))

    assert sizes[1] < 1.2 * sizes[0]


def test_clip_list_in_the_format_of_an_earlier_release_is_readable(tmp_path: Path) -> None:
    """Earlier releases wrote a single JSON file, with the timestamps of all frames."""
    uri = tmp_path / "a.cut.json"
    spans = _make_clips(20)
    video = {f.name: getattr(VIDEO, f.name) for f in fields(VIDEO) if f.name not in ("unused", "stated_seconds")}
    video |= {"time_base": str(VIDEO.time_base), "pts": VIDEO.pts.tolist(), "note": ""}
    rows = [
        {
            "id": s.id,
            "frames": s.frames.tolist(),
            "num_frames": 10,
            "fps": 25.0,
            "scores": dict(s.scores),
            "phash": s.phash,
        }
        for s in spans
    ]
    content = {"dataset": "video", "video": video, "spans": [row | {"reason": ""} for row in rows]}
    uri.write_text(json.dumps(content))

    assert [clip.clip_id for clip in cut_list.read(str(uri))] == [span.id for span in spans]
    span = cut_list.read_span(str(uri), 19)
    assert (span.id, span.video.pts.tolist()) == (spans[19].id, VIDEO.pts.tolist())
