"""The user's lists of clips to keep or to drop: an ID on each line, or a table with a column `clip_id`."""

import logging
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool

from ...shared import files, shards, tables
from ...shared.errors import InputError
from ...shared.process import terminal
from ...shared.shards.selection import selection_uri
from ..config import CurateRecipe

log = logging.getLogger(__name__)

OPTIONS = ("keep_list", "drop_list")
_TRUE = ("true", "t", "yes", "1", "1.0")
_FALSE = ("false", "f", "no", "0", "0.0")


class ClipList(NamedTuple):
    """The clips that one of `OPTIONS` names."""

    option: str
    ids: frozenset[str]

    @property
    def reason(self) -> str:
        return f"{self.option}: {'does not name' if self.option == 'keep_list' else 'names'} it"

    def drops(self, clip_ids: list[str]) -> Bool[np.ndarray, " N"]:
        is_listed = np.array([clip_id in self.ids for clip_id in clip_ids], bool)
        return ~is_listed if self.option == "keep_list" else is_listed


def read(out_uri: str, recipe: CurateRecipe) -> list[ClipList]:
    """Reads the recipe's lists, and warns of IDs that OUT lacks. Raises InputError if a list cannot be used."""
    return [_read_list(out_uri, option, uri) for option in OPTIONS if (uri := getattr(recipe, option))]


def _read_list(out_uri: str, option: str, uri: str) -> ClipList:
    if not files.exists(uri):
        raise InputError(f"{uri}: does not exist, expected a list of clips; restore it, or --set {option}=null")
    if files.absolute(uri) == files.absolute(selection_uri(out_uri)):
        raise InputError(f"{uri}: is about to be replaced; copy it, and give the copy as {option}")
    ids = frozenset(_read_ids(uri, only_kept=option == "keep_list"))
    unknown = set(ids)
    for table in shards.iter_index(out_uri, ["clip_id"]):
        unknown.difference_update(table["clip_id"].to_pylist())
    if option == "keep_list" and unknown == ids:
        raise InputError(f"{uri}: keeps no clip of {out_uri}, expected IDs as `worldreel clips` prints them")
    if unknown:
        clips = terminal.number(len(unknown), "clip")
        log.warning(terminal.plain(f"{uri}: names {clips} that {out_uri} does not have, such as {min(unknown)[:80]}"))
    return ClipList(option, ids)


def _read_ids(uri: str, *, only_kept: bool) -> Iterator[str]:
    """With `only_kept`, rows are left out if a column `keep` says so, as in an edited copy of a selection."""
    table = tables.Table(uri, lambda name: tables.column_name(name) in ("clipid", "keep"), "a column clip_id")
    if not uri.lower().endswith((".parquet", ".json", ".jsonl", ".ndjson")) and not table.has_header():
        for where, name in tables.names(uri):
            if set(name) & set(",;\t"):
                raise InputError(f"{where}: has several cells, expected one ID, or a header with a column clip_id")
            yield name
        return
    for row in table:
        cells = {tables.column_name(name): str(value).strip() for name, value in row.cells.items()}
        if "clipid" not in cells:
            raise InputError(f"{row.where}: names no clip, expected its ID in a column clip_id")
        has_keep = only_kept and "keep" in map(tables.column_name, table.columns)
        keep = cells.get("keep", "") if has_keep else "true"
        if keep.lower() not in (*_TRUE, *_FALSE):
            raise InputError(f"{row.where}: column keep holds {keep[:40]!r}, expected true or false")
        if keep.lower() in _TRUE:
            yield cells["clipid"]
