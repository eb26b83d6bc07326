"""Lists the videos of a source: a file, a folder, a glob, a list, tars or a dataset, local or remote.

Videos are yielded lazily. Their order is fixed, because the manifest divides them into batches.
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
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np

from ...annotate.datasets.dataset import Dataset, Footage, place_below
from ...shared import files
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.process.terminal import number
from ...shared.shards.index import SPLIT_NAMES
from ...shared.video import SUFFIXES as VIDEO_SUFFIXES
from ...shared.video import frame_folder, is_frame_folder
from . import captures, datasets, folders, label_videos, lists, origins, own_output, sidecars, splits, tars
from .entry import Entry, IsRecorded
from .imports import entries as imported_entries
from .imports import folders as label_folders
from .imports.exports import ExportRecords
from .imports.options import ImportOptions, LabelFolder, VideosWithPoses
from .left_out import LeftOut, describe
from .unread_tables import UnreadTables

log = logging.getLogger(__name__)

SourceOptions = datasets.NamedSource | VideosWithPoses | None

NUM_CHECKED_VIDEOS = 1000
"""This many videos of a folder are checked for captions before annotation starts."""
_STILL = "a still image, which cannot be labeled; a list names videos or folders of frames"
_LISTED_STILLS = "still images, because the folder's metadata has a separate row for each of them"
_NOT_LISTED = "not named in videos.txt; to use it, add it there, and add its caption to prompts.txt"
_EXAMINED_AT_ONCE = 64
"""The number of a list's entries that are examined in parallel. In a bucket, each folder takes several round trips."""
_PREFIX = re.compile(r"^([A-Za-z][A-Za-z0-9_-]+):(?!//)(.*)$")


def entries(
    source: str,
    config: SourceOptions = None,
    left_out: LeftOut | None = None,
    is_recorded: IsRecorded = lambda key: False,
    video_folder: str | None = None,
    *,
    import_labels: bool = True,
    split: str = "",
) -> Iterator[Entry]:
    """Lists the videos or dataset scenes of a source lazily, in a fixed order.

    Args:
        source: A video, a folder, a glob, a list of videos, tars, or a dataset as `KIND:FOLDER`. If a list names a
            video twice, it is yielded twice.
        config: The dataset's options, or None for its defaults.
        left_out: Receives the paths that are skipped. They are reported after the last entry.
        is_recorded: Tells whether a video is already in the dataset folder.
        video_folder: The folder at which the relative paths of a list start.
        import_labels: Whether to read the column `poses` and pose files beside videos.
        split: The split of all videos, as `--split` states it.

    Raises:
        InputError: If the source has no entries.
    """
    left_out = left_out or LeftOut()
    kind_and_root = parse_dataset(source)
    video_folder = video_folder and files.absolute(video_folder)
    video_list = (
        None if kind_and_root else lists.find_video_list(files.absolute(source), video_folder, is_recorded, left_out)
    )
    if video_folder and video_list is None:
        reason = next(iter(left_out.better_reasons.values()), "it names no existing list")
        raise InputError(f"{source}: --video-folder needs a list of videos as the source, but {reason}")

    dataset = kind_and_root and (config or datasets.DATASETS[kind_and_root[0]])
    if kind_and_root and isinstance(dataset, LabelFolder):
        videos = label_folders.list_videos(dataset, _absolute_root(*kind_and_root), left_out)
        listing = map(
            lists.with_signature, imported_entries.add_label_file_metadata(_assign_splits(videos, source, split))
        )
        expected_content = f"{dataset.about.title}, expected {dataset.about.layout}"
    elif kind_and_root and dataset and not isinstance(dataset, ImportOptions):
        scenes = _list_scenes(dataset, _absolute_root(*kind_and_root), left_out)
        if dataset.kind == "capture":
            scenes = _apply_metadata_table(scenes, dataset, place(source), left_out, is_recorded)
            listing = _assign_splits(captures.read_sidecars(scenes, place(source), left_out), source, split)
        else:  # the folder names are part of the dataset's published layout
            listing = _assign_splits(scenes, source, split, SPLIT_NAMES)
        only = getattr(dataset, "only", ())
        restriction = f" that `only` names ({', '.join(only)})" if only else ""
        expected_content = f"scene of {dataset.about.title}{restriction}, expected {dataset.about.layout}"
    else:
        source = files.absolute(source)
        videos = _list_footage(source, video_list, left_out, is_recorded, import_labels, split)
        videos = captures.read_sidecars(videos, place(source), left_out)
        if not import_labels:
            videos = imported_entries.ignore_label_files(videos, source)
        listing = map(
            lists.with_signature,
            imported_entries.add_label_file_metadata(_assign_splits(videos, video_folder or source, split)),
        )
        expected_content = f"video, expected video files ({', '.join(VIDEO_SUFFIXES[:5])}, ...) or numbered images"
        if video_list:
            expected_content = "video, expected a row that names one"

    listing = map(ExportRecords().hold_out, listing)
    first = next(listing, None)
    if first is None and left_out.main_problem:
        raise InputError(left_out.main_problem)
    if first is None:
        _warn_about_left_out(source, left_out)
        raise InputError(f"{source}: holds no {expected_content}")
    return _then_report(itertools.chain((first,), listing), source, left_out)


