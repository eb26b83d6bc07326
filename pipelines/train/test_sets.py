"""What `generate` makes clips from: the rows of a table, or one of the paper's two test sets of a curated OUT."""

import logging
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np
from jaxtyping import UInt8

from ...shared import files, tables
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.process import terminal
from ...shared.process.terminal import number
from ...shared.shards.kept import read_kept
from ...shared.shards.selection import CURATED, check_current, has_selection, iter_selection
from ...shared.video import photo
from ...train.config.inputs import registered_conditions
from ...train.generate import requests

log = logging.getLogger(__name__)


_COLUMNS = ("image", "prompt", "name")
_MAX_NAME_BYTES = 200


@dataclass(frozen=True, kw_only=True)
class Item:
    """One clip to generate."""

    read_image: Callable[[], UInt8[np.ndarray, "H W 3"]]
    prompt: str
    name: str | None = None
    """The name of its video; None: the clip's ID."""
    test_set: str | None = None
    conditions: Mapping[str, str] = field(default_factory=dict)
    """The user's text for each condition that is asked for, such as the path of `camera`."""

    @property
    def provenance(self) -> dict[str, Any]:
        """The entries that the item adds to the provenance of its clip."""
        return {} if self.name is None else {"name": self.name, "test_set": self.test_set}


def read(source: str, test_set: str | None = None) -> list[Item]:
    """The items of a table of images and prompts, or of a test set (by default `general`) if `source` is a folder."""
    if files.is_folder(source):
        name = test_set or "general"
        return [
            Item(
                read_image=partial(_first_frame, source, row),
                prompt=row["caption"] or "",
                name=row["clip_id"],
                test_set=name,
            )
            for row in rows(source, name)
        ]
    if test_set is not None:
        raise InputError(
            f"{source}: is no folder, but --test-set needs a curated OUT; leave that option out for a table"
        )
    paths.require_local(source, "a table of images")
    return _read_table(source)


def rows(out: str, test_set: str) -> list[dict[str, Any]]:
    """The selection's rows of the test set `general` or `complex`. Raises InputError if OUT has no such clips."""
    summary = files.join(out, "report", "summary.json")
    curate = terminal.command("worldreel", "curate", out)
    if not has_selection(out) or not files.exists(summary):
        raise InputError(f"{out}: has no test sets, because it was not curated; run `{curate}`")
    absent = check_current(out)
    sets = tables.read_json(summary)["evaluation"]
    if test_set not in sets:
        raise InputError(f"{out}: has no test set {test_set!r}, expected {' or '.join(sets)}")
    if not (ids := set(sets[test_set])):
        raise InputError(f"{out}: has no kept clip in its validation split; run `{curate} --set splits.validation=0.2`")
    found = [row for batch in iter_selection(out, CURATED.names) for row in batch if row["clip_id"] in ids]
    if len(found) < len(ids):
        raise InputError(
            f"{out}: {len(ids) - len(found)} clips of the test set {test_set} are gone; run `{curate}` again"
        )
    if not (present := [row for row in found if row["shard"] not in absent]):
        raise InputError(f"{out}: lacks all shards of the test set {test_set}; fetch them")
    return present


def _first_frame(out: str, row: dict[str, Any]) -> UInt8[np.ndarray, "H W 3"]:
    return read_kept(out, row, ["rgb"]).rgb[0].copy()


def _read_table(uri: str) -> list[Item]:
    """A row is named by its column `name` or else by its image, and with a hash if several rows would have that name."""
    columns = (*_COLUMNS, *registered_conditions())
    entries = dict[tuple[str, ...], tuple[str, dict[str, str]]]()
    unused = set[str]()
    count = 0
    for count, row in enumerate(tables.rows(uri, columns), 1):  # noqa: B007
        image, prompt, name = (str(row.cells.get(column, "")).strip() for column in _COLUMNS)
        if not image:
            raise InputError(f"{row.where}: has no column `image`, expected the image that the video starts with")
        name = name or os.path.splitext(os.path.basename(image))[0]
        if not name.isprintable() or {"/", "\\"} & set(name) or not 0 < len(name.encode()) <= _MAX_NAME_BYTES:
            raise InputError(f"{row.where}: {name!r} cannot be the name of a file; give another in the column `name`")
        conditions = requests.texts_of_row(row.cells, uri)
        written = [f"{condition}={row.cells[condition]}" for condition in conditions]
        entries.setdefault((name, image, prompt, *written), (row.where, conditions))
        unused |= row.cells.keys() - columns
    if not entries:
        raise InputError(f"{uri}: has no rows, expected an image and a prompt in each")
    repeated = count - len(entries)
    empty = sum(not prompt for _, _, prompt, *_ in entries)
    for applies, note in (
        (unused, f"these columns are not read: {', '.join(sorted(unused))}"),
        (repeated, f"{number(repeated, 'row')} repeating an earlier one, left out"),
        (empty, f"{number(empty, 'row')} without a prompt"),
    ):
        if applies:
            log.warning(f"{uri}: {note}")
    uses = Counter(name.casefold() for name, *_ in entries)
    items = []
    for (name, image, prompt, *written), (where, conditions) in entries.items():
        if uses[name.casefold()] > 1:
            name += "-" + digest([name, image, prompt, *written], 4)
        path = os.path.join(os.path.dirname(uri), os.path.expanduser(image))
        items.append(
            Item(read_image=partial(_read_image, path, where), prompt=prompt, name=name, conditions=conditions)
        )
    return items


def without_hash(name: str) -> str:
    """The name that a row would have if no other row had the same."""
    return re.sub(r"-[0-9a-f]{8}$", "", name)


def _read_image(path: str, where: str) -> UInt8[np.ndarray, "H W 3"]:
    try:
        return photo.read(path)
    except InputError as error:
        raise InputError(f"{where}: {error}") from None
