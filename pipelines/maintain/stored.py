"""Looks up the clips of each source video in a dataset, both in shards and among those not yet packed."""

import contextlib
import functools
import itertools
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, cast

from ...annotate.ingest.video_options import tag_of
from ...curate.find import read_index_rows
from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry
from ...shared.shards.members import parse_metadata
from ...shared.shards.row_types import IndexRow, with_columns
from ..dataset import manifest, shard_statistics
from ..dataset.batch import artifacts_folders, read_source_hash, video_key
from ..dataset.progress import Progress
from ..dataset.tars import Tars, batch_key, batch_number
from ..sources import Entry
from .options import stored_options

CHANGED = "changed"
"""The key of the record's list of changed videos that are being relabeled, each with its file's new version."""
EVERY_ROW = "*"
"""A wildcard that marks all clips of a shard for replacement. It is used if the shard has lost its tar or its index."""
_OF_CLIP = ("clip_id", "status", "reason", "first_frame", "last_frame", "num_frames", "fps")
_COLUMNS = (*_OF_CLIP, "source", "source_sha256", "unused", "shard", "work_key")


class StoredRow(IndexRow):
    """The main columns of a clip's index row, plus where the clip is stored and whether it is being relabeled.

    A newly labeled clip is in a temporary file, and has the key `artifact`. Once it is in a shard, it has the other
    keys instead.
    """

    artifact: str
    """The URI of the file that holds the waiting clip."""
    tar: str
    """The key of the clip's shard in the folder's record."""
    is_current: bool
    """Whether readers see the shard."""
    is_replaced: bool
    """Whether the clip waits for a replacement."""
    is_valid: bool
    """Whether the clip's labels may stay if its video is cut again."""


@dataclass(frozen=True, eq=False)
class StoredVideo:
    """A video of the manifest, with the number of its batch."""

    batch: int
    entry: Entry
    places: frozenset[str]
    """The URIs of all videos of the same batch."""