def _assign_splits(
    listing: Iterator[Entry], source: str, split: str, names: Mapping[str, str] = splits.FOLDER_NAMES
) -> Iterator[Entry]:
    """Gives each video without a split that of its subfolder, of `--split`, or of the source folder, in this order.

    `names` are the folder names that state a split. Raises InputError if `split` contradicts a column or a subfolder.
    """
    root = place(source)
    folder = folder_of(source)
    for entry in listing:
        own_split = entry.split or splits.read_subfolders(folder, entry.uri, names)
        if split and own_split not in ("", split):
            raise InputError(
                f"{files.printable(entry.uri)}: its metadata or its folder states the split {own_split}, but the "
                f"command says --split {split}. Correct that statement, or give --split only to the videos that "
                "have none, by annotating them on their own."
            )
        if entry.split or split:
            yield replace(entry, split=entry.split or split)
        elif folder_split := own_split or splits.infer_from_path(root, entry.uri, names):
            yield replace(entry, split=folder_split, origins={**entry.origins, "split": origins.FOLDER})
        else:
            yield entry


def _then_report(listing: Iterator[Entry], source: str, left_out: LeftOut) -> Iterator[Entry]:
    yield from listing
    _warn_about_left_out(source, left_out)


def _warn_about_left_out(source: str, left_out: LeftOut) -> None:
    if not left_out.is_reported:
        return
    for line in describe(left_out):
        log.warning(terminal.plain(line if line.startswith(source) else f"{source}: {line}"))


def _list_footage(
    source: str,
    video_list: lists.VideoList | None,
    left_out: LeftOut,
    is_recorded: IsRecorded,
    import_labels: bool,
    split: str,
) -> Iterator[Entry]:
    """Yields the input videos in a file, a folder, a glob pattern or a list of videos.

    If a folder contains a list, the listed videos come first, and then the folder's other videos. A list named
    `videos.txt` excludes those others. Tar archives are searched only if no other video is found.
    """
    list_uri = video_list.uri if video_list else None
    listed_uris: set[str] = set()
    still_folders: set[str] = set()
    unread_tables = {uri.rpartition("/")[2]: uri for uri in left_out.better_reasons}
    if video_list:
        for entry in _recognize_captures(_read_list(video_list, source, left_out, import_labels), source, left_out):
            if entry.uri.lower().endswith(frame_folder.SUFFIXES):
                left_out.add(entry.uri, _STILL)
                still_folders.add(entry.uri.rpartition("/")[0])
                continue
            if list_uri != source:
                listed_uris.add(entry.uri)
                left_out.used.update(entry.label_uris)
                left_out.add_unread_metadata(entry.uri, unread_tables)
            yield entry
    if list_uri == source:
        return

    has_videos = bool(listed_uris)
    frame_folders: list[str] = []
    only_listed = list_uri == files.join(source, "videos.txt")
    keep_footage = functools.partial(
        label_videos.keep_footage, root=place(source), left_out=left_out, is_recorded=is_recorded
    )
    if list_uri and left_out.num_bad_rows:  # such a row may be that of any video which the list seems to lack
        unread_tables = unread_tables | {list_uri.rpartition("/")[2]: list_uri}
    tables = UnreadTables(source, folder_of(source), listed_uris, is_recorded)
    for entry in keep_footage(_find_videos(source, left_out, tables)):
        has_videos |= entry.stamp != files.NO_TARGET
        if entry.uri in listed_uris or entry.uri in left_out.videos_of_bad_rows:
            continue
        if only_listed or (entry.uri in still_folders and not is_recorded(entry.key)):
            left_out.add(entry.uri, _NOT_LISTED if only_listed else _LISTED_STILLS)
            left_out.used -= {entry.uri, f"{entry.uri}.txt"}
            continue
        if entry.dataset == "video" and not files.is_web(entry.uri) and is_frame_folder(entry.uri):
            frame_folders.append(entry.uri)
        left_out.add_unread_metadata(entry.uri, unread_tables)
        yield tables.complete_video(entry, split)

    _announce_frame_folders(frame_folders, left_out.captioned_frames)
    if video_list:
        left_out.used.update(listed_uris, filter(None, (video_list.uri, video_list.prompts_uri)))

    if not has_videos:
        uris = [uri for uri, stamp in files.list_stamped(source, (".tar",)) if stamp != files.NO_TARGET]
        left_out.read_tars.update(uris)
        yield from keep_footage(entry for uri in uris for entry in tars.read(uri, left_out, is_recorded))


