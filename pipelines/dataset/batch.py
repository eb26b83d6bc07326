"""Tracks a batch of videos while it is labeled, and names its temporary files, which are called artifacts.

The main artifacts are a list of clips for each cut video, and a file for each labeled clip. They are written
atomically, and `annotate` resumes from them: a clip is finished if its artifact exists or its tar is committed.

The short videos of a batch fill one series of tars in their order, and each long video fills a series of its own. A tar
is packed as soon as its clips are finished, and which clips these are does not depend on when they were finished.
"""

import itertools
import json
import math
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any, NamedTuple

from ...annotate.ingest import cut_list
from ...shared import files
from ...shared.config import digest
from ...shared.files import local_copy
from ...shared.shards import removals
from ...shared.shards.index import SCORE
from ...shared.shards.row_types import ColumnValues
from ..engine.config import Fleet
from ..engine.tasks import TIME_LIMITS, Failure, PendingTask, Task, TaskKind, is_given_up
from ..sources import Entry
from . import shard_statistics, video_cache
from .manifest import VideoBatch, estimate_bytes, saved_recipe
from .progress import Progress
from .tars import NAME
from .task_arguments import AnnotateArguments, CutArguments, DraftRow, PackArguments, VideoToPack

FindRows = Callable[[VideoBatch, Entry], Sequence[ColumnValues]]
"""A function that returns the index rows which a video had in the dataset's shards when the command began."""

_CUT_BYTES = 512 << 20
"""Memory for a decoder and the few frames that it holds at once."""
_PACK_BYTES = 256 << 20
_FIRST_CLIPS = 8
"""The first tar of a long video has this many clips, so that it can be used early. The next ones double in size."""


@dataclass(frozen=True, kw_only=True)
class Folders:
    """The folders to which `annotate` writes: the dataset folder `out`, and `artifacts` for its temporary files."""

    out: str
    artifacts: str

    @property
    def shards(self) -> str:
        return files.join(self.out, "shards")

    @property
    def failures(self) -> str:
        return files.join(self.out, "failures")


def artifacts_folder(dataset_folder: str, scratch: str | None, *, on_cluster: bool) -> str:
    """Returns the folder in which labeled clips wait to be packed. `scratch` is the option `fleet.scratch`."""
    if scratch is not None:
        return files.join(scratch, digest(dataset_folder))
    if on_cluster or not files.is_remote(dataset_folder):
        return files.join(dataset_folder, "artifacts")
    return str(local_copy.cache_folder() / digest(dataset_folder))


def artifacts_folders(dataset_folder: str) -> list[str]:
    """Lists the folders in which `annotate` may have left temporary files, on one machine or on a cluster."""
    scratch = saved_recipe(dataset_folder).get("fleet", {}).get("scratch")
    return sorted(
        {artifacts_folder(dataset_folder, scratch, on_cluster=False), files.join(dataset_folder, "artifacts")}
    )


def find_waiting(dataset_folder: str, clip_id: str | None) -> str | None:
    """Finds the file of a labeled clip that is not yet in a shard. If `clip_id` is None, any such clip will do."""
    folders = filter(files.exists, artifacts_folders(dataset_folder))
    waiting = (uri for folder in folders for uri in files.list_files(folder, (".clip",)))
    removed_names = {f"{removed_id}.clip" for removed_id in removals.clip_ids(dataset_folder)}
    wanted = (uri for uri in waiting if _file_name(uri) not in removed_names)
    return next((uri for uri in wanted if clip_id is None or _file_name(uri) == f"{clip_id}.clip"), None)


@dataclass(frozen=True, kw_only=True)
class SavedBatchState:
    """The work that earlier commands did on a batch of videos, as read from storage so that `annotate` can resume."""

    sizes: dict[str, int]
    """Bytes of the artifacts, by file name."""
    failures: dict[str, list[Failure]]
    rows: dict[str, Sequence[ColumnValues]]
    """The index rows that existing shards have of each video."""
    lists: dict[str, list[cut_list.ListedClip]]
    """The clips that were found in each video."""
    cut: set[str]
    """The keys of the videos that were cut to their end."""


