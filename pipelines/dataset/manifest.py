"""Reads and writes the manifest, which assigns each video of a dataset to a batch.

The assignment is stored before labeling begins, so batches stay the same when the source changes. Each file
`manifest/HASH-000000.jsonl` has a header, and one line for each of up to 10,000 videos. HASH is a hash of the source
and the first recipe. The header has the `LabelingSetup` of the current labels.

The source is listed on demand. A resumed `annotate` finishes the recorded videos, and then looks for new ones. An
existing file changes only through `pipelines/maintain/`. No other file holds the secrets of signed URLs, and only its
owner may read a file that does.
"""

import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from ...shared import files
from ...shared.config import digest, read_yaml
from ...shared.errors import InputError
from ...shared.files import memo, stamps, url_secrets
from ...shared.output import record
from ..sources import Entry
from ..sources.lists import with_stamps
from .progress import Progress

FILE_VIDEOS = 10_000
"""The maximum number of videos in one file of the manifest."""
_FORMAT = 2
_BYTES_PER_SECOND = 500_000
"""The size of a second of a typical video."""


@dataclass(frozen=True, kw_only=True)
class VideoBatch:
    """A group of videos that `annotate` processes together. Only clips of the same batch can share a shard."""

    name: str
    """The hash of the labeling setup and the number of the batch, as HASH-NUMBER."""
    entries: tuple[Entry, ...]
    finished_rows: tuple[dict[str, Any], ...] = ()
    """If a batch is partly relabeled, the index rows of its videos that need no work and are not among `entries`."""


@dataclass(frozen=True, kw_only=True)
class LabelingSetup:
    """Describes how a dataset is labeled: the source of its videos, the recipe, and the version of each stage."""

    name: str
    """A hash of the source, the recipe and the stage versions. The names of batches and shards begin with it."""
    source: str
    recipe: dict[str, Any]
    """The options that labels depend on."""
    versions: dict[str, int] = field(default_factory=dict)
    """The version of each stage when annotation began. Early releases stored none."""
    keys: dict[str, str] = field(default_factory=dict)
    """The cache key of each label."""

    @classmethod
    def of(cls, source: str, recipe: dict[str, Any], versions: dict[str, int], keys: dict[str, str]) -> "LabelingSetup":
        name = digest([source, recipe, versions], size=5)
        return cls(name=name, source=source, recipe=recipe, versions=versions, keys=keys)


