"""A shard that is worked on, and its artifacts: a file with the list of clips of each cut video, and a file for each finished clip.

They are written whole or not at all, and are the state of a run: a clip is finished if its artifact exists or its shard is
committed.
"""

import json
import os
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import yaml

from annotate.ingest import cut_list
from pipelines.engine.config import Fleet
from pipelines.engine.manifest import Shard
from pipelines.engine.progress import Progress
from pipelines.engine.tasks import TIME_LIMITS, Failure, Pending, Task, TaskKind, is_given_up
from pipelines.sources import Entry
from shared import files
from shared.config import digest

_CUT_BYTES = 512 << 20
"""Memory for a decoder and the few frames that it holds at once."""
_PACK_BYTES = 256 << 20


@dataclass(frozen=True, kw_only=True)
class Folders:
    """Folders of a run."""

    out: str
    artifacts: str

    @property
    def shards(self) -> str:
        return files.join(self.out, "shards")

    @property
    def failures(self) -> str:
        return files.join(self.out, "failures")


def artifacts_folder(out: str, scratch: str | None, *, on_cluster: bool) -> str:
    """The folder where finished clips of a run wait for their shard. `scratch` is the recipe's `fleet.scratch`."""
    if scratch is not None:
        return files.join(scratch, digest(out))
    if on_cluster or not files.is_remote(out):
        return files.join(out, "artifacts")
    # not in the shared temporary folder, where other users could plant files
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "worldreel"
    with files.explain_errors(cache, "write"):
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    return str(cache / digest(out))


def artifacts_folders(out: str) -> list[str]:
    """The folders in which the run in OUT may have left artifacts, on one machine or on a cluster."""
    uri = files.join(out, "recipe.yaml")
    scratch = yaml.safe_load(files.read_bytes(uri)).get("fleet", {}).get("scratch") if files.exists(uri) else None
    return sorted({artifacts_folder(out, scratch, on_cluster=on_cluster) for on_cluster in (False, True)})


def find_waiting(folder: str, clip_id: str | None) -> str | None:
    """The uri of a finished clip that waits in this folder: the one with this id, or any."""
    waiting = files.list_files(folder, (".clip",)) if files.exists(folder) else ()
    return next((uri for uri in waiting if clip_id is None or _name(uri) == f"{clip_id}.clip"), None)


