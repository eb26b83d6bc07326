"""SOURCE as a stream of entries: a video, a folder, a glob, a list, tars or a dataset; on disk, in a bucket or at an address.

Entries are never all in memory. Their order is fixed, because the manifest divides them into shards.
"""

import array
import functools
import heapq
import itertools
import json
import logging
import os
import re
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

import numpy as np

from ...annotate.datasets.dataset import Dataset, Footage, place_below
from ...shared import files
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.process.terminal import number
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from ...shared.video import frame_folder, is_frame_folder
from . import datasets, folders, label_videos, lists, own_output, sidecars, splits, tars
from .columns import meaning_of
from .entry import Entry, IsRecorded
from .imports import entries as imported_entries
from .imports import folders as label_folders
from .imports.options import ImportOptions, LabelFolder, VideosWithPoses
from .left_out import LeftOut, describe

log = logging.getLogger(__name__)

SourceOptions = datasets.NamedSource | VideosWithPoses | None

NUM_CHECKED_VIDEOS = 1000
"""This many videos of a folder are checked for captions before annotation starts."""
_NO_CAPTION = (
    "No video has a caption. Training uses captions as prompts; you can add them later with `worldreel tools caption`."
)
_STILL = "a still image, which cannot be labeled; a list names videos or folders of frames"
_LISTED_STILLS = "still images, because the folder's metadata has a separate row for each of them"
_NOT_LISTED = "not named in videos.txt; to use it, add it there, and add its caption to prompts.txt"
_IF_STILLS = "if they are unrelated photos, move their folder out of the source, or name only the videos in a list"
_RANGE_WORDS = frozenset(("start", "end", "begin", "stop", "from", "to", "in", "out", "offset", "trim", "cut", "range"))
"""An unread column with one of these words in its name may select a part of a video."""
_PREFIX = re.compile(r"^([A-Za-z][A-Za-z0-9_-]+):(?!//)(.*)$")


def entries(
    source: str,
    config: SourceOptions = None,
    left_out: LeftOut | None = None,
    is_recorded: IsRecorded = lambda key: False,
    video_folder: str | None = None,
    *,
    import_labels: bool = True,
) -> Iterator[Entry]:
    """The entries of SOURCE in a fixed order; `config` has the options of its dataset, None: the defaults.

    A list may name a video twice: the first row counts. Everything else under SOURCE is added to `left_out`, and is reported
    after the last entry. Raises InputError if there are no entries. The relative paths of a list start at `video_folder`.
    Without `import_labels`, the column `poses` and pose files beside videos are ignored.
    """
    left_out = left_out or LeftOut()
    named = parse_dataset(source)
    video_folder = video_folder and files.absolute(video_folder)
    video_list = None if named else lists.find(files.absolute(source), video_folder, is_recorded, left_out)
    if video_folder and video_list is None:
        found = next(iter(left_out.better_reasons.values()), "it names no existing list")
        raise InputError(f"{source}: --video-folder needs a list of videos as the source, but {found}")

    dataset = named and (config or datasets.DATASETS[named[0]])
    if named and isinstance(dataset, LabelFolder):
        videos = label_folders.list_videos(dataset, _absolute_root(*named), left_out)
        listing = map(lists.with_signature, imported_entries.complete(_with_splits(videos, source)))
        nothing = f"{dataset.about.title}, expected {dataset.about.layout}"
    elif named and dataset and not isinstance(dataset, ImportOptions):
        listing = _with_splits(_scenes(dataset, _absolute_root(*named), left_out), source)
        asked = f" that `only` names ({', '.join(only)})" if (only := getattr(dataset, "only", ())) else ""
        nothing = f"scene of {dataset.about.title}{asked}, expected {dataset.about.layout}"
    else:
        source = files.absolute(source)
        videos = _videos_or_tars(source, video_list, left_out, is_recorded, import_labels)
        if not import_labels:
            videos = imported_entries.ignore_label_files(videos, source)
        listing = map(lists.with_signature, imported_entries.complete(_with_splits(videos, video_folder or source)))
        nothing = f"video, expected video files ({', '.join(VIDEO_SUFFIXES[:5])}, ...) or numbered images"
        if video_list:
            nothing = "video, expected a row that names one"

    first = next(listing, None)
    if first is None and left_out.main_problem:
        raise InputError(left_out.main_problem)
    if first is None:
        _report(source, left_out)
        raise InputError(f"{source}: holds no {nothing}")
    return _then_report(itertools.chain((first,), listing), source, left_out)


