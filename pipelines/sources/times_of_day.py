"""Tells whether a column such as `time_start` = `14:30:05` says when the videos of a list were recorded.

One cell cannot tell, because a video may be that long. So the first rows are compared with their videos.
"""

import itertools
import re
from collections.abc import Iterable
from dataclasses import replace

from ...shared import tables
from ...shared.errors import InputError
from ...shared.files import stamps
from ...shared.video import frame_folder, is_frame_folder
from . import ranges
from .columns import columns_of

_TIME_OF_DAY = re.compile(r"(?P<hour>[01]?\d|2[0-3]):[0-5]\d:[0-5]\d([.,]\d+)?")
_NUM_COMPARED = 20
_SLOWEST_FOLDER_FPS = 1.0


def find_start_column(row: tables.Row) -> str | None:
    """Returns the column from which a row's time range starts, if its name and its cell suit a time of recording."""
    columns = ranges.select_recording_columns(ranges.find_columns(row))
    column = columns.get("start_s") or columns.get("time_pairs")
    return column if column and _match_time(row.cells[column]) else None


def _match_time(cell: object) -> re.Match[str] | None:
    """Matches a cell of the form h:mm:ss, or the start of a pair of such times."""
    pairs = ranges.parse_pairs(cell)
    return _TIME_OF_DAY.fullmatch(str(pairs[0][0] if len(pairs) == 1 else cell).strip())


def holds_times_of_day(column: str, rows: Iterable[tuple[tables.Row, str]]) -> bool:
    """Checks that a column's first cells all look like a time of day, and lie after the ends of their videos.

    `rows` has the rows of a list, each with the URI of its video.
    """
    with_column = ((row, video) for row, video in rows if column in row.cells)
    time_by_video = {}
    for row, video in itertools.islice(with_column, _NUM_COMPARED):
        time = _match_time(row.cells[column])
        if time is None or time_by_video.setdefault(video, time)[0] != time[0]:  # a video is recorded only once
            return False
    if not any(int(time["hour"]) for time in time_by_video.values()):
        return False

    has_evidence = False
    for video, time in time_by_video.items():
        duration = _read_duration(video)
        if duration is None:
            continue
        if ranges.parse_clock(time[0]) < duration:
            return False
        has_evidence = True
    return has_evidence


def without_column(row: tables.Row, start_column: str) -> tables.Row:
    """Removes the start of the recording from a row, and its end if the row has one."""
    columns = ranges.select_recording_columns(columns_of(row))
    end_column = columns.get("end_s") if start_column == columns.get("start_s") else None
    removed = [name for name in (start_column, end_column) if name and _match_time(row.cells[name])]
    return replace(row, cells={name: cell for name, cell in row.cells.items() if name not in removed})


def _read_duration(video: str) -> float | None:
    """Returns the seconds that a video's header declares, or that a folder of frames may last. None means unknown."""
    from ...shared.video import decoding  # it imports PyAV

    if stamps.size(stamps.read(video)) is None:
        return None
    try:
        if is_frame_folder(video):
            return len(frame_folder.list_frames(video)) / _SLOWEST_FOLDER_FPS
        with decoding.open_video(video) as (container, _):
            microseconds = container.duration
    except InputError:
        return None
    return microseconds / 1e6 if microseconds else None