class DatasetContents(Tars):
    """Looks up which source videos a dataset has, and which clips were cut from each.

    The dataset folder must be locked. Lookups are cached, so create a new instance after changing the dataset.
    """

    def __init__(self, target: Output) -> None:
        """Finds the dataset's shards, its changed videos, and the folders with clips that are not yet packed."""
        super().__init__(target)
        self.changed = target.results.get(CHANGED, RecordEntry()).facts
        self._open: dict[str, list[str]] = defaultdict(list)
        """The temporary folders of each batch of videos, by the batch's name."""
        for folder in filter(files.exists, artifacts_folders(self.out)):
            for name in files.list_folder(folder):
                self._open[name.rstrip("/")].append(files.join(folder, name.rstrip("/")))
        self._rows = functools.lru_cache(maxsize=64)(self._read_rows)

    @functools.cached_property
    def recipes(self) -> list[dict[str, Any]]:
        """The recipes of the current setup and of the one in progress, under today's option names."""
        return [stored_options(run.recipe) for run in (self.current_run, self.run) if run]

    def videos(self) -> Iterator[StoredVideo]:
        """Every video of the manifest, in the order of the batches."""
        for uri in manifest.list_files(self.out):
            for batch, group in itertools.groupby(manifest.read(uri), key=lambda row: row[0]):
                entries = [entry for _, entry in group]
                places = frozenset(entry.uri for entry in entries)
                yield from (StoredVideo(batch, entry, places) for entry in entries)

    def is_committed(self, batch: int) -> bool:
        """Whether the batch with this number is finished, or is reopened only to replace some of its clips."""
        return any(map(self.state, self.names(batch)))

    @staticmethod
    def is_current(row: StoredRow) -> bool:
        return row.get("is_current", False)

    def is_untouched(self, video: StoredVideo) -> bool:
        """Whether the dataset holds no row of a video yet, and its batch is not committed."""
        return not self.is_committed(video.batch) and not self.rows(video)

    def find_incomplete(self, batch: int) -> list[str]:
        """Returns the keys of the batch's shards that have lost their tar or their index, and so give no rows."""
        return [key for key in self.by_batch.get(batch, ()) if not self.target.is_whole(self.target.results[key])]

    def is_replaced_whole(self, key: str) -> bool:
        return EVERY_ROW in self.target.results[key].facts.get("replaced", ())

    def find_missing_file(self, batch: int) -> str:
        """Returns the URI of the lost tar or index of the first incomplete shard in this batch of videos."""
        index, tar = map(self.target.uri, self.target.results[self.find_incomplete(batch)[0]].files)
        return index if files.exists(tar) else tar

    def describe_incomplete(self, batch: int) -> str:
        """Returns the error message for a shard that has lost a file and cannot be rebuilt from its videos."""
        return (
            f"{self.find_missing_file(batch)}: is missing, and cannot be made again because some of its source "
            "videos are missing too. Either restore that file or those videos, or annotate into a new folder."
        )

    def artifact_folders(self, batch: int) -> list[str]:
        return [folder for name in self.names(batch) for folder in self._open.get(name, ())]

    def rows(self, video: StoredVideo, *, with_waiting: bool = True) -> list[StoredRow]:
        """Returns the index rows of a video, committed ones first. `with_waiting` includes unpacked clips."""
        rows = self._find_rows(video, with_waiting)
        if video_key(video.entry) in self.changed:
            return [with_columns(row, {"is_valid": False}) for row in rows]
        return rows

    def _find_rows(self, video: StoredVideo, with_waiting: bool) -> list[StoredRow]:
        """Looks up the index rows of a video's clips by its path, or by its file name if it has been moved."""
        by_source = self._rows(video.batch, with_waiting)
        entry = video.entry
        if rows := by_source.get((files.printable(entry.uri), entry.tag)):
            return rows

        # Earlier releases left a moved video's old path in the index. They knew only moves that keep the name.
        name = files.printable(entry.uri).rpartition("/")[2]
        former_paths = [
            source
            for source, tag in by_source
            if (source.rpartition("/")[2], tag) == (name, entry.tag) and source not in video.places
        ]
        closest = max(former_paths, key=lambda source: _count_shared_names(source, entry.uri), default="")
        return by_source.get((closest, entry.tag), [])

    def find_rows(self, batch: manifest.VideoBatch, entry: Entry) -> list[StoredRow]:
        """Returns a video's rows in shards, except the old clips of a changed file, whose labels are outdated."""
        video = StoredVideo(batch_number(batch.name), entry, frozenset(other.uri for other in batch.entries))
        rows = self.rows(video, with_waiting=False)
        return [row for row in rows if not (row["is_replaced"] and video_key(entry) in self.changed)]

    def clips(self, video: StoredVideo) -> list[StoredRow]:
        """The rows of a video's annotated clips."""
        return [row for row in self.rows(video) if row["status"] == "annotated"]

    def list_finished_ids(self, video: StoredVideo) -> list[str]:
        """Returns the IDs of a video's clips that readers see."""
        return [row["clip_id"] for row in self.clips(video) if self.is_current(row)]

    def has_failed(self, video: StoredVideo) -> bool:
        """Whether a video was tried, and gave no clip."""
        return bool(self.rows(video)) and not self.clips(video)

    def has_clips(self) -> bool:
        """Whether the dataset has any annotated clip, packed or not. A shard that has lost a file may hold one."""
        return any(map(self.clips, self.videos())) or any(map(self.find_incomplete, self.by_batch))

    def sha256(self, video: StoredVideo) -> str | None:
        """Returns the SHA-256 that a source video had when it was cut into clips.

        It is None if no hash is stored, for example because the video is not cut yet, or an earlier release cut it.
        """
        rows = [row for row in self.rows(video) if self.is_current(row) or video_key(video.entry) not in self.changed]
        # A clip whose relabeling failed comes last, because it may stem from an earlier version of the file.
        rows.sort(key=lambda row: row["status"] == "annotated" and bool(row["reason"]))
        indexed_hash = next(filter(None, (row.get("source_sha256") for row in rows)), None)

        if video_key(video.entry) in self.changed:
            return indexed_hash
        pending_hashes = (read_source_hash(folder, video.entry) for folder in self.artifact_folders(video.batch))
        return indexed_hash or next(filter(None, pending_hashes), None)

    def find_clip(self, video: StoredVideo) -> dict[str, Any] | None:
        """Returns the JSON metadata of the first readable clip of a video, or None if it has no such clip."""
        for row in self.clips(video):
            with contextlib.suppress(InputError):  # another one may be intact
                if "artifact" in row:
                    return parse_metadata(shards.read_artifact(row["artifact"])[1]["json"])
                (full_row,) = read_index_rows(self.folder, [row]).values()
                return parse_metadata(shards.read_members(self.folder, full_row, ())["json"])
        return None

    def count(self) -> Progress:
        """Computes the annotation progress, such as the numbers of videos and clips, from the finished batches.

        Clips that are about to be replaced do not count. Shard statistics that are missing are computed and saved.
        """
        progress = Progress()
        prefix = batch_key(f"{self.run.name}-" if self.run else "")
        finished = [
            batch_number(key)
            for key, result in self.target.results.items()
            if key.startswith(prefix) and not result.facts
        ]

        self._add_missing_statistics()
        for batch in sorted(finished):
            results = [self.target.results[key] for key in self.by_batch.get(batch, ())]
            if any(result.facts.get("replaced") for result in results):
                kept_rows = [row for row in self._read_shard_rows(batch) if not row["is_replaced"]]
                statistics = [shard_statistics.summarize_rows(kept_rows)]
            else:
                statistics = [
                    result.facts[shard_statistics.FACT]
                    for result in results
                    if not (self.is_redo and result.is_current)
                ]
            shard_statistics.add_batch(progress, statistics)

        progress.shards_committed = len(finished)
        if progress.shards_committed:
            progress.restore_timing(self.out)
        return progress

    def _add_missing_statistics(self) -> None:
        """Computes and saves the clip counts and durations for progress reports, for shards that lack them.

        Shards that are about to be rebuilt are skipped.
        """
        keys = [key for batch_keys in self.by_batch.values() for key in batch_keys]
        results = {key: self.target.results[key] for key in keys if not self.is_replaced_whole(key)}
        lacking = {key: result for key, result in results.items() if shard_statistics.FACT not in result.facts}

        all_statistics = shard_statistics.load_for_tars(self.out, list(lacking.values()))
        for (key, result), statistics in zip(lacking.items(), all_statistics):
            lacking[key] = replace(result, facts={**result.facts, shard_statistics.FACT: statistics})
        self.target.commit(lacking)

    def count_again(self) -> Progress:
        """Recounts the videos and clips of a finished dataset, and saves the counts for `worldreel status`."""
        progress = self.count()
        progress.videos = sum(1 for _ in self.videos())
        progress.shards = progress.shards_committed
        progress.complete = True
        progress.write(self.out)
        return progress

    def _read_shard_rows(self, batch: int) -> list[StoredRow]:
        """Reads the index row of each clip in the shards of one batch of videos, skipping shards that lack a file.

        Each row also gets its shard's key and its relabeling state. During relabeling, a clip may appear twice: the
        rows that readers see come first, and their pending replacements last.
        """
        keys = [key for key in self.by_batch.get(batch, ()) if self.target.is_whole(self.target.results[key])]
        uris = [self.target.uri(self.target.results[key].files[1]) for key in keys]
        tables = files.for_each(lambda uri: shards.read_stored_index(uri, _COLUMNS), uris)

        rows: list[StoredRow] = []
        for key, table in zip(keys, tables):
            result = self.target.results[key]
            marked = set(result.facts.get("replaced", ()))
            is_outdated = EVERY_ROW in marked or (self.is_redo and result.is_current)
            for row in table.to_pylist():
                is_replaced = is_outdated or row["clip_id"] in marked
                is_valid = not (is_outdated or row["reason"])
                state = {"tar": key, "is_current": result.is_current, "is_replaced": is_replaced, "is_valid": is_valid}
                rows.append(with_columns(row, state))
        return sorted(rows, key=lambda row: not row["is_current"])

    def _read_rows(self, batch: int, with_waiting: bool) -> dict[tuple[str, str], list[StoredRow]]:
        """Reads the index rows of a batch of videos, grouped by source video and time range.

        `with_waiting` includes the clips that are labeled but not yet packed into a shard.
        """
        rows = self._read_shard_rows(batch)
        if with_waiting:
            for folder in self.artifact_folders(batch):
                uris = [files.join(folder, name) for name in sorted(files.sizes(folder)) if name.endswith(".clip")]
                for uri in uris:
                    with contextlib.suppress(InputError):  # packing removes a damaged artifact
                        row = shards.read_artifact_row(uri)
                        columns = {name: row.get(name) for name in _COLUMNS}
                        rows.append(cast(StoredRow, columns | {"artifact": uri}))

        by_source = defaultdict(list)
        for row in rows:
            by_source[row["source"], tag_of(row["clip_id"])].append(row)
        return by_source


def _count_shared_names(first: str, second: str) -> int:
    """The number of equal components of two paths, aligned at their ends."""
    return sum(map(str.__eq__, reversed(first.split("/")), reversed(second.split("/"))))
