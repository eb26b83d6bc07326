"""Keeps the videos that an earlier release labeled whole, because it did not read the ranges of their rows."""

from collections.abc import Iterable
from dataclasses import replace

from ...shared import tables
from ...shared.errors import InputError
from ...shared.files import stamps
from . import row_parts, rows
from .columns import columns_of, meaning_of
from .entry import Entry, IsRecorded

_ROWS_ONCE_CHECKED = 20


def was_ignored(metadata_uri: str, first_present_row: int, columns: Iterable[str]) -> bool:
    """Tells whether earlier releases labeled a folder's videos without reading this table."""
    video_columns = {tables.column_name(name) for name in columns if meaning_of(name) == "uri"}
    return video_columns == {"clippath"} or metadata_uri.endswith(".json") or first_present_row >= _ROWS_ONCE_CHECKED


def read_as_before(origin: str, row: tables.Row, video: str, *, ignores_range: bool) -> Entry | None:
    """Parses a row of a table of input videos as earlier releases did, so that their videos are not labeled twice.

    Those releases ignored all time ranges except a single `start` and `end`. With `ignores_range`, these two are
    ignored as well. Returns None if the row is malformed.
    """
    cells = dict(row_parts.without_ranges(row).cells)
    for meaning, name in columns_of(row).items():
        if meaning in ("start", "end") and not ignores_range and tables.parse_list(row.cells[name]) is None:
            cells[name] = row.cells[name]
    try:
        return rows.read_entry(origin, replace(row, cells=cells), video)
    except InputError:
        return None


def is_in_dataset(entry: Entry, is_recorded: IsRecorded) -> bool:
    """Tells whether the dataset folder has the entry, perhaps from before its file was moved."""
    return is_recorded(entry.key) or is_recorded(replace(entry, stamp=stamps.read(entry.uri)).key_after_move)