class FirstClips(NamedTuple):
    """Clips of a video that is still being cut."""

    key: str
    clips: list[cut_list.ListedClip]
    share: float
    """The share of the video's duration that is cut."""


class OpenBatch:
    """Tracks a batch of videos while they are cut, labeled and packed into shards, and creates the tasks for that.

    Only `read_saved_state`, `find_first_clips` and `record_failures` use storage. They do not change this object, so
    other threads may call and repeat them.
    """

    def __init__(self, batch: VideoBatch, folders: Folders, fleet: Fleet, clip_bytes: int, progress: Progress) -> None:
        """Sets up the bookkeeping of which videos and clips of a batch are cut, labeled, packed or failed.

        `clip_bytes` is the estimated memory for labeling one clip.
        """
        self.name = batch.name
        self._folders = folders
        self._fleet = fleet
        self._clip_bytes = clip_bytes
        self._batch = batch
        self._progress = progress
        self.folder = files.join(folders.artifacts, batch.name)
        self.entries: dict[str, Entry] = {video_key(entry): entry for entry in batch.entries}
        self._arguments = {key: asdict(entry) for key, entry in self.entries.items()}

        self.missing: set[str] = set()
        """The keys of the videos that must still be cut, and of the clips that must still be labeled."""
        self.failed: dict[str, str] = {}
        """The last error of each video or clip that has no attempt left, by its key."""
        self.waiting_bytes = 0
        """The size of the finished clips that are not packed."""
        self._clips: dict[str, tuple[str, str, int]] = {}
        """Maps a clip ID to its video's key, the URI of that video's clip list, and its index in that list."""
        self._num_clips: Counter[str] = Counter()
        self._num_wanted: Counter[str] = Counter()
        """How many clips of each video are known, and how many of them are not screened out."""
        self._num_expected: Counter[str] = Counter()
        """How many clips each video gives in all. It is an estimate until the video is cut."""
        self._unused: dict[str, str | None] = {}
        """The part of each video that could not be used, which is known only once the video is cut to its end."""
        self._rows: dict[str, dict[str, DraftRow]] = defaultdict(dict)
        """The rows that are not packed, by video and clip."""
        self._packed: set[str] = set()
        """The IDs of the rows that are packed."""
        self._next_number: Counter[str] = Counter()
        """For each series, a number below which all tars are committed."""
        self._packing: Task | None = None
        self._spent: list[str] = []
        """The clips of the last committed tar. The worker that packs the next one deletes their artifacts."""
        self._earlier: dict[str, dict[str, ColumnValues]] = {}
        """The existing index rows of the labeled clips that are marked for replacement, by video and clip."""
        self._sizes: dict[str, int] = {}
        """Bytes of the artifacts, by file name."""
        self._failures: dict[str, list[Failure]] = {}
        """The failures from before `annotate` resumed, by key."""

    def read_saved_state(self, find_rows: FindRows) -> SavedBatchState:
        """Reads the progress that earlier commands saved for this batch of videos, so that `annotate` can resume.

        It also deletes half-written files, and the incomplete clip lists of videos that will be cut again.
        """
        files.sweep(self.folder)
        sizes = files.sizes(self.folder)
        failures = self._read_failures()

        uris = {key: cut_uri(self.folder, key) for key in self.entries}
        complete = {key: uri for key, uri in uris.items() if _file_name(uri) in sizes}
        lists = dict(zip(complete, files.for_each(cut_list.read, complete.values())))
        given_up = {key for key in uris if is_given_up(failures.get(key, []), self._fleet)}
        lists |= {key: list(cut_list.read_unfinished(uris[key])) for key in given_up}

        # Incomplete lists are deleted, because their videos may have been replaced since.
        for name in sizes:
            key, separator, _ = name.partition(".cut.json.")
            if separator and key not in lists:
                files.remove(files.join(self.folder, name))

        rows = {key: find_rows(self._batch, entry) for key, entry in self.entries.items()}
        return SavedBatchState(sizes=sizes, failures=failures, rows=rows, lists=lists, cut=complete.keys() - given_up)

    def open(self, saved_state: SavedBatchState) -> list[PendingTask]:
        """Restores the batch's progress from earlier commands, and returns the tasks that remain."""
        self._sizes = saved_state.sizes
        self._failures = saved_state.failures
        shard_statistics.add_batch(self._progress, [shard_statistics.summarize_rows(self._batch.finished_rows)])

        tasks: list[PendingTask] = []
        for key in self.entries:
            self._add_stored_rows(key, saved_state.rows[key])
            tasks += self._add_clips(key, saved_state.lists.get(key, []))
            if key in self._packed or key in saved_state.cut:
                self._finish_cut(key, has_failed=key in self._packed)
            else:
                arguments = CutArguments(
                    entry=self._arguments[key], to=cut_uri(self.folder, key), dataset_folder=self._folders.out
                )
                if self.entries[key].tag:
                    arguments["cache_folder"] = files.join(self._folders.artifacts, video_cache.FOLDER)
                tasks += self._add_task("cut", key, key, arguments)
        return tasks

    def _add_stored_rows(self, key: str, rows: Sequence[ColumnValues]) -> None:
        """Counts a video's clips that are already in shards as done, and remembers those that must be relabeled."""
        for row in rows:
            if not row["is_replaced"]:
                self._packed.add(row["clip_id"])
                self._progress.add_row(row)
        self._earlier[key] = {
            row["clip_id"]: row for row in rows if row["is_replaced"] and row["status"] == "annotated"
        }

    def find_first_clips(self, keys: list[str]) -> list[FirstClips]:
        """Reads the new clips of videos that are still being cut. After an error, the next search finds them."""
        try:
            return self._read_first_clips(keys)
        except files.StorageError, files.NotFound:  # the batch may have been finished meanwhile
            return []

    def _read_first_clips(self, keys: list[str]) -> list[FirstClips]:
        """Reads the clips that workers have newly found in these videos, so that labeling can start during cutting."""
        names = set(files.sizes(self.folder))
        new_clips = []
        for key in keys:
            uri = cut_uri(self.folder, key)
            num_known = self._num_clips[key]
            if not cut_list.has_started(uri, num_known, names):
                continue
            clips = list(cut_list.read_unfinished(uri, num_known))
            if clips:
                new_clips.append(FirstClips(key, clips, _estimate_cut_fraction(self.entries[key], clips[-1])))
        return new_clips

    def add_first_clips(self, first_clips: list[FirstClips]) -> list[PendingTask]:
        """Returns labeling tasks for the clips found so far in videos that are still being cut.

        It also extrapolates each video's total number of clips for the progress bar.
        """
        tasks: list[PendingTask] = []
        for key, clips, share in first_clips:
            if key in self.missing:
                tasks += self._add_clips(key, clips)
                self._set_expected_clips(key, round(self._num_clips[key] / share))
        return tasks

    def add_clips(self, key: str, clips: list[cut_list.ListedClip]) -> list[PendingTask]:
        """Marks a video as completely cut, and returns labeling tasks for its new clips."""
        tasks = self._add_clips(key, clips)
        self._finish_cut(key)
        return tasks

    def _finish_cut(self, key: str, *, has_failed: bool = False) -> None:
        self.missing.discard(key)
        self._progress.videos_cut += not has_failed
        self._progress.videos_failed += has_failed
        self._set_expected_clips(key, self._num_clips[key])

    def _set_expected_clips(self, key: str, num_clips: int) -> None:
        """Records the expected number of a video's clips, which replaces the estimate from its file size."""
        if key not in self._num_expected:
            self._progress.cut_bytes += estimate_bytes(self.entries[key])
        self._progress.cut_clips += num_clips - self._num_expected[key]
        self._num_expected[key] = num_clips

    def _add_clips(self, key: str, clips: list[cut_list.ListedClip]) -> list[PendingTask]:
        """Registers the new clips of the video `key`, and returns tasks for those that still need labeling.

        A clip gets no task if it is unsuitable, has failed too often, or already has valid labels in a shard or a
        temporary file.
        """
        clips = [clip for clip in clips if clip.number >= self._num_clips[key]]
        self._num_clips[key] += len(clips)
        self._progress.listed_clips += len(clips)

        tasks: list[PendingTask] = []
        for clip in clips:
            self._clips[clip.clip_id] = (key, clip.uri, clip.number)
            self._unused[key] = clip.row.get("unused")
            self._num_wanted[key] += not clip.reason
            if clip.clip_id in self._packed:
                continue

            self._progress.clips_found += 1
            self._rows[key][clip.clip_id] = clip.row | {"reason": clip.reason}
            if clip.reason:
                self._progress.add_reason("screened", clip.row["source"], clip.reason)
            elif self._earlier[key].get(clip.clip_id, {}).get("is_valid"):
                self._rows[key][clip.clip_id]["is_stored"] = True
                self.finish_clip(clip.clip_id, 0, clip.row["num_frames"] / clip.row["fps"])
            elif size := self._sizes.get(f"{clip.clip_id}.clip", 0):
                self.finish_clip(clip.clip_id, size, clip.row["num_frames"] / clip.row["fps"])
            else:
                tasks += self._add_labeling_task(clip.clip_id)
        return tasks

    def _add_labeling_task(self, clip_id: str) -> list[PendingTask]:
        """Returns a list with the task that labels a clip, or an empty list if the clip has failed too often."""
        key, uri, number = self._clips[clip_id]
        arguments = AnnotateArguments(
            entry=self._arguments[key], cut_uri=uri, number=number, to=clip_uri(self.folder, clip_id)
        )
        if tar := self._earlier[key].get(clip_id, {}).get("shard"):
            arguments["earlier_tar"] = files.join(self._folders.shards, tar)
        return self._add_task("annotate", clip_id, key, arguments)

    def _add_task(
        self, kind: TaskKind, key: str, video: str, arguments: CutArguments | AnnotateArguments
    ) -> list[PendingTask]:
        """Creates a cutting or labeling task and returns it in a list, which is empty if it has failed too often."""
        task = self._make_task(kind, key, arguments)
        pending = PendingTask(task=task, uri=self.entries[video].uri, failures=self._failures.get(key, []))
        if self.give_up(pending):
            return []
        self.missing.add(key)
        return [pending]

    def _make_task(self, kind: TaskKind, key: str, arguments: Mapping[str, Any]) -> Task:
        timeout_s = getattr(self._fleet, TIME_LIMITS[kind])
        num_bytes = {"cut": _CUT_BYTES, "annotate": self._clip_bytes, "pack": _PACK_BYTES}[kind]
        return Task(kind=kind, key=key, batch=self.name, arguments=arguments, timeout_s=timeout_s, num_bytes=num_bytes)

    def finish_clip(self, clip_id: str, num_bytes: int, video_seconds: float) -> None:
        """Counts a clip as labeled. Its temporary file takes `num_bytes` until it is packed into a shard."""
        self.missing.discard(clip_id)
        self._sizes[f"{clip_id}.clip"] = num_bytes
        self.waiting_bytes += num_bytes
        self._progress.annotated += 1
        self._progress.video_seconds += video_seconds

    def _discard_clip(self, clip_id: str) -> None:
        """Subtracts a damaged clip from the totals of labeled clips, so that relabeling does not count it twice."""
        video, _, _ = self._clips[clip_id]
        row = self._rows[video][clip_id]
        self.waiting_bytes -= self._sizes.pop(f"{clip_id}.clip", 0)
        self._progress.annotated -= 1
        self._progress.video_seconds -= row["num_frames"] / row["fps"]

    # Packing

    @property
    def is_finished(self) -> bool:
        """Whether all rows are in committed tars."""
        return not (self.missing or self._packing or any(self._rows.values()))

    def pack_tasks(self, is_taken: Callable[[str], bool]) -> list[PendingTask]:
        """Returns a list with the task that packs the next shard, once its videos are cut and its clips are finished.

        A batch packs one shard at a time. `is_taken` says whether a shard name is already in use.
        """
        if self._packing:
            return []
        for name, video_keys, max_clips in self._list_next_shards(is_taken):
            rows = self._collect_shard_rows(video_keys, max_clips)
            if rows:
                return [self._begin_packing(name, rows)]
        return []

    def _begin_packing(self, name: str, rows: list[tuple[str, DraftRow]]) -> PendingTask:
        """Creates the task that writes the shard `name`. `rows` has the video key and the index row of each clip."""
        videos: list[VideoToPack] = [
            {
                "entry": self._arguments[key],
                "key": key,
                "rows": [self._with_status(key, row) for _, row in group],
            }
            for key, group in itertools.groupby(rows, key=lambda pair: pair[0])
        ]
        arguments = PackArguments(
            name=name, folder=self.folder, shards_uri=self._folders.shards, videos=videos, spent=self._spent
        )
        self._packing = self._make_task("pack", name, arguments)
        return PendingTask(task=self._packing, uri=name)

    def finish_pack(self, damaged: list[str]) -> list[PendingTask]:
        """Marks the clips of the shard that was just written as packed, or schedules damaged clips for relabeling.

        `damaged` has the IDs of clips whose temporary files were unreadable. If there are any, no shard was written,
        and the tasks that label them again are returned.
        """
        assert self._packing is not None
        task = self._packing
        self._packing = None
        if damaged:
            for clip_id in damaged:
                self._discard_clip(clip_id)
            return [pending for clip_id in damaged for pending in self._add_labeling_task(clip_id)]

        self._spent = []
        for video in task.arguments["videos"]:
            for row in video["rows"]:
                del self._rows[video["key"]][row["clip_id"]]
                self._packed.add(row["clip_id"])
                if size := self._sizes.pop(f"{row['clip_id']}.clip", 0):
                    self.waiting_bytes -= size
                    self._spent.append(row["clip_id"])
        return []

    def _list_next_shards(self, is_taken: Callable[[str], bool]) -> Iterator[tuple[str, list[str], int]]:
        """Yields (shard name, video keys, maximum number of clips) for each shard that could be packed next.

        All short videos share one numbered series of shards. A video with too many clips for one shard gets its own
        series, whose shards double in size up to the limit.
        """
        max_clips = self._fleet.clips_per_shard
        name, _ = self._find_name("{:02d}", is_taken)
        short_videos = [key for key in self.entries if self._num_wanted[key] <= max_clips]
        yield name, short_videos, max_clips

        for key in self.entries:
            if self._num_wanted[key] > max_clips and self._rows[key]:
                name, number = self._find_name(digest(key, size=4) + "_{:04d}", is_taken)
                yield name, [key], min(_FIRST_CLIPS << number, max_clips)

    def _find_name(self, series: str, is_taken: Callable[[str], bool]) -> tuple[str, int]:
        """Returns the first unused shard name with the format string `series`, and its number."""
        while is_taken(name := f"{self.name}-{series.format(self._next_number[series])}"):
            self._next_number[series] += 1
        return name, self._next_number[series]

    def _collect_shard_rows(self, keys: list[str], size: int) -> list[tuple[str, DraftRow]]:
        """Collects the video key and index row of each clip for the next shard, or none if that shard is not ready.

        The shard takes up to `size` clips of the videos `keys`, in order. Skipped clips do not count against that. It
        is ready once its videos are completely cut and its clips are finished.
        """
        rows: list[tuple[str, DraftRow]] = []
        for key in keys:
            if key in self.missing:
                return []
            for clip_id, row in self._rows[key].items():
                if not row["reason"]:
                    size -= 1
                if size < 0:
                    return rows
                if clip_id in self.missing:
                    return []
                rows.append((key, row))
        return rows

    def _with_status(self, key: str, row: DraftRow) -> DraftRow:
        """Adds the final status, the reason for a failure and the video's unreadable range to a clip's index row."""
        failure = self.failed.get(row["clip_id"])
        if failure:
            status = "failed"
        elif row["reason"]:
            status = "screened"
        else:
            status = "annotated"
        unused = None if row["clip_id"] == key else self.failed.get(key, self._unused[key])
        return row | {"status": status, "reason": failure or row["reason"], "unused": unused}

    # Failures

    def record_failures(self, pending: PendingTask) -> list[FirstClips]:
        """Writes the failed attempts of a task to a JSON log, so that they still count after `annotate` resumes.

        If the task was cutting a video, returns the new clips that it found before it failed.
        """
        uri = files.join(self._folders.failures, self.name, f"{pending.task.key}.json")
        attempts = [
            {"kind": failure.kind, "message": failure.message, "log": failure.log} for failure in pending.failures
        ]
        content = {"video": files.printable(pending.uri), "attempts": attempts}
        files.write_whole(uri, json.dumps(content, indent=1).encode())
        return self._read_first_clips([pending.task.key]) if pending.task.kind == "cut" else []

    def give_up(self, pending: PendingTask) -> bool:
        """Marks a video or clip as failed if it has no attempt left. Returns False if it may be tried again."""
        failures = pending.failures
        key = pending.task.key
        if not is_given_up(failures, self._fleet):
            return False

        self.failed[key] = f"{failures[-1].kind}: {failures[-1].message}"
        self.missing.discard(key)
        self._progress.add_reason("failed", files.printable(pending.uri), self.failed[key])
        if pending.task.kind == "cut":
            self._finish_cut(key, has_failed=True)
            self._rows[key][key] = _make_failed_row(self.entries[key], self.failed[key])
        return True

    def _read_failures(self) -> dict[str, list[Failure]]:
        folder = files.join(self._folders.failures, self.name)
        return {_file_name(uri).removesuffix(".json"): read_failures(uri) for uri in failure_files(folder)}


