"""Reads the user's lists of clips to keep or to drop.

A list has a clip ID or a video path on each line, or is a table with a column of them.
"""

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
from ...shared.shards import absent, removals, replaced, undecided
from ...shared.shards.selection import selection_uri
from ..config import CurateRecipe

log = logging.getLogger(__name__)

OPTIONS = ("keep_list", "drop_list")
_NAMING = ("clipid", "video", "source", "path", "file", "filename", "uri", "url")
"""The columns that name a clip or its video, in order of preference."""
_DECIDING = ("keep", "drop", "weight", "partialweight")
_TRUE = ("true", "t", "yes", "1", "1.0")
_FALSE = ("false", "f", "no", "0", "0.0")


class ClipList(NamedTuple):
    """The clip IDs of a user's `keep_list`, which drops all other clips, or of a `drop_list`, which drops these."""

    option: str
    ids: frozenset[str]

    @property
    def reason(self) -> str:
        return f"{self.option}: {'does not name' if self.option == 'keep_list' else 'names'} it"

    def drops(self, clip_ids: list[str]) -> Bool[np.ndarray, " N"]:
        is_listed = np.array([clip_id in self.ids for clip_id in clip_ids], bool)
        return ~is_listed if self.option == "keep_list" else is_listed


def read(dataset_folder: str, recipe: CurateRecipe) -> list[ClipList]:
    """Reads the recipe's `keep_list` and `drop_list`. Raises InputError if one of them cannot be used."""
    return [_read_list(dataset_folder, option, uri) for option in OPTIONS if (uri := getattr(recipe, option))]


def _read_list(dataset_folder: str, option: str, uri: str) -> ClipList:
    """Reads the user's file of clips or videos to keep or drop, and resolves its entries to clip IDs.

    `option` is `keep_list` or `drop_list`. Entries that the dataset lacks cause a warning. Raises InputError if the
    file is missing, malformed or ambiguous, is `selection.parquet` itself, or does not fit this dataset at all.
    """
    if not files.exists(uri):
        raise InputError(
            f"{uri}: this list of clips does not exist. Restore it, or stop using it with `--set {option}=null`."
        )
    if files.absolute(uri) == files.absolute(selection_uri(dataset_folder)):
        raise InputError(
            f"{uri}: curate overwrites this file, so it cannot be the {option}. Copy it, and give the copy instead."
        )

    names = frozenset(_read_names(uri, option))
    ids, unknown = _resolve_clip_ids(dataset_folder, uri, names)
    example = f", such as {url_secrets.redact(min(unknown))[-200:]}" if unknown else ""
    advice = (
        "Clip IDs depend on the path under which a video was first annotated, and on the cutting options, so they "
        "differ between datasets. List the videos' file names, or the IDs that `worldreel clips` prints for this "
        f"dataset, or stop using the list with `--set {option}=null`."
    )
    if not ids and option == "keep_list":
        raise InputError(f"{uri}: keeps no clip of {dataset_folder}{example}. {advice}")
    if unknown and unknown == names and not absent.is_partial(dataset_folder):
        raise InputError(f"{uri}: names only clips or videos that {dataset_folder} does not have{example}. {advice}")

    if not names:
        log.warning(terminal.plain(f"{uri}: drops no clip, because it lists none."))
    if unknown:
        count_text = terminal.number(len(unknown), "name")
        log.warning(
            terminal.plain(
                f"{uri}: ignored {count_text} of clips or videos that {dataset_folder} does not have{example}."
            )
        )
    return ClipList(option, frozenset(ids))