class OpenShard:
    """One shard from its first task to its commit."""

    def __init__(self, shard: Shard, folders: Folders, fleet: Fleet, clip_bytes: int, progress: Progress) -> None:
        """`clip_bytes` is the estimated memory for annotating one clip. Everything found or done is counted in `progress`."""
        self.name, self._folders, self._fleet, self._clip_bytes = shard.name, folders, fleet, clip_bytes
        self._progress = progress
        self.folder = files.join(folders.artifacts, shard.name)
        self.entries: dict[str, Entry] = {video_key(entry): entry for entry in shard.entries}
        self.missing: set[str] = set()
        """Keys of videos and clips that are neither finished nor given up."""
        self.failed: dict[str, str] = {}
        """Why videos and clips are given up, by key."""
        self.waiting_bytes = 0
        """The size of the finished clips."""
        self._clips: dict[str, tuple[str, str, int]] = {}
        """For each clip ID: the key of its video, the file that describes it, and its index in the list of that video's clips."""
        self._num_clips: Counter[str] = Counter()
        """How many clips of each video are known, by its key."""
        self._sizes: dict[str, int] = {}
        """Bytes of the artifacts that earlier runs left, by file name."""
        self._failures: dict[str, list[Failure]] = {}
        """The failures from before the run was resumed, by key."""

    def open(self) -> list[Pending]:
        """Reads what earlier runs left, and returns the tasks that remain."""
        files.sweep(self.folder)
        self._sizes, self._failures = files.sizes(self.folder), self._read_failures()
        uris = {key: cut_uri(self.folder, key) for key in self.entries}
        given_up = {key for key in uris if is_given_up(self._failures.get(key, []), self._fleet)}
        # everything is read before anything is counted, because the scheduler calls again if storage is unavailable
        lists = {key: cut_list.read(uri) for key, uri in uris.items() if _name(uri) in self._sizes}
        lists |= {key: list(cut_list.read_begun(uris[key])) for key in given_up}
        for name in self._sizes:  # lists that were begun: the videos may have been replaced since
            if (key := name.partition(".cut.json.")[0]) != name and key not in lists:
                files.remove(files.join(self.folder, name))
        tasks: list[Pending] = []
        for key, entry in self.entries.items():
            tasks += self._add_clips(key, lists.get(key, []))
            if key in lists and key not in given_up:
                self._finish_cut(key)
            else:
                arguments = {"entry": asdict(entry), "to": uris[key], "out": self._folders.out}
                tasks += self._add_task("cut", key, arguments, entry)
        return tasks

    def add_first_clips(self, keys: list[str]) -> list[Pending]:
        """Tasks for the clips that are listed so far of videos that are still being cut."""
        names, tasks = set(files.sizes(self.folder)), []
        for key in keys:
            uri, since = cut_uri(self.folder, key), self._num_clips[key]
            if cut_list.has_begun(uri, since, names):
                tasks += self._add_clips(key, list(cut_list.read_begun(uri, since)))
        return tasks

    def add_clips(self, key: str) -> list[Pending]:
        """Tasks for the clips of a video that has just been cut."""
        tasks = self._add_clips(key, cut_list.read(cut_uri(self.folder, key), self._num_clips[key]))
        self._finish_cut(key)
        return tasks

    def _finish_cut(self, key: str) -> None:
        self.missing.discard(key)
        self._progress.videos_cut += 1

    def _add_clips(self, key: str, clips: list[cut_list.Listed]) -> list[Pending]:
        self._num_clips[key] += len(clips)
        self._progress.clips_found += len(clips)
        tasks: list[Pending] = []
        for clip in clips:
            self._clips[clip.clip_id] = key, clip.uri, clip.number
            if clip.reason:
                self._progress.add_reason("screened", clip.row["source"], clip.reason)
            uri = clip_uri(self.folder, clip.clip_id)
            if size := self._sizes.get(_name(uri), 0):
                self.finish_clip(clip.clip_id, size, clip.row["num_frames"] / clip.row["fps"])
            elif not clip.reason:
                tasks += self._add_clip(clip.clip_id)
        return tasks

    def _add_clip(self, clip_id: str) -> list[Pending]:
        key, uri, number = self._clips[clip_id]
        entry = self.entries[key]
        arguments = {
            "entry": asdict(entry),
            "cut_uri": uri,
            "number": number,
            "to": clip_uri(self.folder, clip_id),
        }
        return self._add_task("annotate", clip_id, arguments, entry)

    def _add_task(self, kind: TaskKind, key: str, arguments: dict[str, Any], entry: Entry) -> list[Pending]:
        """The task, unless earlier runs used up its attempts."""
        pending = Pending(task=self._task(kind, key, arguments), uri=entry.uri, failures=self._failures.get(key, []))
        if self._give_up(pending):
            return []
        self.missing.add(key)
        return [pending]

    def _task(self, kind: TaskKind, key: str, arguments: dict[str, Any]) -> Task:
        timeout_s = getattr(self._fleet, TIME_LIMITS[kind])
        num_bytes = {"cut": _CUT_BYTES, "annotate": self._clip_bytes, "pack": _PACK_BYTES}[kind]
        return Task(kind=kind, key=key, shard=self.name, arguments=arguments, timeout_s=timeout_s, num_bytes=num_bytes)

    def finish_clip(self, clip_id: str, num_bytes: int, video_seconds: float) -> None:
        """Call it when the clip's artifact is written."""
        self.missing.discard(clip_id)
        self.waiting_bytes += num_bytes
        self._progress.annotated += 1
        self._progress.video_seconds += video_seconds

    def redo_clip(self, clip_id: str) -> list[Pending]:
        """Tasks for a finished clip whose artifact has vanished or is damaged."""
        self._progress.annotated -= 1
        return self._add_clip(clip_id)

    def pack_task(self) -> Pending:
        """The task that writes the shard. None of its clips may be missing."""
        arguments = {
            "name": self.name,
            "folder": self.folder,
            "shards_uri": self._folders.shards,
            "videos": [asdict(entry) for entry in self.entries.values()],
            "failed": self.failed,
            "clips_per_shard": self._fleet.clips_per_shard,
        }
        return Pending(task=self._task("pack", self.name, arguments), uri=self.name)

    def record_failure(self, pending: Pending, failure: Failure) -> bool:
        """Records a failed attempt. True if it was the last one: the video or clip is given up."""
        failures = [*pending.failures, failure]
        uri = files.join(self._folders.failures, self.name, f"{pending.task.key}.json")
        attempts = [{"kind": each.kind, "message": each.message, "log": each.log} for each in failures]
        content = {"video": files.printable(pending.uri), "attempts": attempts}
        files.write_whole(uri, json.dumps(content, indent=1).encode())
        pending.failures = failures
        return self._give_up(pending)

    def _give_up(self, pending: Pending) -> bool:
        """Gives up a video or clip that has no attempt left. False if it may be tried again."""
        failures, key = pending.failures, pending.task.key
        if not is_given_up(failures, self._fleet):
            return False
        self.failed[key] = f"{failures[-1].kind}: {failures[-1].message}"
        self.missing.discard(key)
        self._progress.add_reason("failed", files.printable(pending.uri), self.failed[key])
        self._progress.videos_failed += pending.task.kind == "cut"
        return True

    def _read_failures(self) -> dict[str, list[Failure]]:
        folder = files.join(self._folders.failures, self.name)
        return {_name(uri).removesuffix(".json"): read_failures(uri) for uri in failure_files(folder)}


