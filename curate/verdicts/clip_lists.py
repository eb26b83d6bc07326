"""The user's lists of clips to keep or to drop: a clip's ID or a video's path on each line, or a table with a column of them."""

import logging
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool

from ...shared import files, shards, tables
from ...shared.errors import InputError
from ...shared.files import url_secrets
from ...shared.process import messages, terminal
from ...shared.shards import absent, removals
from ...shared.shards.selection import selection_uri
from ..config import CurateRecipe

log = logging.getLogger(__name__)

OPTIONS = ("keep_list", "drop_list")
_NAMING = ("clipid", "video", "source", "path", "file", "filename", "uri", "url")
"""The columns that name a clip or its video. The first that a table has counts."""
_DECIDING = ("keep", "drop", "weight", "partialweight")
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
    """Reads the recipe's lists, and warns of names that the dataset folder lacks. Raises InputError if a list cannot be used."""
    return [_read_list(out_uri, option, uri) for option in OPTIONS if (uri := getattr(recipe, option))]


def _read_list(out_uri: str, option: str, uri: str) -> ClipList:
    if not files.exists(uri):
        raise InputError(
            f"{uri}: this list of clips does not exist. Restore it, or stop using it with `--set {option}=null`."
        )
    if files.absolute(uri) == files.absolute(selection_uri(out_uri)):
        raise InputError(
            f"{uri}: curate overwrites this file, so it cannot be the {option}. Copy it, and give the copy instead."
        )
    names = frozenset(_read_names(uri, option))
    ids, unknown = _find(out_uri, uri, names)
    example = f", such as {url_secrets.redact(min(unknown))[-200:]}" if unknown else ""
    expected = (
        f"List clip IDs or videos as `worldreel clips` prints them, or stop using the list with `--set {option}=null`."
    )
    if not ids and option == "keep_list":
        raise InputError(f"{uri}: keeps no clip of {out_uri}{example}. {expected}")
    if unknown and unknown == names and not absent.is_partial(out_uri):
        raise InputError(f"{uri}: names only clips or videos that {out_uri} does not have{example}. {expected}")
    if not names:
        log.warning(terminal.plain(f"{uri}: drops no clip, because it lists none."))
    if unknown:
        found = terminal.number(len(unknown), "name")
        log.warning(terminal.plain(f"{uri}: ignored {found} of clips or videos that {out_uri} does not have{example}."))
    return ClipList(option, frozenset(ids))


def _find(out_uri: str, uri: str, names: frozenset[str]) -> tuple[set[str], set[str]]:
    """Returns the IDs of the clips that the names match, and the names that match neither a present nor a removed
    clip."""
    ids = set[str]()
    for table in shards.iter_index(out_uri, ["clip_id"]):
        ids.update(names.intersection(table["clip_id"].to_pylist()))
    if not (others := names - ids):
        return ids, set()
    indexes = shards.iter_index(out_uri, ["source"])
    present = (source for table in indexes for source in table["source"].drop_null().unique().to_pylist())
    videos = {}
    for name, fitting in _find_videos(present, uri, others).items():
        if len(fitting) > 1:
            raise InputError(
                f"{uri}: {name} fits both {fitting[0]} and {fitting[1]}. Give a longer path to tell the videos apart."
            )
        videos[name] = fitting[0]
    sources = set(videos.values())
    for table in shards.iter_index(out_uri, ["clip_id", "source"]) if videos else ():
        ids.update(row["clip_id"] for row in table.to_pylist() if row["source"] in sources)
    unknown = set(others) - videos.keys() - removals.clip_ids(out_uri)
    return ids, unknown - _find_videos(removals.videos(out_uri), uri, unknown).keys()


def _find_videos(candidates: Iterable[str], uri: str, names: Collection[str]) -> dict[str, list[str]]:
    """Maps each name that fits some videos to those videos. A name is a path from the list's folder, or the end of a path."""
    folder = files.absolute(uri).rpartition("/")[0]
    sources = {_composed(source): source for source in candidates}
    by_file_name = defaultdict[str, list[str]](list)
    for path in sorted(sources):
        by_file_name[path.rpartition("/")[2]].append(path)
    videos = {}
    for name in names:
        whole = _composed(files.absolute(files.join(folder, name)))
        namesakes = by_file_name.get(whole.rpartition("/")[2], ())
        fitting = [whole] if whole in sources else [path for path in namesakes if path.endswith(_composed(f"/{name}"))]
        if fitting:
            videos[name] = [sources[path] for path in fitting]
    return videos


def _composed(path: str) -> str:
    """macOS writes an accent as a character of its own."""
    return unicodedata.normalize("NFC", path)


def _read_names(uri: str, option: str) -> Iterator[str]:
    """The clips and videos that a list keeps or drops."""
    table = tables.Table(uri, lambda name: tables.column_name(name) in _NAMING + _DECIDING, "a column clip_id or video")
    if table.is_plain_text() and not table.has_header():
        for where, name in tables.names(uri):
            if set(name) & set(",;\t") and not name.startswith("/"):
                raise InputError(
                    f"{where}: has several cells. Write one clip ID per line, or add a header with a column clip_id."
                )
            yield name
        return
    num_overruled = 0
    for row in table:
        columns = set(map(tables.column_name, table.columns))
        row = replace(row, cells={tables.column_name(name): value for name, value in row.cells.items()})
        naming = next((column for column in _NAMING if column in columns), "")
        if naming not in row.cells:
            raise InputError(f"{row.where}: names no clip, expected its ID in a column clip_id, or a column video")
        says_drop = "drop" in row.cells and _is_true(row, "drop")
        if option == "keep_list":
            is_listed = not says_drop and ("keep" not in columns or _is_used(row))
        else:
            is_listed = says_drop or "drop" not in columns
            num_overruled += is_listed and str(row.cells.get("keep")).strip().lower() in _TRUE
        if is_listed:
            yield str(row.cells[naming]).strip()
    _report_unread(table, option, num_overruled)


def _is_used(row: tables.Row) -> bool:
    """Whether a row with a column `keep` stays. In a copy of a selection, that is whether consumers would use it."""
    if _is_true(row, "keep"):
        return "weight" not in row.cells or row.number("weight") != 0
    return "partialweight" in row.cells and row.number("partialweight") > 0


def _is_true(row: tables.Row, column: str) -> bool:
    value = str(row.cells.get(column, "")).strip()
    if value.lower() not in (*_TRUE, *_FALSE):
        raise InputError(f"{row.where}: column {column} holds {value[:40]!r}, expected true or false")
    return value.lower() in _TRUE


def _report_unread(table: tables.Table, option: str, num_overruled: int) -> None:
    """Says what of a table has no effect, where its author may expect one."""
    columns = set(map(tables.column_name, table.columns))
    if num_overruled:
        found = f"drops {terminal.number(num_overruled, 'row')} whose column keep is true"
        log.warning(
            terminal.plain(
                f"{table.uri}: {found}. A drop_list ignores that column; use the file as a keep_list to apply it."
            )
        )
    if option == "keep_list" and "partialweight" in columns:
        messages.note(
            f"{table.uri}: to drop a clip with this table, set both `keep` to false and `partial_weight` to 0."
        )
    if "split" in columns:
        messages.note(
            f"{table.uri}: the column split is not read, because this list only filters clips. "
            "To set a video's split, add that column to the list of videos that you pass to `annotate`."
        )