def _with_splits(listing: Iterator[Entry], source: str) -> Iterator[Entry]:
    """Gives the videos and scenes without a split that of their folder below SOURCE, or below the folder of their list."""
    root = place(source)
    if root.lower().endswith(lists.SUFFIXES):
        root = root.rpartition("/")[0]
    for entry in listing:
        split = "" if entry.split else splits.of_folders(root, entry.uri)
        yield replace(entry, split=split) if split else entry


def _then_report(listing: Iterator[Entry], source: str, left_out: LeftOut) -> Iterator[Entry]:
    yield from listing
    _report(source, left_out)


def _report(source: str, left_out: LeftOut) -> None:
    if not left_out.is_reported:
        return
    for line in describe(left_out):
        log.warning(terminal.plain(line if line.startswith(source) else f"{source}: {line}"))


def _videos_or_tars(
    source: str, video_list: lists.VideoList | None, left_out: LeftOut, is_recorded: IsRecorded, import_labels: bool
) -> Iterator[Entry]:
    """The rows of a folder's list, then the videos that it does not name, unless the list is `videos.txt`.

    If there are neither, the videos in its tars.
    """
    described = video_list.uri if video_list else None
    named: set[str] = set()
    with_stills: set[str] = set()
    for entry in _read_list(video_list, source, left_out, import_labels) if video_list else ():
        if entry.uri.lower().endswith(frame_folder.SUFFIXES):
            left_out.add(entry.uri, _STILL)
            with_stills.add(entry.uri.rpartition("/")[0])
            continue
        if described != source:
            named.add(entry.uri)
            left_out.used.update(entry.label_uris)
        yield entry
    if described == source:
        return
    has_videos = bool(named)
    frame_folders: list[str] = []
    names_all = described == files.join(source, "videos.txt")
    keep_footage = functools.partial(
        label_videos.keep_footage, root=place(source), left_out=left_out, is_recorded=is_recorded
    )
    unread_table = described if left_out.num_bad_rows else next(iter(left_out.better_reasons), None)
    for entry in keep_footage(_videos(source, left_out)):
        has_videos |= entry.stamp != files.NO_TARGET
        if entry.uri in named or entry.uri in left_out.videos_of_bad_rows:
            continue
        if names_all or (entry.uri in with_stills and not is_recorded(entry.key)):
            left_out.add(entry.uri, _NOT_LISTED if names_all else _LISTED_STILLS)
            left_out.used -= {entry.uri, f"{entry.uri}.txt"}
            continue
        if entry.dataset == "video" and not files.is_web(entry.uri) and is_frame_folder(entry.uri):
            frame_folders.append(entry.uri)
        if unread_table:
            left_out.unread_metadata[entry.uri] = unread_table
        yield entry
    _announce_frame_folders(frame_folders, left_out.captioned_frames)
    if video_list:
        left_out.used.update(named, filter(None, (video_list.uri, video_list.prompts_uri)))
    if not has_videos:
        uris = [uri for uri, stamp in files.list_stamped(source, (".tar",)) if stamp != files.NO_TARGET]
        left_out.read_tars.update(uris)
        yield from keep_footage(entry for uri in uris for entry in tars.read(uri, left_out, is_recorded))


def _read_list(video_list: lists.VideoList, source: str, left_out: LeftOut, import_labels: bool) -> Iterator[Entry]:
    """Reads a list. If it is a folder's metadata, the files beside each video supply what its row lacks."""
    listed = video_list.read(left_out, import_labels=import_labels)
    if video_list.uri == source:
        return listed
    choose = functools.partial(own_output.choose_footage, source)
    sidecar_index = sidecars.index(uri for uri, _ in files.list_stamped(source, sidecars.SUFFIXES, choose))
    videos = ((entry, sidecars.find(entry.uri, sidecar_index)) for entry in listed)
    return sidecars.apply(videos, source, left_out, prefers_text_files=video_list.uri.endswith(".json"))


