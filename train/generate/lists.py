"""Reads the table of images and prompts that `generate --list` and the previews of training take."""

import difflib
import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from typing import Any

import numpy as np
from jaxtyping import UInt8

from ...shared import tables
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.video import photo
from ..config.inputs import registered_conditions
from . import requests

log = logging.getLogger(__name__)

CAMERA_SCALE = "camera_scale"
"""The name of the column and of the Python keyword, unless a plug-in's condition has that name."""
_BASIC_COLUMNS = ("image", "prompt", "name")
_PROMPT_NAMES = ("prompt", "caption", "text", "texts", "description")
"""What people call the column with their prompts."""
_MAX_NAME_BYTES = 200
_FILE_SUFFIX = re.compile(r"\w\.[a-z][a-z0-9]{1,6}$", re.IGNORECASE)
"""Matches the end of a file name such as `left.json`, but not of a note such as `f/2.8` or `pan left.`."""


@dataclass(frozen=True, kw_only=True)
class GenerationInput:
    """The inputs for generating one clip: a first frame, a prompt, and optional conditions such as a camera path."""

    read_image: Callable[[], UInt8[np.ndarray, "H W 3"]]
    prompt: str
    name: str | None = None
    """The name of the video. With None, the clip's ID is used."""
    test_set: str | None = None
    conditions: Mapping[str, str] = field(default_factory=dict)
    """The user's text for each condition that the row gives, such as the file name for `camera`."""
    camera_scale: float | None = None
    """The row's own factor for the translations of its camera path."""
    unread_columns: tuple[str, ...] = ()
    """The columns of the table that generation ignores, such as the user's own notes."""
    refusal: str = ""
    """Why no new clip can be generated from this row. A clip that the row already has may stay."""

    @property
    def provenance(self) -> dict[str, Any]:
        """The metadata to store with the generated clip: its name and test set, if it has a name."""
        return {} if self.name is None else {"name": self.name, "test_set": self.test_set}


class ImageList:
    """The user's table of images and prompts, with one row for each clip to generate.

    The constructor raises InputError if a row lacks an image.
    """

    def __init__(self, uri: str) -> None:
        self._uri = uri
        self._known_columns = (*_BASIC_COLUMNS, *registered_conditions(), CAMERA_SCALE)
        self._rows = list(tables.rows(uri, self._known_columns))
        self._names = list(map(_choose_video_name, self._rows))

    def check_video_names(self) -> None:
        """Raises InputError unless the table has rows, and the name of each row's video is a valid file name."""
        if not self._rows:
            raise InputError(f"{self._uri}: has no rows. Expected one row with an image and a prompt for each video.")

        for row, name in zip(self._rows, self._names):
            if not name.isprintable() or {"/", "\\"} & set(name) or not 0 < len(name.encode()) <= _MAX_NAME_BYTES:
                raise InputError(
                    f"{row.where}: {name!r} cannot be a file name. Give the video another name in the column `name`."
                )

    def list_prompts(self) -> list[str]:
        return [_text(row, "prompt") for row in self._rows]

    @cached_property
    def _has_prompts(self) -> bool:
        return any(self.list_prompts())

    @cached_property
    def has_camera_paths(self) -> bool:
        """Whether the column `camera` holds paths, rather than the user's own notes."""
        return requests.has_camera_paths(self._rows, self._uri)

    def items(self, *, ignores_scale: bool = False) -> list[GenerationInput]:
        """Returns the image, prompt and conditions of each row of the table, and skips duplicate rows.

        Rows that would share a video name get a hash appended to it. `ignores_scale` leaves out the column
        `camera_scale` with a warning, for a table without camera paths.
        """
        unread = self._find_unread_columns(ignores_scale)
        by_cells: dict[tuple[str, ...], GenerationInput] = {}
        for row, name in zip(self._rows, self._names):
            item = self._read_row(row, name, unread)
            optional_columns = [*item.conditions, *([] if item.camera_scale is None else [CAMERA_SCALE])]
            cells = (
                name,
                _text(row, "image"),
                item.prompt,
                *(f"{column}={row.cells[column]}" for column in optional_columns),
            )
            by_cells.setdefault(cells, item)

        if num_duplicates := len(self._rows) - len(by_cells):
            _warn(f"{self._uri}: skipping {number(num_duplicates, 'row')} with the same cells as an earlier row.")
        if num_empty := sum(not item.prompt for item in by_cells.values()):
            _warn(f"{self._uri}: the column `prompt` is empty in {number(num_empty, 'row')}.")

        name_counts = Counter(name.casefold() for name, *_ in by_cells)
        return [
            item if name_counts[cells[0].casefold()] == 1 else replace(item, name=f"{item.name}-{digest(cells, 4)}")
            for cells, item in by_cells.items()
        ]

    def _find_unread_columns(self, ignores_scale: bool) -> tuple[str, ...]:
        """Returns the columns of the input table that generation ignores, and warns about them.

        A column is ignored if its name is unknown, or if its cells do not fit its name, as when `camera` holds notes
        instead of file names.
        """
        present = {column for row in self._rows for column in row.cells if _text(row, column)}
        unknown = present - set(self._known_columns)
        if unknown:
            _warn(f"{self._uri}: these columns are not read: {', '.join(sorted(unknown))}")

        reasons = {}
        if CAMERA_SCALE in present and ignores_scale:
            reasons[CAMERA_SCALE] = "no row has a camera path"
        if "camera" in present and not self.has_camera_paths:
            reasons["camera"] = "none of its cells names a camera path (an .npz or .txt file)"
        has_numbers = any(re.fullmatch(r"[-+\d.,eE]+", _text(row, CAMERA_SCALE)) for row in self._rows)
        if CAMERA_SCALE in present - registered_conditions().keys() and not has_numbers:
            reasons[CAMERA_SCALE] = "none of its cells is a number"

        for column, reason in sorted(reasons.items()):
            _warn(f"{self._uri}: the column `{column}` is not read, because {reason}.")
        return tuple(sorted({*unknown, *reasons}))

    def _read_row(self, row: tables.Row, name: str, unread: tuple[str, ...]) -> GenerationInput:
        """Parses a table row into the inputs for generating one clip, ignoring the columns in `unread`."""
        refusal = _explain_lost_path(row) if "camera" in unread else ""
        if not self._has_prompts:
            refusal = refusal or _explain_lost_prompt(row, unread)
        row = replace(row, cells={column: cell for column, cell in row.cells.items() if column not in unread})
        conditions = requests.texts_of_row(row.cells, self._uri)

        scale = None
        if _text(row, CAMERA_SCALE) and CAMERA_SCALE not in conditions:
            scale = row.number(CAMERA_SCALE)
            requests.check_camera_scale(scale, f"{row.where}: {CAMERA_SCALE}")

        path = os.path.join(os.path.dirname(self._uri), os.path.expanduser(_text(row, "image")))
        return GenerationInput(
            read_image=partial(_read_image, path, row.where),
            prompt=_text(row, "prompt"),
            name=name,
            conditions=conditions,
            camera_scale=scale,
            unread_columns=unread,
            refusal=refusal,
        )