def _read_list(video_list: lists.VideoList, source: str, left_out: LeftOut, import_labels: bool) -> Iterator[Entry]:
    """Reads the videos, with their metadata, from a table or text file that lists them.

    If the list was found in the folder `source`, sidecar files such as `walk.txt` fill in the values that a row lacks.
    For a JSON list, such a text file also overrides the caption of a whole video.
    """
    listed = video_list.read(left_out, import_labels=import_labels)
    if video_list.uri == source:
        return listed

    def with_origins(entry: Entry) -> Entry:
        names = (name for name in (*sidecars.FIELDS, "label_file", origins.RANGE) if getattr(entry, name))
        return replace(entry, origins=dict.fromkeys(names, video_list.uri.rpartition("/")[2]))

    choose = functools.partial(own_output.choose_footage, source)
    sidecar_index = sidecars.index(uri for uri, _ in files.list_stamped(source, sidecars.SUFFIXES, choose))
    videos = ((with_origins(entry), sidecars.find(entry.uri, sidecar_index)) for entry in listed)
    return sidecars.apply(videos, source, left_out, prefers_text_files=video_list.uri.endswith(".json"))


def _recognize_captures(listed: Iterator[Entry], source: str, left_out: LeftOut) -> Iterator[Entry]:
    """Yields the entries of a list, of which those that name a capture are converted."""
    with ThreadPoolExecutor(_EXAMINED_AT_ONCE) as readers:
        while group := list(itertools.islice(listed, _EXAMINED_AT_ONCE)):
            if all(entry.uri.lower().endswith(VIDEO_SUFFIXES) for entry in group):
                yield from group
                continue
            for row, entry in zip(group, readers.map(captures.read_as_capture, group, itertools.repeat(source))):
                if entry.dataset != "capture" or captures.accept_row(row, left_out):
                    yield entry


def _apply_metadata_table(
    scenes: Iterator[Entry], dataset: Dataset | Footage, root: str, left_out: LeftOut, is_recorded: IsRecorded
) -> Iterator[Entry]:
    """Gives the captures below `root` the values of their rows in a table such as `metadata.csv`, if there is one."""
    table = lists.find_video_list(root, None, is_recorded, left_out)
    unread_tables = {uri.rpartition("/")[2]: uri for uri in left_out.better_reasons}
    listed: dict[str, Entry] = {}
    if table:
        left_out.used.add(table.uri)
        for entry in _read_list(table, root, left_out, import_labels=False):
            if listed.setdefault(entry.uri, entry) is not entry:
                left_out.add(entry.uri, "a row of the table is not used, because an earlier row has the same path")
        if left_out.num_bad_rows:
            unread_tables[table.uri.rpartition("/")[2]] = table.uri

    tables = UnreadTables(root, root, set(listed), is_recorded)
    for scene in scenes:
        tables.check_subfolder(scene.uri.rpartition("/")[0])
        if row := listed.pop(scene.uri, None):
            if captures.accept_row(row, left_out):
                yield captures.add_listed_values(scene, row)
        elif scene.uri not in left_out.videos_of_bad_rows:
            left_out.add_unread_metadata(scene.uri, unread_tables)
            yield scene
    for uri in filter(functools.partial(dataset.takes, root), listed):
        left_out.add(uri, "its row of the table is not used, because it is not the folder of a capture")


