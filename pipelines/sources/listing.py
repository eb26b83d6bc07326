"""SOURCE as a stream of entries: a video, a folder, a glob, a list, tars or a dataset; on disk, in a bucket or at an address.

Entries are never all in memory. Their order is fixed, because the manifest divides them into shards.
"""

import array
import functools
import heapq
import itertools
import json
import os
import re
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import PurePosixPath

import numpy as np

from annotate.datasets.dataset import Dataset, Footage, place_below
from pipelines.engine.progress import number
from pipelines.sources import captures, datasets, lists, own_output
from pipelines.sources.lists import Entry
from shared import files
from shared.errors import InputError
from shared.process import terminal
from shared.video import SUFFIXES as VIDEO_SUFFIXES
from shared.video import frame_folder

ANNOUNCED = 1000
"""This many videos of a folder are checked for captions before a run starts."""
_NO_CAPTION = (
    "no video has a caption, which training needs for prompts; `worldreel tools caption OUT` writes them afterwards"
)
_EXAMINED_AT_ONCE = 16
"""The number of folders of images that are examined in parallel."""
_PREFIX = re.compile(r"^([A-Za-z][A-Za-z0-9_-]+):(?!//)(.*)$")


def entries(source: str, config: Dataset | Footage | None = None) -> Iterator[Entry]:
    """The entries of SOURCE in a fixed order; `config` has the options of its dataset, None: the defaults.

    A list may name a video twice: the first row counts.
    Raises InputError, one sentence, if there are no entries.
    """
    if (named := parse_dataset(source)) is not None:
        return _scenes(source, config or datasets.DATASETS[named[0]], named[1])
    source = files.absolute(source)
    described = list_behind(source)
    if described == source:
        listing = lists.read(source)
    else:
        listing = _described_first(lists.read(described) if described else iter(()), _videos(source))
    first = next(listing, None)
    if first is None:  # then it may be a dataset of tars
        listing = lists.read_tars(files.list_files(source, (".tar",)))
        first = next(listing, None)
    if first is None:
        kinds = ", ".join(VIDEO_SUFFIXES[:5])
        raise InputError(f"{source}: holds no video, expected video files ({kinds}, ...) or numbered images")
    return map(lists.with_signature, itertools.chain((first,), listing))


def _described_first(described: Iterator[Entry], videos: Iterator[Entry]) -> Iterator[Entry]:
    """The rows of a folder's list, then the videos that it does not name."""
    named: set[str] = set()
    for entry in described:
        named.add(entry.uri)
        yield entry
    yield from (entry for entry in videos if entry.uri not in named)


class Listing:
    """The entries of a SOURCE for any number of readers. It is listed only once, which takes minutes for a large bucket."""

    def __init__(self, source: str, config: Dataset | Footage | None = None) -> None:
        self.source, self._config = source, config
        self._known = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as we do
        """Each entry that was read so far, as a line of JSON."""
        weakref.finalize(self, self._known.close)
        self._num_known = 0
        self._rest: Iterator[Entry] | None = None

    def __iter__(self) -> Iterator[Entry]:
        """Raises at once what `entries` raises."""
        self._rest = self._rest or itertools.islice(entries(self.source, self._config), self._num_known, None)
        return self._read()

    def _read(self) -> Iterator[Entry]:
        offset = 0
        for num_read in itertools.count():
            if num_read < self._num_known:
                self._known.seek(offset)
                entry = Entry(**json.loads(self._known.readline()))
                offset = self._known.tell()
            elif (entry := self._next()) is None:
                return
            else:
                offset = self._known.tell()
            yield entry

    def _next(self) -> Entry | None:
        """The first entry that no reader has seen."""
        assert self._rest is not None
        try:
            entry = next(self._rest, None)
        except BaseException:
            self._rest = None  # whoever tries again lists from the start
            raise
        if entry is not None:
            self._known.seek(0, os.SEEK_END)
            self._known.write(json.dumps(entry.to_json()).encode() + b"\n")
            self._num_known += 1
        return entry


