"""Reads the user's lists of clips to keep or to drop.

A list has a clip ID or a video path on each line, or is a table with a column of them. The dataset folder records what
each entry meant when it was first read, so that a video stays listed if it is moved or renamed.
"""

import json
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pydantic
from jaxtyping import Bool

from ...shared import files, shards, tables
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.files import url_secrets
from ...shared.process import messages, terminal
from ...shared.shards import absent, removals, replaced, undecided
from ...shared.shards.selection import selection_uri
from ...shared.video import hash_content
from ..config import CurateRecipe
from .clip_ids import find_absent

OPTIONS = ("keep_list", "drop_list")
RECORD = ".worldreel/lists.json"
"""The file in the dataset folder that holds what the entries of each list mean, beginning with the last used."""
_NAMING = ("clipid", "video", "source", "path", "file", "filename", "uri", "url")
"""The columns that name a clip or its video, in order of preference."""
_DECIDING = ("keep", "drop", "weight", "partialweight")
_TRUE = ("true", "t", "yes", "1", "1.0")
_FALSE = ("false", "f", "no", "0", "0.0")


class _Video(NamedTuple):
    """The content that a path in a list means, as far as the dataset has stored it."""

    clips: frozenset[str] = frozenset()
    hashes: frozenset[str] = frozenset()
    paths: frozenset[str] = frozenset()
    """Where the video was seen last. A corrected file that replaces it there is meant too."""
    num_lines: int = 0
    """How often the list has the entry. If the user writes it once more, it also means what now has that path."""


class _Meaning(NamedTuple):
    """What the entries of a list mean. Its URI and its paths are kept as digests, because a URL may hold a secret."""

    option: str
    file: str
    clips: frozenset[str] = frozenset()
    """The entries that are clip IDs."""
    videos: Mapping[str, _Video] = {}


_RECORD = pydantic.TypeAdapter(list[_Meaning])


class ClipList(NamedTuple):
    """The clip IDs of a user's `keep_list`, which drops all other clips, or of a `drop_list`, which drops these."""

    option: str
    ids: frozenset[str]
    meaning: _Meaning

    @property
    def reason(self) -> str:
        return f"{self.option}: {'does not name' if self.option == 'keep_list' else 'names'} it"

    def drops(self, clip_ids: list[str]) -> Bool[np.ndarray, " N"]:
        is_listed = np.array([clip_id in self.ids for clip_id in clip_ids], bool)
        return ~is_listed if self.option == "keep_list" else is_listed


def read(dataset_folder: str, recipe: CurateRecipe) -> list[ClipList]:
    """Reads the recipe's `keep_list` and `drop_list`. Raises InputError if one of them cannot be used."""
    return [_read_list(dataset_folder, option, uri) for option in OPTIONS if (uri := getattr(recipe, option))]


def store(dataset_folder: str, lists: Sequence[ClipList]) -> None:
    """Records what the entries of these lists mean. Other lists keep their records, in case they are used again."""
    if used := {(listed.option, listed.meaning.file): listed.meaning for listed in lists}:
        others = (meaning for meaning in _read_record(dataset_folder) if (meaning.option, meaning.file) not in used)
        record = json.dumps([*used.values(), *others], default=sorted, sort_keys=True)
        files.write_whole(files.join(dataset_folder, RECORD), record.encode())


def _recall(dataset_folder: str, option: str, uri: str) -> _Meaning:
    """Returns what a list meant when it was last used.

    The paths of a new list may mean other videos, but a drop that it repeats from the last `drop_list` still holds.
    """
    file = digest(files.absolute(uri))
    earlier = {meaning.file: meaning for meaning in _read_record(dataset_folder) if meaning.option == option}
    if file in earlier:
        return earlier[file]
    last = next(iter(earlier.values()), _Meaning(option, file))
    videos = {key: video._replace(num_lines=0) for key, video in last.videos.items() if option == "drop_list"}
    return last._replace(file=file, videos=videos)


def _read_record(dataset_folder: str) -> list[_Meaning]:
    uri = files.join(dataset_folder, RECORD)
    try:
        return _RECORD.validate_json(files.read_bytes(uri)) if files.exists(uri) else []
    except pydantic.ValidationError:
        raise InputError(
            f"{uri}: is damaged. Restore it, or delete it and write the videos' present paths into your lists."
        ) from None