def _resolve_clip_ids(dataset_folder: str, uri: str, names: frozenset[str]) -> tuple[set[str], set[str]]:
    """Resolves the entries of a user's list, which are clip IDs or video paths, to clip IDs.

    Returns the IDs of the matching clips, which may have been replaced since, and the entries that match neither such
    a clip nor a removed one. Raises InputError if a path fits several videos.
    """
    ids = set[str]()
    for table in shards.iter_index(dataset_folder, ["clip_id"]):
        ids.update(names.intersection(table["clip_id"].to_pylist()))
    ids |= replaced.find_ids(dataset_folder, names - ids)
    video_names = names - ids
    if not video_names:
        return ids, set()

    # An entry that is no clip ID may name a video.
    indexes = shards.iter_index(dataset_folder, ["source"])
    present = {source for table in indexes for source in table["source"].drop_null().unique().to_pylist()}
    present |= set(map(undecided.path_of, present))
    videos = {}
    for name, matches in _find_videos(present, uri, video_names).items():
        if len(matches) > 1:
            raise InputError(
                f"{uri}: {name} fits both {matches[0]} and {matches[1]}. Give a longer path to tell the videos apart."
            )
        videos[name] = matches[0]

    if videos:
        sources = set(videos.values())
        # A path also stands for the footage that its file held earlier, because the list may be older than the change.
        sources |= {source for source in present if undecided.path_of(source) in sources}
        for table in shards.iter_index(dataset_folder, ["clip_id", "source"]):
            ids.update(row["clip_id"] for row in table.to_pylist() if row["source"] in sources)

    unknown = set(video_names) - videos.keys() - removals.clip_ids(dataset_folder)
    return ids, unknown - _find_videos(removals.videos(dataset_folder), uri, unknown).keys()


def _find_videos(candidates: Iterable[str], uri: str, names: Collection[str]) -> dict[str, list[str]]:
    """Maps each video name in the user's list at `uri` to the `candidates` that it matches, if there are any.

    A name is first tried as a path relative to the list's folder, and then as the end of a path.
    """
    folder = files.absolute(uri).rpartition("/")[0]
    sources = {_normalize_accents(source): source for source in candidates}
    by_file_name = defaultdict[str, list[str]](list)
    for path in sorted(sources):
        by_file_name[path.rpartition("/")[2]].append(path)

    videos = {}
    for name in names:
        full_path = _normalize_accents(files.absolute(files.join(folder, name)))
        if full_path in sources:
            matches = [full_path]
        else:
            namesakes = by_file_name.get(full_path.rpartition("/")[2], ())
            matches = [path for path in namesakes if path.endswith(_normalize_accents(f"/{name}"))]
        if matches:
            videos[name] = [sources[path] for path in matches]
    return videos


def _normalize_accents(path: str) -> str:
    """Normalizes a path to Unicode NFC, because macOS stores accents as separate characters."""
    return unicodedata.normalize("NFC", path)


def _read_names(uri: str, option: str) -> Iterator[str]:
    """Yields the clip IDs and video paths in a `keep_list` or `drop_list` file.

    The file has one name per line, or is a table in which columns such as `keep` and `drop` choose the rows.
    """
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
        name_column = next((column for column in _NAMING if column in columns), "")
        if name_column not in row.cells:
            raise InputError(f"{row.where}: names no clip, expected its ID in a column clip_id, or a column video")

        says_drop = "drop" in row.cells and _is_true(row, "drop")
        if option == "keep_list":
            is_listed = not says_drop and ("keep" not in columns or _is_used(row))
        else:
            is_listed = says_drop or "drop" not in columns
            num_overruled += is_listed and str(row.cells.get("keep")).strip().lower() in _TRUE
        if is_listed:
            yield str(row.cells[name_column]).strip()
    _warn_about_ignored_columns(table, option, num_overruled)


def _is_used(row: tables.Row) -> bool:
    """Returns whether a row with a column `keep` keeps its clip. In a copy of a selection, the weights count too."""
    if _is_true(row, "keep"):
        return "weight" not in row.cells or row.number("weight") != 0
    return "partialweight" in row.cells and row.number("partialweight") > 0


def _is_true(row: tables.Row, column: str) -> bool:
    value = str(row.cells.get(column, "")).strip()
    if value.lower() not in (*_TRUE, *_FALSE):
        raise InputError(f"{row.where}: column {column} holds {value[:40]!r}, expected true or false")
    return value.lower() in _TRUE


def _warn_about_ignored_columns(table: tables.Table, option: str, num_overruled: int) -> None:
    """Warns if the user's table of clips to keep or drop has misleading columns, such as `split`, which is ignored.

    `num_overruled` counts the rows of a drop list that say `keep=true`, and are dropped anyway.
    """
    columns = set(map(tables.column_name, table.columns))
    if num_overruled:
        problem = f"drops {terminal.number(num_overruled, 'row')} whose column keep is true"
        log.warning(
            terminal.plain(
                f"{table.uri}: {problem}. A drop_list ignores that column; use the file as a keep_list to apply it."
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