def check(listing: Listing, *, writes_captions: bool) -> None:
    """Refuses a source that `entries` refuses, and says how many captions it has and which columns of a list are not read.

    A list is read to its end, so that a wrong row does not stop a run after days. In a folder, the first videos are checked.
    """
    source, found_entries = listing.source, iter(listing)
    if parse_dataset(source) is not None:  # it states captions for each clip
        return
    described = list_behind(files.absolute(source))
    is_list = described == files.absolute(source)
    num_videos = num_captions = 0
    for entry in found_entries if is_list else itertools.islice(found_entries, ANNOUNCED):
        num_videos += 1
        num_captions += entry.caption != ""
    which = "" if is_list or num_videos < ANNOUNCED else "the first "
    found = f"{number(num_captions, 'caption')} for {which}{number(num_videos, 'video')}"
    if not num_captions:
        found = (
            f"the recipe writes the captions of {which}{number(num_videos, 'video')}"
            if writes_captions
            else _NO_CAPTION
        )
    if described and (unused := lists.unused_columns(described)):
        found += f"; columns that are not read: {', '.join(unused)}"
    print(terminal.plain(f"{source}: {found}"), file=sys.stderr)
    if described and (repeated := _repeated_rows(listing.__iter__ if is_list else lambda: lists.read(described))):
        print(terminal.plain(f"{described}: {repeated}"), file=sys.stderr)


def _repeated_rows(rows: Callable[[], Iterator[Entry]]) -> str:
    """A sentence on the rows that name the same video and time range as an earlier one; empty if there are none."""
    hashes, counts = np.unique(array.array("q", (hash(entry.key) for entry in rows())), return_counts=True)
    if not (repeated := set(hashes[counts > 1].tolist())):
        return ""
    example = next(entry.uri for entry in rows() if hash(entry.key) in repeated)
    return (
        f"{number(int(counts.sum()) - len(counts), 'row')} left out, because an earlier row has the same video and time range "
        f"(for example {files.printable(example)}); several rows of one video need the columns start and end"
    )


def list_behind(source: str) -> str | None:
    """The list of videos that SOURCE is, or that a folder holds beside its videos."""
    if files.is_web(source):
        return source if source.partition("?")[0].lower().endswith(lists.SUFFIXES) else None
    if not files.exists(source):
        return None
    if files.is_folder(source):
        return lists.find(source)
    return source if source.lower().endswith(lists.SUFFIXES) else None


def _videos(source: str) -> Iterator[Entry]:
    """Videos of a folder, a pattern or a file, each with the text beside it as its caption: `clip.mp4`, `clip.txt`."""
    stem, suffix = os.path.splitext(source)
    if files.is_web(source):
        files.size(source)  # a wrong address is refused before a run begins
        return iter([] if suffix == ".tar" else [Entry(uri=source)])
    choose = functools.partial(own_output.choose_footage, place(source))
    if not files.exists(source) and suffix:  # texts match the same pattern with another suffix
        texts = files.list_stamped(f"{stem}.txt", (".txt",))
        found = heapq.merge(files.list_stamped(source, VIDEO_SUFFIXES, choose), texts)
    elif not files.exists(source) or files.is_folder(source):
        return lists.with_texts(_with_frame_folders(source, choose))
    else:
        text = f"{stem}.txt"
        videos = [] if suffix == ".tar" else [source]
        found = ((uri, "") for uri in ([*videos, text] if text != source and files.exists(text) else videos))
    return lists.with_texts(_pair(found))


def _with_frame_folders(source: str, choose: files.Choose) -> Iterator[tuple[Entry, str | None]]:
    """The videos below a folder with their texts, then the captures and folders that hold numbered images and no video."""
    with_frames: dict[str, None] = {}
    with_videos: set[str] = set()
    camera_files: list[str] = []

    def without_images() -> Iterator[tuple[str, str]]:
        before = None
        suffixes = (*VIDEO_SUFFIXES, ".txt", *frame_folder.SUFFIXES, *captures.CAMERA_FILES)
        for uri, stamp in files.list_stamped(source, suffixes, choose):
            folder, _, name = uri.rpartition("/")
            if name.lower().endswith(captures.CAMERA_FILES):
                camera_files.append(uri)
                continue
            if name.lower().endswith(frame_folder.SUFFIXES):
                sequence = folder, frame_folder.prefix(name)
                if sequence == before and sequence[1] is not None:
                    with_frames[folder] = None
                before = sequence
                continue
            if not name.lower().endswith(".txt"):
                with_videos.add(folder)
            yield uri, stamp

    yield from _pair(without_images())
    yield from _of_images([folder for folder in with_frames if folder not in with_videos], place(source), camera_files)