def _explain_lost_path(row: tables.Row) -> str:
    """Returns an error message if a cell of the ignored column `camera` looks like a file name, and otherwise ""."""
    cell = _text(row, "camera")
    if not _FILE_SUFFIX.search(cell):
        return ""
    return (
        f"{row.where}: the column `camera` has {cell!r}, but there is no such file. Give a pose file or an "
        "npz file, relative to the list, or rename the column if it holds your own notes."
    )


def _explain_lost_prompt(row: tables.Row, unread: tuple[str, ...]) -> str:
    """Returns an error message if a row seems to have its prompt in a column that is not read, and otherwise ""."""
    for column in unread:
        words = re.findall("[a-z]+", column.lower())
        if _text(row, column) and any(difflib.get_close_matches(word, _PROMPT_NAMES, cutoff=0.9) for word in words):
            return (
                f"{row.where}: has the column `{column}`, which is not read, and no row has a prompt. Rename it to "
                "`prompt`, or to `notes` to generate without prompts."
            )
    return ""


def without_hash(name: str) -> str:
    """Removes the hash that is appended to a video's name when several rows share that name."""
    return re.sub(r"-[0-9a-f]{8}$", "", name)


def _choose_video_name(row: tables.Row) -> str:
    """Returns the name of a row's output video: its `name` cell, or else the stem of its image file.

    Raises InputError if the row has no image.
    """
    if not (image := _text(row, "image")):
        raise InputError(
            f"{row.where}: has no column `image`. Expected the path of the image that the video starts with."
        )
    return _text(row, "name") or os.path.splitext(os.path.basename(image))[0]


def _warn(text: str) -> None:
    if messages.is_first_rank():  # every rank reads the table
        log.warning(text)


def _text(row: tables.Row, column: str) -> str:
    return str(row.cells.get(column, "")).strip()


def _read_image(path: str, where: str) -> UInt8[np.ndarray, "H W 3"]:
    try:
        return photo.read(path)
    except InputError as error:
        raise InputError(f"{where}: {error}") from None