def _announce_frame_folders(uris: list[str], captioned: set[str]) -> None:
    """Says which folders of images are taken for videos, because numbers in names do not prove a sequence in time."""

    def announce(level: int, named: list[str], remark: str = "") -> None:
        if named:
            names = ", ".join(map(files.printable, named[:3])) + (", ..." if len(named) > 3 else "")
            read = f"{number(len(named), 'folder')} of numbered images, each read as one video: {names}"
            log.log(level, terminal.plain(f"{read}{remark}; {_IF_STILLS}"))

    announce(logging.INFO, [uri for uri in uris if uri not in captioned])
    remark = "; their images have a caption each, as photos do, and those captions are not read"
    announce(logging.WARNING, [uri for uri in uris if uri in captioned], remark)


class Listing:
    """The entries of a SOURCE for any number of readers. It is listed only once, which takes minutes for a large bucket."""

    def __init__(
        self,
        source: str,
        config: SourceOptions = None,
        recorded_keys: Callable[[], Iterable[str]] = tuple,
        video_folder: str | None = None,
        *,
        import_labels: bool = True,
    ) -> None:
        """`recorded_keys` gives the keys of the entries that the dataset folder has. Those entries stay as they are listed."""
        self._recorded = functools.cache(lambda: set(map(hash, recorded_keys())))
        self.source = source
        self.config = config
        self._video_folder = video_folder
        self._import_labels = import_labels
        self._known = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as we do
        """Each entry that was listed so far, as a line of JSON."""
        weakref.finalize(self, self._known.close)
        self._num_known = 0
        self._rest: Iterator[Entry] | None = None
        self.left_out = LeftOut()
        self._is_complete = False

    def left_out_table(self) -> bytes | None:
        """A CSV of the paths under SOURCE that are not read: empty if there are none, and None until all of SOURCE is listed."""
        return self.left_out.table() if self._is_complete else None

    def given_labels(self) -> frozenset[str]:
        """Predicts which of `cameras`, `raw_depth` and `instances` all videos bring, by looking at the first few."""
        named = parse_dataset(self.source)
        options = self.config or (datasets.DATASETS[named[0]] if named else VideosWithPoses())
        if not isinstance(options, ImportOptions):
            return getattr(options, "given_labels", frozenset())
        try:
            listed = self._list(LeftOut(is_reported=False)) if self._rest is None else self
            return imported_entries.predict_given_labels(listed, with_depth=options.depth)
        except InputError:  # `check` reports it
            return frozenset()

    def __iter__(self) -> Iterator[Entry]:
        """Iterates from the first entry. Errors of `entries` are raised by this call, not by the first `next`."""
        if self._rest is None:
            self.left_out = LeftOut()
            self._rest = itertools.islice(self._list(self.left_out), self._num_known, None)
        return self._read()

    def _list(self, left_out: LeftOut) -> Iterator[Entry]:
        recorded = self._recorded
        return entries(
            self.source,
            self.config,
            left_out,
            lambda key: hash(key) in recorded(),
            self._video_folder,
            import_labels=self._import_labels,
        )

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
        """Lists one more entry of SOURCE, and stores it for the other readers."""
        assert self._rest is not None
        try:
            entry = next(self._rest, None)
        except BaseException:
            self._rest = None  # whoever tries again lists from the start
            raise
        self._is_complete = entry is None
        if entry is not None:
            self._known.seek(0, os.SEEK_END)
            self._known.write(json.dumps(entry.to_json()).encode() + b"\n")
            self._num_known += 1
        return entry