def _estimate_cut_fraction(entry: Entry, last: cut_list.ListedClip) -> float:
    """Estimates which fraction of a video or time range is cut, given its latest clip. It is 1 if implausible."""
    video = cut_list.read_span(last.uri, last.number).video
    reached = (last.row["last_frame"] + 1) / video.fps
    end = min(entry.end or math.inf, video.num_frames / video.fps)
    return (reached - entry.start) / (end - entry.start) if entry.start < reached < end else 1.0


def _make_failed_row(entry: Entry, reason: str) -> DraftRow:
    """Creates the index row of a video that could not be cut."""
    metadata = {"dataset": entry.dataset, "caption": entry.caption, "licence": entry.licence, "reason": reason}
    scores = {SCORE + name: score for name, score in entry.scores.items()}
    return {"clip_id": video_key(entry), "source": files.printable(entry.uri), **metadata, **scores}


def failure_files(folder: str) -> list[str]:
    """Lists the failure logs below a folder. Each video or clip that failed at least once has one."""
    return list(files.list_files(folder, (".json",))) if files.exists(folder) else []


def read_failures(uri: str) -> list[Failure]:
    """Reads the failed attempts of one video or clip."""
    return [Failure(**attempt) for attempt in json.loads(files.read_bytes(uri))["attempts"]]