def _read_list(dataset_folder: str, option: str, uri: str) -> ClipList:
    """Reads the user's file of clips or videos to keep or drop, and resolves its entries to clip IDs.

    `option` is `keep_list` or `drop_list`. Raises InputError if the file is missing, malformed or ambiguous, is
    `selection.parquet` itself, or has an entry that is not recorded and fits nothing in a complete dataset.
    """
    _check_exists(uri, option)
    if files.absolute(uri) == files.absolute(selection_uri(dataset_folder)):
        raise InputError(
            f"{uri}: curate overwrites this file, so it cannot be the {option}. Copy it, and give the copy instead."
        )

    names = Counter(_read_names(uri, option))
    recorded = _recall(dataset_folder, option, uri)
    others = find_absent(dataset_folder, names.keys() - recorded.clips - removals.clip_ids(dataset_folder))
    others -= replaced.find_ids(dataset_folder, others)
    clips = frozenset(names.keys() - others)
    paths = {name: names[name] for name in sorted(others)}
    videos = _resolve_paths(dataset_folder, uri, paths, recorded.videos) if paths else {}

    unknown = paths.keys() - videos.keys()
    unknown -= _find_videos(removals.videos(dataset_folder), uri, unknown).keys()
    example = f", such as {url_secrets.redact(min(unknown))[-200:]}" if unknown else ""
    if unknown and (original := _find_original(dataset_folder, uri, min(unknown))):
        example += f", which is a copy of {original}"
    count = terminal.number(len(unknown), "name")
    problem = f"{uri}: has {count} of clips or videos that {dataset_folder} does not have{example}"
    advice = (
        f"Write each video's present path or each clip's whole ID, as {messages.command('clips', dataset_folder)} "
        "prints them, and delete the other lines. Folders and patterns are not read. Clip IDs depend on the path under "
        "which a video was first annotated, and on the cutting options, so they differ between datasets. "
        f"To stop using the list, add `--set {option}=null`."
    )
    ids = clips.union(*(video.clips for video in videos.values()))
    if option == "drop_list":
        ids |= _find_other_ranges(dataset_folder, videos.values(), ids)
    if not ids and option == "keep_list":
        raise InputError(f"{uri}: keeps no clip of {dataset_folder}{example}. {advice}")
    if unknown and not absent.is_partial(dataset_folder):
        raise InputError(f"{problem}. {advice}")

    if unknown:
        messages.warning(f"{problem}. They may be in its missing shards.")
    if not names:
        messages.warning(f"{uri}: drops no clip, because it lists none.")
    meaning = recorded._replace(clips=clips, videos={digest(name): video for name, video in videos.items()})
    return ClipList(option, ids, meaning)


def _check_exists(uri: str, option: str) -> None:
    """Raises InputError if a list is missing, or is a web URL that cannot be read, for example for lack of a token."""
    problem = "does not exist. Restore it"
    if files.is_web(uri):
        problem = f"cannot be downloaded. Signatures are never stored, so pass a signed URL with `--set {option}=URL`"
    with suppress(InputError, files.StorageError) if files.is_web(uri) else nullcontext():
        if files.exists(uri):
            return
    raise InputError(f"{uri}: this list of clips {problem}, or stop using it with `--set {option}=null`.")