def _announce_frame_folders(uris: list[str], captioned: set[str]) -> None:
    """Logs which folders of numbered images are read as videos, because they could also be unrelated photos.

    Folders in `captioned` have a caption for each image, which makes photos more likely, so they get a warning.
    """

    def announce(level: int, folder_uris: list[str], remark: str = "") -> None:
        if folder_uris:
            names = ", ".join(map(files.printable, folder_uris[:3]))
            more = f" and {number(len(folder_uris) - 3, 'more folder')}" if len(folder_uris) > 3 else ""
            log.log(level, terminal.plain(f"The numbered images in {names}{more} are read as video frames.{remark}"))

    announce(logging.INFO, [uri for uri in uris if uri not in captioned])
    remark = " Each has a caption, which is not read. If they are unrelated photos, leave them out of the source."
    announce(logging.WARNING, [uri for uri in uris if uri in captioned], remark)


class Listing:
    """The videos of a source, as an iterable that can be read any number of times.

    The entries are cached in a temporary file, because listing a large bucket takes minutes.
    """

    def __init__(
        self,
        source: str,
        config: SourceOptions = None,
        recorded_keys: Callable[[], Iterable[str]] = tuple,
        video_folder: str | None = None,
        *,
        import_labels: bool = True,
        split: str = "",
        complete: Callable[[Iterator[Entry], LeftOut], Iterator[Entry]] = lambda entries, left_out: entries,
    ) -> None:
        """Prepares a cached listing of the videos in `source`, without reading it yet.

        `recorded_keys` returns the `key` and `file_name` of each video that the dataset already has. `complete` may
        amend or refuse the entries before they are cached. The other arguments are passed on to `entries`.
        """
        self._recorded = functools.cache(lambda: set(map(hash, recorded_keys())))
        self.source = source
        self.config = config
        self._video_folder = video_folder
        self.import_labels = import_labels
        self.split = split
        self._complete = complete

        self._cache_file = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as we do
        """Each entry that was listed so far, as a line of JSON."""
        weakref.finalize(self, self._cache_file.raw.close)  # the buffer would seek, also in a forked process
        self.num_listed = 0
        self._unlisted_entries: Iterator[Entry] | None = None
        self.left_out = LeftOut()
        self._is_complete = False

    def left_out_table(self) -> bytes | None:
        """Returns a CSV of the skipped paths (empty if there are none), or None until the listing is complete."""
        return self.left_out.table() if self._is_complete else None

    def given_labels(self) -> frozenset[str]:
        """Predicts which of `cameras`, `raw_depth` and `instances` the source provides, so that they need no estimate.

        A dataset declares its labels. For other sources, the label files of the first few videos decide.
        """
        kind_and_root = parse_dataset(self.source)
        options = self.config or (datasets.DATASETS[kind_and_root[0]] if kind_and_root else VideosWithPoses())
        if not isinstance(options, ImportOptions):
            return getattr(options, "given_labels", frozenset())

        try:
            listed = self._start_listing(LeftOut(is_reported=False)) if self._unlisted_entries is None else self
            return imported_entries.predict_given_labels(listed, with_depth=options.depth)
        except InputError:  # `check` reports it
            return frozenset()

    def __iter__(self) -> Iterator[Entry]:
        """Iterates from the first entry. Errors of `entries` are raised by this call, not by the first `next`."""
        if self._unlisted_entries is None:
            self.left_out = LeftOut()
            self._unlisted_entries = itertools.islice(self._start_listing(self.left_out), self.num_listed, None)
        return self._iterate_entries()

    def _start_listing(self, left_out: LeftOut) -> Iterator[Entry]:
        """Starts a new search of the source for videos, without the cache, and reports skipped paths to `left_out`."""
        recorded = self._recorded
        listed = entries(
            self.source,
            self.config,
            left_out,
            lambda key: hash(key) in recorded(),
            self._video_folder,
            import_labels=self.import_labels,
            split=self.split,
        )
        return self._complete(listed, left_out)

    def _iterate_entries(self) -> Iterator[Entry]:
        """Yields all input videos: first those that are cached already, and then the rest as they are found."""
        offset = 0
        for num_read in itertools.count():
            if num_read < self.num_listed:
                self._cache_file.seek(offset)
                entry = Entry(**json.loads(self._cache_file.readline()))
            else:
                entry = self._list_next_entry()
                if entry is None:
                    return
            offset = self._cache_file.tell()  # other iterators move the file's position too
            yield entry

    def _list_next_entry(self) -> Entry | None:
        """Lists the next video of the source and appends it to the cache file. Returns None after the last one."""
        assert self._unlisted_entries is not None
        try:
            entry = next(self._unlisted_entries, None)
        except BaseException:
            self._unlisted_entries = None  # whoever tries again lists from the start
            raise

        self._is_complete = entry is None
        if entry is not None:
            self._cache_file.seek(0, os.SEEK_END)
            self._cache_file.write(json.dumps(entry.to_json()).encode() + b"\n")
            self.num_listed += 1
        return entry


