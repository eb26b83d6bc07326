"""Lists of videos with their captions, licences and scores, in the layouts that trainers of video models use.

A list is a table (.csv, .tsv, .jsonl, .json, .parquet) or a text with a video on each line; `videos.txt` may have `prompts.txt`
beside it. In a folder, `metadata.csv` or the like describes its videos, or each has a text beside it: `clip.mp4`, `clip.txt`.
"""

import functools
import hashlib
import itertools
import logging
import math
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

from ...annotate.datasets.readers import capture
from ...annotate.ingest.given import range_tag
from ...shared import files, tables
from ...shared.errors import InputError
from ...shared.files import addresses, stamps
from ...shared.process import terminal
from ...shared.shards.index import SCORE
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from ...shared.video import frame_folder, hash_content
from . import columns as reading
from . import own_output, row_parts, splits

log = logging.getLogger(__name__)

IsRecorded = Callable[[str], bool]
"""Tells whether the dataset folder already has the entry with this key."""

SUFFIXES = (".txt", ".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".parquet", ".xlsx", ".xls", ".ods", ".numbers")
"""Suffixes of lists. Those of spreadsheet programs are included, so that they are refused with advice."""

_MEANINGS = {
    "uri": ("uri", "path", "file_name", "file", "video", "media_path", "video_path", "file_path", "url"),
    "caption": tables.CAPTIONS,
    "licence": ("licence", "license"),
    "dataset": ("dataset",),
    "split": ("split",),
    "ranges": row_parts.RANGE_COLUMNS,
    **reading.MEANINGS,
}
"""Names of the columns that are read. If several of one kind hold a value, the first counts."""
_SCORES = ("aesthetic", "clip_score", "text_area")
"""Columns with scores of other models. Further scores are in columns named `score.NAME`."""
_METADATA = tuple(f"metadata{suffix}" for suffix in (".csv", ".tsv", ".jsonl", ".parquet"))
_ROWS_CHECKED = 20
"""Metadata in a folder describes its videos only if one of this many first rows names a video that exists."""
_PROMPTS = ("prompts.txt", "prompt.txt", "captions.txt")
_READ_AT_ONCE = 64
"""The number of caption files that are read in parallel. In a bucket each takes a round trip."""
_STAMPED_AT_ONCE = 10_000
_HASHED_FILES = 64
"""A scene of a dataset may have many gigabytes, so its hash is that of its size and of this many of its files."""
_reported: set[str] = set()
"""The lists, columns and folders that a warning has been printed for."""


@dataclass(frozen=True, kw_only=True)
class Entry:
    """One video or scene to annotate. It has not been opened yet."""

    uri: str
    caption: str = ""
    licence: str = ""
    dataset: str = "video"
    """Selects the reader: `video`, or the kind of the dataset that the scene belongs to."""
    dataset_name: str = ""
    """The dataset that a list puts a video into. The index has it in place of `video`, so a mixture can give it a share."""
    split: str = ""
    """The split that a list or the name of a folder gives the video; empty if `curate` assigns one."""
    scores: Mapping[str, float] = field(default_factory=dict)
    """Scores from the list, for every clip of the video. `curate` treats them like measured ones."""
    place: str = ""
    """The path of a scene below SOURCE, against which the dataset's exclusions are matched."""
    known_as: str = ""
    """The URI under which the entry was first annotated, if it was moved since. Its clips keep their IDs."""
    start: float = 0.0
    end: float | None = None
    """`start` and `end` are the used range of the video in seconds; None: to its end."""
    fps: float | None = None
    """The rate of a folder of frames; None: the recipe's."""
    camera: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `annotate.ingest.given.KnownCamera`; empty if the camera is not known."""
    stamp: str = field(default="", compare=False)
    """The file's size and time when it was last listed (`shared.files.stamps`). Only `followed` entries have one."""
    signed: str = field(default="", repr=False)
    """The address with its secrets, if it has any. It is stored in the manifest and nowhere else."""

    @property
    def followed(self) -> bool:
        """Whether `annotate` notices changes of the content. A scene has a stamp only if it has its own file or folder."""
        return self.dataset in ("video", "capture") or bool(self.stamp)

    def to_json(self) -> dict[str, Any]:
        """The fields that are set, as the manifest stores them."""
        return {name: value for name, value in vars(self).items() if value}

    def hash_content(self) -> str | None:
        """The SHA-256 of the video or scene; None if it is not `followed`. Raises InputError if it cannot be read."""
        if self.dataset == "capture":
            return capture.hash_content(self.uri)
        if self.dataset == "video":
            return hash_content(self.uri)
        uris = list(files.list_files(self.uri)) if self.followed else []
        sample = " ".join(map(hash_content, uris[:: len(uris) // _HASHED_FILES + 1]))
        return hashlib.sha256(f"{stamps.size(self.stamp)} {sample}".encode()).hexdigest() if uris else None

    @property
    def tag(self) -> str:
        """Distinguishes the time ranges of one video; empty for the whole video. The ids of its clips end with it."""
        return range_tag(self.start, self.end)

    @property
    def key(self) -> str:
        """Identifies the entry by its URI and time range. Entries with the same key are annotated once."""
        return f"{self.uri}#{tag}" if (tag := self.tag) else self.uri

    @property
    def stated(self) -> dict[str, Any]:
        """Columns of the index that the source states for all clips of a video. Datasets state them for each clip."""
        split = {"split": self.split} if self.split else {}
        if self.dataset != "video":
            return split
        stated = {"caption": self.caption, "licence": self.licence, "dataset": self.dataset_name or "video"}
        scores = {SCORE + name: score for name, score in self.scores.items()}
        return stated | scores | split


def read(uri: str, is_recorded: IsRecorded = lambda key: False) -> Iterator[Entry]:
    """Entries of a list of videos. Relative paths start at the list's folder."""
    if _is_plain(uri):
        return _read_names(uri)
    return (entry for row in _open(uri) for entry in _entries(uri, row, is_recorded))


def _entries(uri: str, row: tables.Row, is_recorded: IsRecorded) -> list[Entry]:
    """The video of a row, or its parts. A video that the dataset folder has as a whole is not labeled again in parts."""
    columns = _columns(tuple(row.cells))
    if not row_parts.read_ranges(row, columns):
        return [_entry(uri, row)]
    whole = _entry(uri, row_parts.whole(row, columns))
    if not is_recorded(whole.key):
        return [_entry(uri, part) for part in row_parts.split(row, columns)]
    _warn_once(
        uri,
        f"{row.where}: the row describes parts of a video that this dataset folder already has as a whole. Such videos "
        "keep their clips, which all have the first caption. To label the parts, annotate into a new folder.",
    )
    return [whole]


def unused_columns(uri: str) -> list[str]:
    """Names of the columns of a list that are not read, as far as its first row shows them."""
    table = _open(uri)
    if _is_plain(uri) or (row := next(iter(table), None)) is None:
        return []
    unread = ("",) if row_parts.read_ranges(row, _columns(tuple(row.cells))) else ("", "ranges")
    return [name for name in table.columns if name and _meaning(name)[0] in unread]


def find(folder: str) -> str | None:
    """The list that describes the videos of a folder: `metadata.csv` or the like with their file names, or `videos.txt`."""
    videos = files.join(folder, "videos.txt")
    if files.exists(videos) and _find_prompts(folder) is not None:
        return videos
    uris = (files.join(folder, name) for name in _METADATA)
    return next((uri for uri in uris if files.exists(uri) and _names_videos(uri)), None)


def files_of(uri: str) -> list[str]:
    """The URIs of a list of videos and, if it has one, of its file of captions."""
    folder, _, name = uri.rpartition("/")
    return [uri, prompts] if name == "videos.txt" and (prompts := _find_prompts(folder)) else [uri]


def with_texts(videos: Iterable[tuple[Entry, str | None]]) -> Iterator[Entry]:
    """Videos with the captions in the texts beside them."""
    videos = iter(videos)
    with ThreadPoolExecutor(_READ_AT_ONCE) as readers:
        while group := list(itertools.islice(videos, 16 * _READ_AT_ONCE)):
            texts = readers.map(_read_caption, [text for _, text in group if text is not None])
            yield from (video if text is None else replace(video, caption=next(texts)) for video, text in group)


def with_stamps(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Adds a stamp to the entries that did not get one from their listing."""
    entries = iter(entries)
    reader = stamps.Reader()
    while group := list(itertools.islice(entries, _STAMPED_AT_ONCE)):
        uris = [entry.uri for entry in group if entry.dataset == "video" and not entry.stamp]
        found = dict(zip(uris, reader.read(uris)))
        uris = [entry.uri for entry in group if entry.dataset != "video" and not entry.stamp]
        with ThreadPoolExecutor(_READ_AT_ONCE) as readers:
            found |= zip(uris, readers.map(functools.partial(stamps.read, ask=stamp_tree), uris))
        scenes = (entry.uri for entry in group if not entry.followed)
        found |= {uri: "" for uri in scenes if stamps.size(found[uri]) is None}
        yield from (replace(entry, stamp=found[entry.uri]) if entry.uri in found else entry for entry in group)


def stamp_tree(folder: str) -> str:
    """One stamp for all files below the folder, because only reading the scene tells which of them belong to it."""
    listed = files.list_stamped(folder, choose=functools.partial(own_output.choose_footage, folder))
    return stamps.combine(stamp or stamps.read(uri) for uri, stamp in listed)


def with_signature(entry: Entry) -> Entry:
    """The entry with the signed address that this process has for it, if there is one."""
    signed = addresses.signed(entry.uri)
    return entry if signed == entry.uri else replace(entry, signed=signed)


def entry_in_tar(tar: str, video: str, metadata: Mapping[str, Any]) -> Entry:
    """The entry of a video inside a tar. The keys of its metadata are read like the columns of a list."""
    cells = {name: value for name, value in metadata.items() if _is_read_in_tar(name) and tables.has_value(value)}
    return _entry(tar, tables.Row(where=video, cells=cells | {"uri": video}))


def _is_read_in_tar(name: str) -> bool:
    """Whether a field of a tar's metadata is read. Times are not: they say where the clip was cut from."""
    return _meaning(name)[0] not in ("", *reading.TIMES)


def _open(uri: str) -> tables.Table:
    return tables.Table(uri, _is_known, f"a column that names the video: {', '.join(_MEANINGS['uri'])}")


@functools.lru_cache(maxsize=1024)
def _meaning(column: str) -> tuple[str, int]:
    """The kind of a column (uri, caption, start, score.NAME, ...; "" if it is not read), and its rank within that kind."""
    if column.lower().startswith(SCORE):
        return f"{SCORE}{column[len(SCORE) :]}", 0
    written = tables.column_name(column)
    names = {**_MEANINGS, **{f"{SCORE}{score}": (score,) for score in _SCORES}}
    for meaning, spellings in names.items():
        for rank, spelling in enumerate(spellings):
            if written == tables.column_name(spelling):
                return meaning, rank
    return "", 0


def _is_known(column: str) -> bool:
    return _meaning(column)[0] != ""


def _is_plain(uri: str) -> bool:
    """Whether a text has a name on each line, and no header. Excel saves tables as .txt too."""
    return uri.lower().endswith(".txt") and not _open(uri).has_header()


def _names_videos(uri: str) -> bool:
    """Whether a table in a folder of videos is a list of them: it may be about something else, or name pages on the web."""
    table = _open(uri)
    try:
        first = [_entries(uri, row, lambda key: False)[0].uri for row in itertools.islice(table, _ROWS_CHECKED)]
    except InputError:  # if it is a list, it is refused with the wrong row when it is read
        return any(_meaning(column)[0] == "uri" for column in table.columns)
    return any(not files.is_web(name) and files.exists(name) for name in first)


@functools.lru_cache(maxsize=1024)
def _columns(names: tuple[str, ...]) -> dict[str, str]:
    """Maps each kind of value to its column. If several hold the same kind, the first in the order of `_MEANINGS` counts."""
    return {_meaning(name)[0]: name for name in sorted(names, key=_meaning, reverse=True)}


def _entry(uri: str, row: tables.Row) -> Entry:
    columns = _columns(tuple(row.cells))
    if "uri" not in columns:
        raise InputError(f"{row.where}: names no video, expected one of the columns {', '.join(_MEANINGS['uri'])}")
    name, caption, licence = (_text(uri, row, columns.get(meaning)) for meaning in ("uri", "caption", "licence"))
    start, end = reading.time_range(row, columns)
    may_be_folder = not name.lower().endswith(VIDEO_SUFFIXES) and not files.is_web(name) and "#" not in name
    scores = {meaning[len(SCORE) :]: row.number(name) for meaning, name in columns.items() if meaning.startswith(SCORE)}
    return Entry(
        uri=_locate(uri, row.where, name),
        start=start,
        end=end,
        fps=reading.rate(row, columns) if may_be_folder else None,
        camera=reading.camera(row, columns),
        caption=_checked_caption(row.where, caption),
        licence=licence,
        dataset_name=_text(uri, row, columns.get("dataset")).strip(),
        split=splits.of_cell(uri, str(row.cells.get(columns.get("split", ""), ""))),
        scores={name: score for name, score in scores.items() if math.isfinite(score)},
    )


def _text(uri: str, row: tables.Row, column: str | None) -> str:
    """A text, or the first of a list of texts: some datasets have several captions for a video."""
    value: Any = row.cells.get(column) if column else None
    items = tables.parse_list(value)
    if items is not None and (items is value or all(isinstance(item, str | list | None) for item in items)):
        value = next(filter(tables.has_value, items), "")
        if len(items) > 1 and column and _meaning(column)[0] == "licence":  # each of them may restrict the use
            value = " AND ".join(dict.fromkeys(str(item) for item in items if tables.has_value(item)))
        elif len(items) > 1:
            _warn_once(
                f"{uri} {column}",
                f"{row.where}: the column {column} holds a list, of which only the first text is used. If the texts "
                "describe different parts of the video, write one row for each part, with the columns start and end.",
            )
    if isinstance(value, bytes):  # a binary column of Parquet
        return tables.decode(value, row.where)
    if isinstance(value, dict | list):
        raise InputError(f"{row.where}: column {column} holds {addresses.redact(str(value))[:80]}, expected a text")
    return "" if value is None else str(value)


def _find_prompts(folder: str) -> str | None:
    """The captions of the videos in `videos.txt`."""
    return next((uri for name in _PROMPTS if files.exists(uri := files.join(folder, name))), None)


def _read_names(uri: str) -> Iterator[Entry]:
    """A video on each line; the captions of `videos.txt` are on the same lines of `prompts.txt`."""
    folder, _, name = uri.rpartition("/")
    prompts = _find_prompts(folder) if name == "videos.txt" else None
    if prompts is None:
        for where, video in tables.names(uri):
            yield Entry(uri=_locate(uri, where, _without_comment(video)))
        return
    pairs = itertools.zip_longest(tables.lines(uri), tables.lines(prompts), fillvalue="")
    for number, (video, caption) in enumerate(pairs, 1):
        if video.strip():
            yield Entry(uri=_locate(uri, f"{uri}, line {number}", video), caption=_checked_caption(prompts, caption))
        elif caption.strip():
            raise InputError(
                f"{prompts}, line {number}: has no video on the same line of {name}. Each caption must have the same "
                "line number as its video."
            )


def _without_comment(name: str) -> str:
    """Removes a comment from a line: `a.mp4 # mine` is a.mp4, but `a #2.mp4` is a name."""
    return re.sub(r"(\.\w+)\s+#.*", r"\1", name)


def _locate(uri: str, where: str, name: str) -> str:
    """The uri of a video that a list names."""
    name = name.strip()
    if re.match(r"[A-Za-z]:[\\/]|\\\\", name):
        raise InputError(f"{where}: {name} is a Windows path, expected the path on this machine (in WSL: /mnt/c/...)")
    if "/" not in name:
        name = name.replace("\\", "/")
    if name.startswith("$"):
        name = os.path.expandvars(name)
    if files.is_web(uri):  # the list's login holds for its videos, and its signature does not
        login, address = addresses.split_login(addresses.signed(uri))
        uri = address.partition("?")[0].replace("://", f"://{login}@" if login else "://", 1)
    return files.absolute(name if name.startswith("~") else files.join(uri.rpartition("/")[0], name))


def _read_caption(uri: str) -> str:
    """The text beside a video. If it is something else, such as a long transcript, the video has no caption."""
    try:
        text = tables.read_text(uri)
        if sum(line.strip().lower().endswith(frame_folder.SUFFIXES) for line in text.splitlines()) > 1:
            raise InputError(f"{uri}: this text file lists images, expected a caption for the video")
        return _checked_caption(uri, text)
    except InputError as error:
        _warn_once(uri.rpartition("/")[0], f"{error}; such files are not used as captions")
        return ""


def _warn_once(subject: str, message: str) -> None:
    if subject not in _reported:
        _reported.add(subject)
        log.warning(terminal.plain(message))


def _checked_caption(where: str, caption: str) -> str:
    caption = caption.strip()
    if len(caption) > tables.MAX_CELL:
        raise InputError(f"{where}: has a caption of {len(caption):,} characters, expected {tables.MAX_CELL:,} at most")
    return caption