class Manifest:
    """The saved list of a dataset's input videos, divided into batches, from which `annotate` can resume.

    Input videos are discovered lazily, as more batches are needed. The list spans several files, of which only one is
    in memory at a time, plus an 8-byte hash for each video.
    """

    def __init__(
        self,
        dataset_folder: str,
        run: LabelingSetup,
        listing: Callable[[], Iterator[Entry]],
        *,
        videos_per_shard: int,
        limit: int | None = None,
        is_finished: Callable[[str], bool] = lambda name: False,
    ) -> None:
        """Reads the dataset's existing assignment of videos to batches.

        Args:
            listing: Lists the videos of the source. It is called only when more videos are needed.
            limit: The largest number of videos in the dataset.
            is_finished: Says whether the batch with this name is completely labeled.
        """
        self._dataset_folder = dataset_folder
        self.run = run
        self._listing = listing
        self._videos_per_batch = videos_per_shard
        self._limit = limit
        self._is_finished = is_finished

        self._files = list_files(dataset_folder)
        self._hashes = np.empty(0, np.uint64)
        """The sorted hashes of the keys of all recorded videos."""
        self._entries: Iterator[Entry] | None = None
        """The rest of the source, which is not recorded yet."""
        self.is_listed = False
        """Whether all videos of the source are known to be recorded."""
        self.num_batches = 0
        self._next_batch = 0
        """The number of the next new batch. It is above `num_batches` if all videos of a batch were removed."""
        self.open_bytes = 0
        """The size of the videos in unfinished batches."""
        for uri in self._files:
            self._register_videos(list(read(uri)))

    @property
    def num_videos(self) -> int:
        """The number of videos that are recorded so far."""
        return len(self._hashes)

    def report(self, progress: Progress) -> None:
        """Copies the counts of recorded videos, batches and bytes to `progress`."""
        progress.videos = self.num_videos
        progress.is_listed = self.is_listed
        progress.shards = self.num_batches
        progress.open_bytes = self.open_bytes

    def batches(self, retry: Callable[[Callable[[], Any]], Any] = lambda action: action()) -> Iterator[VideoBatch]:
        """Yields every unfinished batch of videos in order, and lists more of the source when the stored ones run out.

        `retry` calls a function, and calls it again while storage is unavailable.
        """
        for number in itertools.count():
            if number == len(self._files) and not retry(self.extend):
                return
            rows = retry(lambda uri=self._files[number]: list(read(uri)))
            for batch, group in itertools.groupby(rows, key=lambda row: row[0]):
                if not self._is_finished(name := batch_name(self.run.name, batch)):
                    yield VideoBatch(name=name, entries=tuple(entry for _, entry in group))

    def extend(self) -> bool:
        """Assigns the source's next new videos to batches, and writes a manifest file for them.

        Returns False if the source has no new videos, or if the dataset has reached its limit.
        """
        count = FILE_VIDEOS if self._limit is None else min(FILE_VIDEOS, self._limit - self.num_videos)
        first_file = (
            self._files[0] if self._files else files.join(self._dataset_folder, "manifest", f"{self.run.name}-")
        )
        uri = f"{first_file.rpartition('-')[0]}-{len(self._files):06d}.jsonl"

        try:
            new_videos = enumerate(with_stamps(self._take_new_videos(count).values()))
            videos = [(self._next_batch + number // self._videos_per_batch, entry) for number, entry in new_videos]
            self.is_listed = len(videos) < FILE_VIDEOS
            if not videos:
                return False
            write(uri, read_header(first_file) if self._files else self.run, videos)
        except files.StorageError:
            self._entries = None  # whoever tries again needs the same videos: list from the start
            raise

        self._register_videos(videos)
        self._files.append(uri)
        return True

    def _take_new_videos(self, count: int) -> dict[int, Entry]:
        """Continues the scan for input videos, and returns up to `count` that are not in the dataset yet.

        They are keyed by a hash of their URI and time range. If a video is listed twice, its first entry is used.
        """
        new_videos: dict[int, Entry] = {}
        self._entries = self._entries or self._listing()
        while len(new_videos) < count and (entry := next(self._entries, None)) is not None:
            key = hash_key(entry.key)
            position = np.searchsorted(self._hashes, np.uint64(key))
            if position == len(self._hashes) or self._hashes[position] != key:
                new_videos.setdefault(key, entry)
        return new_videos

    def _register_videos(self, videos: list[tuple[int, Entry]]) -> None:
        """Adds the videos' hashes to the in-memory set that keeps a video from being listed twice.

        `videos` holds (batch number, video) pairs. The counts of batches and of bytes left to label are updated too,
        for the progress report.
        """
        batch_numbers = {batch for batch, _ in videos}
        self.num_batches += len(batch_numbers)
        self._next_batch = max(batch_numbers, default=self._next_batch - 1) + 1
        hashes = (hash_key(entry.key) for _, entry in videos)
        self._hashes = np.union1d(self._hashes, np.fromiter(hashes, np.uint64))
        unfinished_videos = (
            entry for batch, entry in videos if not self._is_finished(batch_name(self.run.name, batch))
        )
        self.open_bytes += sum(map(estimate_bytes, unfinished_videos))


def estimate_bytes(entry: Entry) -> int:
    """Estimates the size of a video or time range, as a proxy for its duration until a worker has opened the file."""
    if entry.end is not None:
        return round((entry.end - entry.start) * _BYTES_PER_SECOND)
    return stamps.size(entry.stamp) or 1


def batch_name(run: str, number: int) -> str:
    return f"{run}-{number:06d}"


def recorded_keys(dataset_folder: str) -> Iterator[str]:
    """Yields the keys by which a listing recognizes the videos and time ranges in a dataset's manifest."""
    for uri in list_files(dataset_folder):
        for _, entry in read(uri):
            yield from (entry.key, entry.file_name)


def signed_addresses(dataset_folder: str) -> dict[str, str]:
    """Maps the public URL of each of a dataset's videos to its signed URL, if it has one."""
    return {entry.uri: entry.signed for uri in list_files(dataset_folder) for _, entry in read(uri) if entry.signed}


def read_stamps(dataset_folder: str) -> dict[str, str]:
    """Maps each of a dataset's videos to the size and change time that it had when `annotate` last saw it."""
    entries = (entry for uri in list_files(dataset_folder) for _, entry in read(uri))
    return {entry.uri: entry.stamp for entry in entries if entry.dataset == "video"}


def remembered(dataset_folder: str) -> AbstractContextManager[None]:
    """Within this context, a dataset's manifest and other small files are read from its bucket only once."""
    return memo.remembered(dataset_folder, "manifest", record.FOLDER)


def saved_recipe(dataset_folder: str) -> dict[str, Any]:
    """Reads the options with which `annotate` was last started in this folder. They are empty if it never was."""
    uri = files.join(dataset_folder, "recipe.yaml")
    saved = read_yaml(uri) if files.exists(uri) else None
    return saved if isinstance(saved, dict) else {}  # a user's file of this name is refused before the first write


def read_setups(dataset_folder: str) -> dict[str, LabelingSetup]:
    """Reads the settings with which a dataset was labeled: the video source, the recipe and the stage versions.

    Returns one item for each manifest (list of input videos), keyed by its file name prefix. A dataset normally has one
    manifest, but earlier releases kept two while relabeling with `--redo`.
    """
    by_name: dict[str, LabelingSetup] = {}
    for uri in list_files(dataset_folder):
        name = uri.rpartition("/")[2].rpartition("-")[0]
        if name not in by_name:
            by_name[name] = read_header(uri)
    return by_name


def list_files(dataset_folder: str, run: str = "") -> list[str]:
    """Lists the manifest's files in order, optionally only those whose names begin with `run`."""
    folder = files.join(dataset_folder, "manifest")
    uris = sorted(files.list_files(folder, (".jsonl",))) if files.exists(folder) else []
    return [uri for uri in uris if uri.rpartition("/")[2].startswith(run)]


def write(uri: str, run: LabelingSetup, videos: Sequence[tuple[int, Entry]]) -> str:
    """Writes one manifest file, and returns its URI. `videos` are pairs of batch number and video."""
    files.write_whole(uri, encode(run, videos), is_secret=_has_secrets(videos))
    return uri


def protect(dataset_folder: str) -> None:
    """Makes the files with signed URLs readable only by their owner, which releases up to 0.3.0 did not."""
    for uri in filter(files.has_path, list_files(dataset_folder)):
        if os.stat(uri).st_mode & 0o077 and b"://" in files.read_bytes(uri) and _has_secrets(read(uri)):
            with suppress(PermissionError):  # only its owner can
                os.chmod(uri, 0o600)


def _has_secrets(videos: Iterable[tuple[int, Entry]]) -> bool:
    return any(entry.signed or entry.signed_label_file for _, entry in videos)


def encode(run: LabelingSetup, videos: Iterable[tuple[int, Entry]]) -> bytes:
    """Serializes one manifest file: a header, and a line for each pair of batch number and video."""
    lines = [{"format": _FORMAT, **asdict(run)}, *({"shard": batch, **entry.to_json()} for batch, entry in videos)]
    # JSON escapes the bytes of a file name that are not UTF-8, so that they are read back unchanged
    return b"".join(json.dumps(line).encode() + b"\n" for line in lines)


def read_header(uri: str) -> LabelingSetup:
    """Reads the source, recipe and stage versions from the first line of a manifest file."""
    with files.open_input(uri) as file:
        header = _parse_line(uri, file.readline())
    if (version := header.pop("format")) != _FORMAT:
        raise InputError(f"{uri}: the manifest has format {version}, expected {_FORMAT}; update worldreel")
    header.pop("version", None)  # early releases had one for all stages
    return LabelingSetup(**header)


def read(uri: str) -> Iterator[tuple[int, Entry]]:
    """Yields the batch number and the description of each video in a manifest file."""
    for line in files.read_bytes(uri).splitlines()[1:]:
        row = _parse_line(uri, line)
        address = url_secrets.public(row["uri"])
        if address != row["uri"]:  # an earlier release identified the video by its signed URL
            row |= {
                "uri": address,
                "signed": row.get("signed") or row["uri"],
                "known_as": row.get("known_as") or row["uri"],
            }
        yield row.pop("shard"), Entry(**row)


def _parse_line(uri: str, line: bytes) -> dict[str, Any]:
    try:
        return json.loads(line)
    except ValueError:
        raise InputError(f"{uri}: is truncated or damaged, expected lines of JSON; restore it from a backup") from None


def hash_key(key: str) -> int:
    """The 64-bit hash of the key of a video or of a time range."""
    return int.from_bytes(hashlib.blake2b(key.encode(errors="surrogateescape"), digest_size=8).digest(), "little")