def _file_name(uri: str) -> str:
    return uri.rpartition("/")[2]


def video_key(entry: Entry) -> str:
    """Returns the key that identifies a video in temporary files and failure logs, and in the index if it fails."""
    return digest(entry.uri) + entry.tag


def cut_uri(folder: str, key: str) -> str:
    return files.join(folder, f"{key}.cut.json")


def write_source_hash(folder: str, entry: Entry, sha256: str) -> None:
    files.write_whole(files.join(folder, f"{video_key(entry)}.sha256"), sha256.encode())


def read_source_hash(folder: str, entry: Entry) -> str | None:
    """Returns the SHA-256 that a video had when it was cut, or None."""
    try:
        return files.read_bytes(files.join(folder, f"{video_key(entry)}.sha256")).decode()
    except files.NotFound:
        return None


def clip_uri(folder: str, clip_id: str) -> str:
    return files.join(folder, f"{clip_id}.clip")


def remove_leftovers(folder: str, keep: Callable[[str], bool]) -> None:
    """Deletes the video cache, the temporary folder of each batch that `keep` rejects, and `folder` if it is empty."""
    if files.exists(folder):
        for batch in (name.strip("/") for name in files.list_folder(folder)):
            if batch == video_cache.FOLDER or (NAME.fullmatch(batch) and not keep(batch)):
                files.remove_folder(files.join(folder, batch))
        files.remove_empty(folder, up_to=os.path.dirname(folder))