def check(listing: Listing, *, writes_captions: bool) -> None:
    """Validates the input videos' listing before annotation, and logs how many have captions and label files.

    A table of videos is read completely, to report malformed rows, duplicates and ignored columns at once. For a plain
    folder, only the first videos are counted. Raises InputError if there are no videos.
    """
    source = listing.source
    listed_entries = iter(listing)
    kind_and_root = parse_dataset(source)
    if kind_and_root is not None:  # a dataset provides its captions later, for each clip
        next(iter(listing), None)  # it may be refused
        dataset = listing.config or datasets.DATASETS[kind_and_root[0]]
        if isinstance(dataset, Dataset) and not datasets.is_generated(dataset.kind):
            log.info(terminal.plain(f"{source}: {_describe_sampling(dataset)}"))
        if not isinstance(dataset, LabelFolder):
            return

    list_uri = listing.left_out.list_uri
    is_list = list_uri is not None
    num_videos = num_captions = num_label_files = 0
    max_videos = None if is_list else NUM_CHECKED_VIDEOS
    for entry in itertools.islice(listed_entries, max_videos):
        num_videos += 1
        num_captions += entry.caption != ""
        num_label_files += entry.label_file != ""

    prefix = "" if is_list or num_videos < NUM_CHECKED_VIDEOS else "the first "
    videos = f"{prefix}{number(num_videos, 'video')}"
    if num_label_files:
        log.info(terminal.plain(f"{source}: found {number(num_label_files, 'label file')} for {videos}"))
    if num_captions:
        log.info(terminal.plain(f"{source}: found {number(num_captions, 'caption')} for {videos}"))
    elif writes_captions:
        log.info(terminal.plain(f"{source}: the recipe writes the captions of {videos}"))

    if list_uri:
        if unread_columns := listing.left_out.unread_columns:
            messages.note(f"{list_uri}: these columns are not read: {', '.join(unread_columns)}")
        if repeated := _describe_duplicate_rows(listing.__iter__):
            log.warning(terminal.plain(f"{list_uri}: {repeated}"))


def _describe_sampling(dataset: Dataset) -> str:
    """Returns a notice that a dataset's labels are only spot-checked, and that its point tracks may be subsampled."""
    notice = (
        "the dataset's labels are checked in a few frames of each scene (`worldreel evaluate audit` checks all frames)"
    )
    max_tracks = getattr(dataset, "max_tracks", 0)
    return f"{notice}; each clip keeps at most {max_tracks} point tracks (source.max_tracks)" if max_tracks else notice


def _describe_duplicate_rows(rows: Callable[[], Iterator[Entry]]) -> str:
    """Returns a warning if rows of a video list repeat an earlier video and time range, and otherwise ""."""
    hashes, counts = np.unique(array.array("q", (hash(entry.key) for entry in rows())), return_counts=True)
    repeated = set(hashes[counts > 1].tolist())
    if not repeated:
        return ""

    example = next(entry.uri for entry in rows() if hash(entry.key) in repeated)
    return (
        f"{number(int(counts.sum()) - len(counts), 'row')} left out, because an earlier row has the same video and "
        f"time range (for example {files.printable(example)}); several rows of one video need the columns start and end"
    )