def check(listing: Listing, *, writes_captions: bool) -> None:
    """Refuses a source that `entries` refuses, and says how many captions it has and which columns of a list are not read.

    A list is read to its end, so that its bad rows are reported at once. Without a list, the first videos are checked.
    """
    source = listing.source
    found_entries = iter(listing)
    if (named := parse_dataset(source)) is not None:  # it states captions for each clip
        dataset = listing.config or datasets.DATASETS[named[0]]
        if isinstance(dataset, Dataset) and not datasets.is_generated(dataset.kind):
            log.info(terminal.plain(f"{source}: {_describe_sampling(dataset)}"))
        if not isinstance(dataset, LabelFolder):
            return
    list_uri = listing.left_out.list_uri
    is_list = list_uri is not None
    num_videos = num_captions = num_label_files = 0
    for entry in found_entries if is_list else itertools.islice(found_entries, NUM_CHECKED_VIDEOS):
        num_videos += 1
        num_captions += entry.caption != ""
        num_label_files += entry.label_file != ""
    which = "" if is_list or num_videos < NUM_CHECKED_VIDEOS else "the first "
    videos = f"{which}{number(num_videos, 'video')}"
    if num_label_files:
        log.info(terminal.plain(f"{source}: found {number(num_label_files, 'label file')} for {videos}"))
    if num_captions:
        log.info(terminal.plain(f"{source}: found {number(num_captions, 'caption')} for {videos}"))
    elif writes_captions:
        log.info(terminal.plain(f"{source}: the recipe writes the captions of {videos}"))
    else:
        messages.note(_NO_CAPTION)
    if list_uri:
        _report_unread_columns(list_uri, listing.left_out.unread_columns)
        if repeated := _repeated_rows(listing.__iter__):
            log.warning(terminal.plain(f"{list_uri}: {repeated}"))


def _report_unread_columns(list_uri: str, names: list[str]) -> None:
    """Names the unread columns, and warns about those that look like a range, without which a caption may be false."""
    if names:
        messages.note(f"{list_uri}: these columns are not read: {', '.join(names)}")
    suspects = []
    for name in names:
        words = map(str.lower, re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name))
        if not meaning_of(name) and _RANGE_WORDS.intersection(words):
            suspects.append(name)
    if suspects:
        messages.warning(
            f"{list_uri}: no time range is taken from {', '.join(suspects)}. To label only a part of each video, "
            "give `start` and `end` in seconds, or `start_frame` and `end_frame`."
        )


def _describe_sampling(dataset: Dataset) -> str:
    checked = (
        "the dataset's labels are checked in a few frames of each scene (`worldreel evaluate audit` checks all frames)"
    )
    max_tracks = getattr(dataset, "max_tracks", 0)
    return (
        f"{checked}; each clip keeps at most {max_tracks} point tracks (source.max_tracks)" if max_tracks else checked
    )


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


def _videos(source: str, left_out: LeftOut) -> Iterator[Entry]:
    """Videos of a folder, a pattern or a file, each with what its sidecar files say about it."""
    stem, suffix = os.path.splitext(source)
    if files.is_web(source):
        files.size(source)  # a wrong address is refused before annotation begins
        return iter([] if suffix == ".tar" else [Entry(uri=source)])
    if files.exists(source) and not files.is_folder(source):
        videos = [] if suffix == ".tar" else [(Entry(uri=source), sidecars.find_in_storage(stem))]
        return sidecars.apply(videos, source, left_out)
    choose = functools.partial(own_output.choose_footage, place(source), on_skip=left_out.add)
    found = files.list_stamped(source, (), choose, left_out.add)
    if suffix and not files.exists(source):  # sidecar files match the same pattern with another suffix
        sidecar_files = files.list_stamped(f"{stem}.*", sidecars.SUFFIXES)
        found = (file for file, _ in itertools.groupby(heapq.merge(found, sidecar_files)))
    return sidecars.apply(folders.find_footage(found, place(source), left_out), place(source), left_out)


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


def _scenes(dataset: Dataset | Footage, root: str, left_out: LeftOut) -> Iterator[Entry]:
    found: dict[str, str] = {}
    is_footage = isinstance(dataset, Footage)
    is_generated = datasets.is_generated(dataset.kind)
    for uri in dataset.scenes(root):
        if not is_generated:  # of millions of videos, one in each folder is enough
            found[uri.rpartition("/")[0] if is_footage else uri] = uri
        if dataset.takes(root, uri):
            yield Entry(uri=uri, licence=dataset.licence, dataset=dataset.kind, place=place_below(root, uri))
    if found:
        folders.add_lost_scenes(root, found.values(), left_out)
