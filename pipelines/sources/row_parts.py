"""Rows that describe several parts of one video, with a list of time ranges and a list of captions, as in Panda-70M."""

from dataclasses import replace
from typing import Any

from ...shared import tables
from ...shared.errors import InputError
from . import ranges
from .columns import TIMES, columns_of, meaning_of

_PAIR_COLUMNS = {"time_pairs": ("start", "end"), "frame_pairs": ("start_frame", "end_frame")}


def split_by_range(row: tables.Row) -> list[tables.Row]:
    """Splits a table row that lists several time ranges of a video, as in Panda-70M, into one row for each range.

    A cell with one value for each range, such as a list of captions, is distributed among the new rows. A row that
    lists no ranges is returned unchanged.
    """
    part_ranges = _read_ranges(row)
    if not part_ranges:
        return [row]
    shared_cells = _cells_without_range(row)
    lists = _read_lists(shared_cells)
    if len(part_ranges) == 1:
        return [_with_cells(row, {**_without_ranges(row).cells, **part_ranges[0]})]

    parts = [shared_cells | range_cells for range_cells in part_ranges]
    for column, values in lists.items():
        if len(values) == len(parts):
            values_of_parts = values
        elif len(values) <= 1:
            values_of_parts = (values or [None]) * len(parts)
        elif meaning_of(column) == "licence":
            continue  # every part has all of them
        else:
            raise InputError(
                f"{row.where}: the row has {len(parts)} time ranges, but its column {column} has {len(values)} values. "
                "Give one value for each time range, or write one row for each."
            )
        for cells, value in zip(parts, values_of_parts):
            cells[column] = value
    return [_with_cells(row, cells) for cells in parts]


def _without_ranges(row: tables.Row) -> tables.Row:
    """Reduces a table row with several time ranges to a row for the whole video.

    It keeps the lists of licences and captions, and the first value of any other per-range list.
    """
    cells = _cells_without_range(row)
    for column, values in _read_lists(cells).items():
        if meaning_of(column) not in ("licence", "caption"):  # reading a text handles a list
            cells[column] = next(iter(values), None)
    return _with_cells(row, cells)


def _read_ranges(row: tables.Row) -> list[dict[str, Any]]:
    """Returns the start and end cells of each time range that a table row lists, or [] if it lists none.

    The ranges may be pairs in one column, or two equally long lists in a start column and an end column.
    """
    columns = ranges.find_columns(row)
    for meaning, names in _PAIR_COLUMNS.items():
        if meaning in columns:
            pairs = ranges.parse_pairs(row.cells[columns[meaning]])
            if not pairs or not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
                raise ranges.RangeError(
                    f"{row.where}: column {columns[meaning]} is malformed, expected pairs such as [[0, 2], [5, 9]]"
                )
            return [dict(zip(names, pair)) for pair in pairs]

    lists = _read_lists({name: row.cells[name] for name in columns.values()})
    if len(lists) != 2 or len(set(map(len, lists.values()))) != 1:
        return []
    return [dict(zip(lists, pair)) for pair in zip(*lists.values())]


def _cells_without_range(row: tables.Row) -> dict[str, Any]:
    return {name: row.cells[name] for meaning, name in columns_of(row).items() if meaning not in TIMES}


def _read_lists(cells: dict[str, Any]) -> dict[str, list[Any]]:
    """Returns the cells that may have a value for each part."""
    parsed = {name: tables.parse_list(cell) for name, cell in cells.items() if meaning_of(name) != "distortion"}
    return {name: values for name, values in parsed.items() if values is not None}


def _with_cells(row: tables.Row, cells: dict[str, Any]) -> tables.Row:
    return replace(row, cells={name: cell for name, cell in cells.items() if tables.has_value(cell)})
