"""Turns a row of a list, or the metadata beside a video, into an entry."""

import ast
import contextlib
import logging
import re
from collections.abc import Mapping
from typing import Any

from ...shared import files, limits, tables
from ...shared.errors import InputError
from ...shared.files import url_secrets
from ...shared.process import terminal
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from . import columns, ranges, splits
from .entry import Entry

log = logging.getLogger(__name__)

_TEXT_FIELDS = {"uri": ("path",), "caption": (*tables.CAPTIONS, "en"), "licence": ("spdx_id", "name", "id")}
"""The fields that hold the text if a cell is an object, such as `{"text": "A door."}`."""
_PLACEHOLDER = re.compile(r"True|False|TRUE|FALSE|true|false|\{\}|\[object Object\]|#(REF!|VALUE!|NAME\?|DIV/0!)")
"""Matches what programs write into a CSV file for a value that is no text."""
_reported: set[str] = set()
"""The lists, columns and folders that a warning has been printed for."""


def read_entry(origin: str, row: tables.Row, video: str) -> Entry:
    """Builds a video's entry from its table row: time range, frame rate, camera, caption, licence, split and scores.

    `origin` is the list, tar or folder that the row comes from, for which each warning is printed only once. Raises
    InputError if a cell is invalid.
    """
    names = columns.columns_of(row)
    may_be_folder = not video.lower().endswith(VIDEO_SUFFIXES) and not files.is_web(video)
    has_rate = may_be_folder and not files.split_member(video)
    return Entry(
        uri=video,
        **ranges.read_range(row),
        fps=columns.read_fps(row, names) if has_rate else None,
        camera=columns.read_camera(row, names),
        caption=check_caption(row.where, read_text(origin, row, "caption")),
        licence=read_text(origin, row, "licence"),
        dataset_name=read_text(origin, row, "dataset").strip(),
        split=_read_split(row),
        scores=columns.read_scores(row, names),
    )


def metadata_to_row(where: str, metadata: Mapping[str, Any]) -> tables.Row:
    """Converts a video's JSON metadata to a table row with the fields that worldreel knows.

    Start and end times are dropped, because they refer to the longer video from which this one was cut.
    """
    cells = {
        name: value
        for name, value in metadata.items()
        if columns.meaning_of(name) not in ("", "uri", *columns.TIMES) and tables.has_value(value)
    }
    return tables.Row(where=where, cells=cells)


def read_text(origin: str, row: tables.Row, meaning: str) -> str:
    """Reads a text field of a table row by its standard name (`meaning`), such as `caption`, or "" if it is absent.

    If the cell holds a list, licences are joined with AND, and otherwise the first text is used. A value that is no
    text raises InputError in a path or among licences. Elsewhere it counts as empty, with one warning per column of the
    file `origin`.
    """
    column = columns.columns_of(row).get(meaning)
    if column is None:
        return ""
    cell = row.cells[column]
    texts = _find_texts(cell, meaning, row.where)

    if None in texts:
        problem = f"{row.where}: column {column} holds {url_secrets.redact(str(cell))[:80]}, expected a text"
        if meaning == "uri" or (meaning == "licence" and any(texts)):
            raise InputError(problem)
        warn_once(f"{origin} {column} no text", f"{problem}. Such values count as empty.")
    texts = list(dict.fromkeys(filter(None, texts)))

    if meaning != "uri" and any(re.search("[\ud800-\udfff]", text) for text in texts):
        raise InputError(f"{row.where}: column {column} holds half of a Unicode character; remove it from the text")
    if meaning == "licence":
        return " AND ".join(texts)
    if len(texts) > 1:
        warn_once(
            f"{origin} {column}",
            f"{row.where}: the column {column} holds a list, of which only the first text is used. If the texts "
            "describe different parts of the video, write one row for each part, with the columns start and end.",
        )
    return texts[0] if texts else ""


def _find_texts(cell: Any, meaning: str, where: str) -> list[str | None]:
    """Extracts the strings from a table cell, which may hold nested lists and objects such as `{"text": "A door."}`.

    `meaning` says what the column holds, such as `caption`. The result has None in place of each unusable value, such
    as a caption that is a number.
    """
    value = _parse_literal(cell) if isinstance(cell, str) else cell
    if not tables.has_value(value):
        return []
    if isinstance(value, list | tuple):
        return [text for item in value for text in _find_texts(item, meaning, where)]
    if isinstance(value, dict):
        for name in _TEXT_FIELDS.get(meaning, ()):
            if name in value:
                return _find_texts(value[name], meaning, where)
        return [cell if isinstance(cell, str) and value else None]  # a prompt may be written as an object
    if isinstance(value, bytes):  # a binary column of Parquet
        return [tables.decode(value, where)]

    # A number can name a folder or a dataset, but it describes no video.
    is_number_as_caption = meaning == "caption" and not isinstance(value, str)
    return [None if is_number_as_caption or _PLACEHOLDER.fullmatch(str(value)) else str(value)]


def _parse_literal(text: str) -> Any:
    """Parses a table cell that holds a serialized list, dictionary or bytes, such as `['a', 'b']`.

    Any other text is returned unchanged, and so are a list of numbers and a structured JSON prompt.
    """
    items = tables.parse_list(text)
    if items is not None and all(isinstance(item, str | list | dict | None) for item in items):
        return items
    if text.startswith(("[{", "{", "b'")):
        with contextlib.suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            value = ast.literal_eval(re.sub(r"\}\s+\{", "}, {", text))  # NumPy writes no commas
            is_json_prompt = isinstance(value, dict) and len(value) > 1 and not text.startswith("{'")
            return text if is_json_prompt else value
    return text


def _read_split(row: tables.Row) -> str:
    """Reads the split of a table row, or "" if it has none. Raises InputError if it has any other value."""
    column = columns.columns_of(row).get("split")
    if column is None:
        return ""
    cell = row.cells[column]
    texts = _find_texts(cell, "split", row.where)
    return splits.parse(row.where, str(cell) if None in texts else " ".join(filter(None, texts)))


def check_caption(where: str, caption: str) -> str:
    """Returns the caption without surrounding blanks. Raises InputError if it is too long."""
    caption = caption.strip()
    if len(caption) > limits.MAX_CELL:
        raise InputError(f"{where}: has a caption of {len(caption):,} characters, expected {limits.MAX_CELL:,} at most")
    return caption


def warn_once(subject: str, message: str) -> None:
    if subject not in _reported:
        _reported.add(subject)
        log.warning(terminal.plain(message))
