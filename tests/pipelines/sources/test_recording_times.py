"""A column that says when a video was recorded selects no part of it."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support import living
from worldreel.pipelines import sources
from worldreel.shared import video
from worldreel.shared.errors import InputError


def list_rows(folder: Path, *rows: dict[str, Any]) -> sources.Listing:
    """Lists a table in which each row has a video of 1.25 s."""
    living.put(folder, **{str(number): 0 for number in range(len(rows))})
    lines = (json.dumps({"video": f"{number}.mp4", **cells}) for number, cells in enumerate(rows))
    (folder / "list.jsonl").write_text("\n".join(lines))
    return sources.Listing(str(folder / "list.jsonl"))


@pytest.mark.parametrize(
    "cells",
    [
        {"time_start": "14:30:05"},
        {"time_start": "9:30:00", "duration": 1},
        {"time_start": "23:59:58", "time_end": "00:00:03"},
        {"timestamp": "14:30:00-14:45:00"},
        {"timestamps": ["14:30:05", "14:30:09"]},
        {"timestamp": "240501-120000"},
        {"timestamp": "20240501-1200"},
        {"time_range": "20240501-20240502"},
        {"start_timestamp": "20240501_120000", "end_timestamp": "20240501_120010"},
        {"start_timestamp": 20240501120000},
        {"start_timestamp": "20240501T120000Z"},
        {"time_start": "2024:05:01 14:30:05"},
        {"time_start": "5/1/24 14:30"},
        {"time_start": "1 May 2024"},
        {"time_start": "14:30:05+02:00"},
        {"time_end": "2:30 PM"},
    ],
    ids=str,
)
def test_video_with_a_time_of_recording_is_listed_whole(tmp_path: Path, cells: dict[str, Any]) -> None:
    listing = list_rows(tmp_path, cells)

    assert [entry.tag for entry in listing] == [""]
    assert listing.left_out.unread_columns == list(cells)


def test_column_with_times_of_day_is_ignored_just_after_midnight_too(tmp_path: Path) -> None:
    listing = list_rows(tmp_path, {"time_start": "00:10:00"}, {"time_start": "14:30:05"})

    assert [entry.tag for entry in listing] == ["", ""]


def test_range_below_many_times_of_day_is_used(tmp_path: Path) -> None:
    recordings = [{"time_start": "14:30:05", "time_end": "14:30:09"}] * 20

    listing = list_rows(tmp_path, *recordings, {"time_start": "0:00", "time_end": "0:00.7"})

    assert [entry.end for entry in listing] == [None] * 20 + [0.7]


def test_end_in_seconds_beside_a_time_of_recording_is_used(tmp_path: Path) -> None:
    (entry,) = list_rows(tmp_path, {"time_start": "14:30:05", "end_sec": 1})

    assert entry.end == 1


def test_range_beside_a_time_of_recording_is_used(tmp_path: Path) -> None:
    (entry,) = list_rows(tmp_path, {"time_start": "14:30:05", "start_frame": 2, "end_frame": 8})

    assert (entry.start_frame, entry.end_frame) == (2, 8)


@pytest.mark.parametrize(
    "other_row", [{"time_start": "00:00:01"}, {"time_start": 99}, {"time_start": "15:00:00", "video": "0.mp4"}], ids=str
)
def test_one_late_start_does_not_switch_off_a_column_of_ranges(tmp_path: Path, other_row: dict[str, Any]) -> None:
    listing = list_rows(tmp_path, {"time_start": "14:30:05"}, other_row)

    assert [entry.start > 0 for entry in listing] == [True, True]


@pytest.mark.parametrize("cells", [{"frame_range": "100101-120000"}, {"start_ms": 20240501}], ids=str)
def test_frames_and_milliseconds_are_not_taken_for_dates(tmp_path: Path, cells: dict[str, Any]) -> None:
    (entry,) = list_rows(tmp_path, cells)

    assert entry.tag


@pytest.mark.parametrize(
    "cells",
    [
        {"start_time": "14:30:05"},
        {"time_start": "00:10:00"},
        {"time_start": 143005},
        {"time_start": "noon"},
        {"timestamp": "1430-1200"},
        {"timestamp": "1430-1445"},
        {"first_frame": 900},
        {"start_sec": "1:30"},
        {"time_start": "1:30"},
        {"clip_start": "1:30:00"},
        {"segment": "1:30:00-1:45:00"},
        {"start_s": "1.30.5"},
    ],
    ids=str,
)
def test_error_of_a_range_names_its_column_and_suggests_renaming_it(tmp_path: Path, cells: dict[str, Any]) -> None:
    (column,) = cells

    with pytest.raises(InputError, match=f"If the column {column} .* rename it"):
        next(iter(list_rows(tmp_path, cells))).time_range(video.probe(str(tmp_path / "0.mp4")))