def _resolve_paths(
    dataset_folder: str, uri: str, names: Mapping[str, int], recorded: Mapping[str, _Video]
) -> dict[str, _Video]:
    """Finds the content that each path of a list means. Paths that fit nothing and are not `recorded` are left out.

    `names` says how often the list has each path. Raises InputError if a new one fits several videos.
    """
    videos = {name: recorded[key] for name in names if (key := digest(name)) in recorded}
    present, sources_by_content = _locate(dataset_folder, videos.values())
    fitting = _find_videos(present | set(map(undecided.path_of, present)), uri, names)

    paths_by_name = {}
    for name, num_lines in names.items():
        video = videos.get(name, _Video())
        by_id, by_hash = (
            {source for key in keys for source in sources_by_content.get(key, ())}
            for keys in (video.clips, video.hashes)
        )
        found = by_id or by_hash & video.paths or by_hash  # a copy of the file counts only once the video is gone
        # A path stands for all versions of a changed file, because the list may be older or newer than the change.
        paths = set(map(undecided.path_of, found)) if undecided.path_of(name) == name else found
        paths = paths or set(video.paths)

        matches = fitting.get(name, [])
        if num_lines > video.num_lines:
            if len(matches) > 1:
                raise InputError(
                    f"{uri}: {name} fits both {matches[0]} and {matches[1]}. "
                    "Give a longer path to tell the videos apart."
                )
            paths.update(matches)
        elif matches and paths.isdisjoint(matches):
            messages.warning(
                f"{uri}: {name} still means the video that was last seen at {min(paths)}, and not {matches[0]}. "
                "Write that path instead. To list the other video too, repeat the line."
            )
        if paths:
            paths_by_name[name] = frozenset(paths)

    stored = _read_videos(dataset_folder, frozenset().union(*paths_by_name.values()))
    for name, paths in paths_by_name.items():
        video = videos.get(name, _Video())
        rows = [row for path in paths for row in stored.get(path, ())]
        clips = video.clips.union(clip_id for clip_id, _ in rows)
        hashes = video.hashes.union(sha256 for _, sha256 in rows if sha256)
        videos[name] = _Video(clips, hashes, paths, names[name])
    return videos


def _find_original(dataset_folder: str, uri: str, name: str) -> str | None:
    """Returns the labeled video with the bytes of a file that the list at `uri` names. `annotate` skips such copies."""
    path = files.join(files.absolute(uri).rpartition("/")[0], name)
    if files.is_web(path):
        return None
    try:
        sha256 = hash_content(path)
    except InputError, files.StorageError:
        return None
    return next((source for _, other, source in _iter_sources(dataset_folder) if other == sha256), None)


def _find_other_ranges(dataset_folder: str, videos: Iterable[_Video], listed: Collection[str]) -> set[str]:
    """Returns the clips that identical files have given of other frames than the `listed` clips.

    Clips of the same frames are left to the search for copies, which reports them, and can be overruled.
    """
    hashes = {sha256 for video in videos for sha256 in video.hashes}
    columns = ["clip_id", "source_sha256", "first_frame", "last_frame"]
    places = {
        clip_id: tuple(place)
        for table in (shards.iter_index(dataset_folder, columns) if hashes else ())
        for clip_id, *place in zip(*(table[name].to_pylist() for name in columns))
        if place[0] in hashes
    }
    covered = {place for clip_id, place in places.items() if clip_id in listed}
    return {clip_id for clip_id, place in places.items() if place not in covered}


def _locate(dataset_folder: str, videos: Iterable[_Video]) -> tuple[set[str], dict[str, set[str]]]:
    """Returns the paths of all videos of a dataset, and those at which it has each clip ID and hash of `videos`."""
    wanted = {key for video in videos for key in video.clips | video.hashes}
    present = set[str]()
    sources_by_content = defaultdict[str, set[str]](set)
    for clip_id, sha256, source in _iter_sources(dataset_folder):
        present.add(source)
        for key in wanted.intersection((clip_id, sha256)):
            sources_by_content[key].add(source)
    return present, sources_by_content


def _read_videos(dataset_folder: str, paths: Collection[str]) -> dict[str, list[tuple[str, str | None]]]:
    """Returns the clip IDs and hashes that a dataset stores for each of these paths, also from earlier versions."""
    stored = defaultdict[str, list[tuple[str, str | None]]](list)
    for clip_id, sha256, source in _iter_sources(dataset_folder):
        for path in {source, undecided.path_of(source)}:
            if path in paths:
                stored[path].append((clip_id, sha256))
    return stored


def _iter_sources(dataset_folder: str) -> Iterator[tuple[str, str | None, str]]:
    """Yields the ID of each clip, the hash of its video, and its path."""
    columns = ["clip_id", "source_sha256", "source"]
    for table in shards.iter_index(dataset_folder, columns):
        with_source = table.filter(table["source"].is_valid())
        yield from zip(*(with_source[name].to_pylist() for name in columns))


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
        messages.warning(
            f"{table.uri}: {problem}. A drop_list ignores that column; use the file as a keep_list to apply it."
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