def failure_files(folder: str) -> list[str]:
    """Uris of the failure files below a folder, one for each video or clip that failed at least once."""
    return list(files.list_files(folder, (".json",))) if files.exists(folder) else []


def read_failures(uri: str) -> list[Failure]:
    """The failed attempts of one video or clip."""
    return [Failure(**attempt) for attempt in json.loads(files.read_bytes(uri))["attempts"]]


def _name(uri: str) -> str:
    return uri.rpartition("/")[2]


def video_key(entry: Entry) -> str:
    """Names a video in artifacts and failures, and in the index if it fails. Hexadecimal, as clip ids are."""
    return digest(entry.uri) + entry.tag


def cut_uri(folder: str, key: str) -> str:
    return files.join(folder, f"{key}.cut.json")


def write_source_hash(folder: str, entry: Entry, sha256: str) -> None:
    """Records which bytes a video had when it was cut."""
    files.write_whole(files.join(folder, f"{video_key(entry)}.sha256"), sha256.encode())


def read_source_hash(folder: str, entry: Entry) -> str | None:
    """What `write_source_hash` recorded, if anything."""
    try:
        return files.read_bytes(files.join(folder, f"{video_key(entry)}.sha256")).decode()
    except files.NotFound:
        return None


def clip_uri(folder: str, clip_id: str) -> str:
    return files.join(folder, f"{clip_id}.clip")


def remove_all(folder: str) -> None:
    """Removes the artifacts of a committed shard. If it is interrupted, `remove_leftovers` removes the rest."""
    files.remove_folder(folder)


def remove_leftovers(folder: str, committed: set[str]) -> None:
    """Removes artifacts of committed shards that a killed run left, and the folder if it is empty."""
    if files.exists(folder):
        shards = {name.strip("/") for name in files.list_folder(folder)}
        for shard in sorted(shards & committed):
            remove_all(files.join(folder, shard))
        if not files.is_remote(folder) and not os.listdir(folder):
            os.rmdir(folder)
