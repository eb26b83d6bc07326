"""Rows that describe several parts of one video, with a list of time ranges and a list of captions, as in Panda-70M."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from ...shared import tables
from ...shared.errors import InputError

RANGE_COLUMNS = ("timestamp", "timestamps")
"""These columns are read only where they hold a list of pairs. A date in such a column is ignored."""
_TIMES = ("ranges", "start", "end")


def split(row: tables.Row, columns: Mapping[str, str]) -> list[tables.Row]:
    """One row for each part of the video; empty if the row lists no parts. `columns` has the column of each meaning."""
    if not (ranges := read_ranges(row, columns)):
        return []
    lists = _read_lists(row, columns)
    for column, values in lists.items():
        if len(values) not in (0, 1, len(ranges)) and len(ranges) > 1:
            raise InputError(
                f"{row.where}: the row has {len(ranges)} time ranges, but its column {column} has {len(values)} values. "
                "Give one value for each time range, or write one row for each."
            )
    shared = _shared_cells(row, columns)
    parts = []
    for index, (start, end) in enumerate(ranges):
        own = {column: values[index] for column, values in lists.items() if index < len(values)}
        cells = {**shared, **own, "start": start, "end": end}
        parts.append(replace(row, cells={name: cell for name, cell in cells.items() if tables.has_value(cell)}))
    return parts


def whole(row: tables.Row, columns: Mapping[str, str]) -> tables.Row:
    """Returns the row for the whole video, with the first caption and the licences of all parts."""
    cells = _shared_cells(row, columns)
    for column, values in _read_lists(row, columns).items():
        if column == columns.get("licence"):
            cells[column] = values
        elif column in (columns.get("uri"), columns.get("caption"), columns.get("dataset")):
            cells[column] = next(filter(tables.has_value, values), "")
    return replace(row, cells=cells)


def _shared_cells(row: tables.Row, columns: Mapping[str, str]) -> dict[str, Any]:
    """Returns the cells that hold for all parts of the video."""
    lists = _read_lists(row, columns)
    shared = {name: row.cells[name] for meaning, name in columns.items() if meaning not in _TIMES and name not in lists}
    return shared | {name: values[0] for name, values in lists.items() if len(values) == 1}


def read_ranges(row: tables.Row, columns: Mapping[str, str]) -> list[Any]:
    """Returns the start and the end of each part that the row lists."""
    pairs, starts, ends = (tables.parse_list(row.cells[columns[name]]) if name in columns else None for name in _TIMES)
    if starts and ends and len(starts) == len(ends):
        return list(zip(starts, ends))
    if not pairs or "start" in columns or "end" in columns:
        return []
    return pairs if all(map(_is_range, pairs)) else []


def _is_range(pair: Any) -> bool:
    """False for the user's own notes, such as the title and the start of a chapter."""
    is_pair = isinstance(pair, list | tuple) and len(pair) == 2
    return is_pair and not any(isinstance(time, str) and time[:1].isalpha() for time in pair)


def _read_lists(row: tables.Row, columns: Mapping[str, str]) -> dict[str, list[Any]]:
    """The cells that have a value for each part, by their column."""
    names = (name for meaning, name in columns.items() if meaning not in ("", "distortion", *_TIMES))
    return {name: values for name in names if (values := tables.parse_list(row.cells[name])) is not None}