def _find_videos(source: str, left_out: LeftOut, tables: UnreadTables) -> Iterator[Entry]:
    """Finds the videos at a URL, file, folder or glob pattern, and adds the metadata from their sidecar files."""
    stem, suffix = os.path.splitext(source)
    if files.is_web(source):
        files.size(source)  # a wrong address is refused before annotation begins
        return iter([] if suffix == ".tar" else [Entry(uri=source)])
    if files.exists(source) and not files.is_folder(source):
        videos = [] if suffix == ".tar" else [(Entry(uri=source), sidecars.find_in_storage(stem))]
        return sidecars.apply(videos, source, left_out)

    choose = functools.partial(own_output.choose_footage, place(source), on_skip=left_out.add)
    listing = files.list_stamped(source, (), choose, left_out.add)
    if suffix and not files.exists(source):  # sidecar files match the same pattern with another suffix
        sidecar_files = files.list_stamped(f"{stem}.*", sidecars.SUFFIXES)
        listing = (file for file, _ in itertools.groupby(heapq.merge(listing, sidecar_files)))
    listing = tables.check_files(listing)
    return sidecars.apply(folders.find_footage(listing, place(source), left_out), place(source), left_out)


def parse_dataset(source: str) -> tuple[str, str] | None:
    """Splits a source such as `sintel:/data/sintel` into the dataset's standard name and its folder.

    Returns None if the source has no such prefix, and raises InputError if the dataset is unknown.
    """
    match = _PREFIX.match(source)
    if match is None:
        return None
    kind = datasets.kind_of(match[1])
    if kind is None:
        raise InputError(f"{source}: there is no dataset {match[1]!r}; `worldreel tools datasets` lists them")
    return kind, match[2]


def canonical(source: str) -> str:
    """Returns the source with an absolute path and its dataset's standard name, as the manifest stores it."""
    kind_and_root = parse_dataset(source)
    return files.absolute(source) if kind_and_root is None else f"{kind_and_root[0]}:{_absolute_root(*kind_and_root)}"


def place(source: str) -> str:
    """Returns the file or folder that a source argument refers to, without a dataset prefix or a glob pattern.

    For example, `/data/*.mp4` and `sintel:/data` both give `/data`. Generated synthetic scenes give "".
    """
    kind_and_root = parse_dataset(source)
    if kind_and_root is not None and datasets.is_generated(kind_and_root[0]):
        return ""

    uri = files.absolute(source if kind_and_root is None else kind_and_root[1])
    pattern = None if files.is_web(uri) else re.search(r"[*?\[]", uri)
    return uri[: pattern.start()].rpartition("/")[0] if pattern and not files.exists(uri) else uri


def folder_of(source: str) -> str:
    """Returns the folder that a source argument refers to, or the one that holds it if it names a file."""
    uri = place(source)
    is_file = files.is_web(uri) or uri.lower().endswith((*lists.SUFFIXES, *VIDEO_SUFFIXES, ".tar", ".npz"))
    return uri.rpartition("/")[0] if is_file else uri.rstrip("/")


def _absolute_root(kind: str, root: str) -> str:
    return root if datasets.is_generated(kind) else files.absolute(root)


def _list_scenes(dataset: Dataset | Footage, root: str, left_out: LeftOut) -> Iterator[Entry]:
    """Yields the scenes of a dataset that its options select, and then reports folders that look partly downloaded."""
    scene_by_folder: dict[str, str] = {}
    is_footage = isinstance(dataset, Footage)
    is_generated = datasets.is_generated(dataset.kind)
    for uri in dataset.scenes(root):
        if not is_generated:  # of millions of videos, one in each folder is enough
            scene_by_folder[uri.rpartition("/")[0] if is_footage else uri] = uri
        if dataset.takes(root, uri):
            yield Entry(uri=uri, licence=dataset.licence, dataset=dataset.kind, place=place_below(root, uri))

    if scene_by_folder:
        tables = origins.METADATA_TABLES if dataset.kind == "capture" else ()
        folders.report_incomplete_scenes(root, scene_by_folder.values(), left_out, tables)