def _of_images(folders: list[str], root: str, camera_files: list[str]) -> Iterator[tuple[Entry, str | None]]:
    """The captures and the videos that folders of numbered images are. It names what is not read: labels and cameras."""

    def examine(folder: str) -> tuple[Entry, str | None] | None:
        if capture := captures.find_capture(folder, root):
            return capture, None
        if not captures.is_footage(folder):
            return None
        return Entry(uri=folder), text if files.exists(text := f"{folder}.txt") else None

    with ThreadPoolExecutor(_EXAMINED_AT_ONCE) as readers:
        examined = list(readers.map(examine, folders))
    if labels := [folder for folder, found in zip(folders, examined) if found is None]:
        left_out = f"{number(len(labels), 'folder')} of depth or mask images left out, for example {labels[0]}"
        print(terminal.plain(f"{root}: {left_out}; to label one, name it in a list"), file=sys.stderr)
    by_uri = {found[0].uri: found for found in examined if found is not None}
    read = {PurePosixPath(uri) for uri, (entry, _) in by_uri.items() if entry.dataset == "capture"}
    if unread := [uri for uri in camera_files if read.isdisjoint(PurePosixPath(uri).parents)]:
        found = f"{number(len(unread), 'file')} of cameras not read, for example {unread[0]}, so cameras are estimated"
        expected = "expected transforms.json or a COLMAP model in sparse/, beside a folder of numbered images"
        print(terminal.plain(f"{root}: {found}; {expected}"), file=sys.stderr)
    yield from by_uri.values()


def _pair(found: Iterator[tuple[str, str]]) -> Iterator[tuple[Entry, str | None]]:
    """Videos and the texts of the same name, from a sorted listing of both with their stamps."""
    for _, group in itertools.groupby(found, key=lambda file: os.path.splitext(file[0])[0]):
        stamps = dict(group)
        texts = [uri for uri in stamps if uri.lower().endswith(".txt")]
        videos = (Entry(uri=uri, stamp=stamp) for uri, stamp in stamps.items() if uri not in texts)
        yield from ((video, texts[0] if texts else None) for video in videos)


def parse_dataset(source: str) -> tuple[str, str] | None:
    """(Kind, root) of a SOURCE that names a dataset, such as `pointodyssey:/data/po`; None for other sources.

    Raises InputError if no dataset has this name.
    """
    match = _PREFIX.match(source)
    if match is None:
        return None
    kind = datasets.kind_of(match[1])
    if kind is None:
        raise InputError(f"{source}: there is no dataset {match[1]!r}; `worldreel tools datasets` lists them")
    return kind, match[2]


def canonical(source: str) -> str:
    """SOURCE with an absolute path and the proper name of its dataset, as the manifest stores it."""
    named = parse_dataset(source)
    return files.absolute(source) if named is None else f"{named[0]}:{_absolute_root(*named)}"


def place(source: str) -> str:
    """The file, folder or bucket that SOURCE reads from; empty if its scenes are generated."""
    named = parse_dataset(source)
    if named is not None and datasets.is_generated(named[0]):
        return ""
    uri = files.absolute(source if named is None else named[1])
    pattern = None if files.is_web(uri) else re.search(r"[*?\[]", uri)
    return uri[: pattern.start()].rpartition("/")[0] if pattern and not files.exists(uri) else uri


def _absolute_root(kind: str, root: str) -> str:
    return root if datasets.is_generated(kind) else files.absolute(root)


def _scenes(source: str, dataset: Dataset | Footage, root: str) -> Iterator[Entry]:
    root = _absolute_root(dataset.kind, root)
    listing = (
        Entry(uri=uri, licence=dataset.licence, dataset=dataset.kind, place=place_below(root, uri))
        for uri in datasets.scenes(dataset, root)
    )
    first = next(listing, None)
    if first is None:
        asked = f" that `only` names ({', '.join(only)})" if (only := getattr(dataset, "only", ())) else ""
        raise InputError(f"{source}: holds no scene of {dataset.about.title}{asked}, expected {dataset.about.layout}")
    return itertools.chain((first,), listing)
