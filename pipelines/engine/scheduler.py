"""The scheduler: gives tasks to workers, commits shards, and tries again what failed, as `tasks.RULES` says. Nothing else does.

    while a batch is open:
        open batches while few tasks wait
        give each idle worker one task
        for each outcome:
            done     the task's file exists; a tar of which nothing is missing is packed
            failure  retry the task, quarantine its clip, or set it aside until the command is repeated

An attempt is recorded only after it has failed, so losing the scheduler or a machine costs no attempt.
"""

import contextlib
import itertools
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from ...shared import files
from ...shared.errors import InputError
from .backlog import Backlog
from .config import Fleet
from .journal import Journal
from .manifest import Shard
from .progress import Display, Progress
from .shard import FindRows, Folders, OpenShard, clip_uri
from .tars import Tars
from .tasks import (
    MAX_WAIT_S,
    RULES,
    Done,
    Failure,
    FailureKind,
    Outcome,
    Pending,
    Task,
    TaskKind,
    Worker,
    wait_before,
)
from .workers.pool import WorkerPool

T = TypeVar("T")

_POLL_S = 0.25
_CLIP_SEARCH_S = 2.0
"""The interval between searches for the first clips of videos that are still being cut, while no worker is idle."""
_MAX_OPEN_SHARDS = 64
_RECENT_TASKS = 50
"""The number of recent tasks to which `fleet.max_failure_share` applies."""
_MAX_REFUSED_VIDEOS = 1000
"""`annotate` stops after this many refusals in a row. It is large, because a folder may hold many files that are not videos."""
_RESUME = "{}; nothing is lost or marked failed: run the same command again to resume"
_ACTIVITY: dict[TaskKind, str] = {"cut": "cutting", "annotate": "annotating", "pack": "packing"}


class Scheduler:
    """Runs every task of one `annotate` command, in one thread."""

    def __init__(
        self,
        start_pool: Callable[[], WorkerPool],
        folders: Folders,
        fleet: Fleet,
        *,
        clip_bytes: int,
        progress: Progress,
        display: Display,
        journal: Journal,
        tars: Tars,
        find_rows: FindRows,
    ) -> None:
        """`clip_bytes` is the estimated memory for annotating one clip."""
        self._start_pool = start_pool
        self._folders = folders
        self._fleet = fleet
        self._clip_bytes = clip_bytes
        self._progress = progress
        self._display = display
        self._journal = journal
        self._tars = tars
        self._find_rows = find_rows
        self._pool: WorkerPool
        self._workers: Sequence[Worker] = ()
        self._open: dict[str, OpenShard] = {}
        self._backlog = Backlog(fleet.clips_per_shard)
        self._alone: list[Pending] = []
        """Tasks that need a machine to themselves."""
        self._paused: list[tuple[float, Callable[[], None]]] = []
        """The delayed retries: when each is due, and the function to call."""
        self._set_aside: list[str] = []
        """Why each task was set aside until the command is repeated: storage denies it, or it lost its machine every time."""
        self._running: dict[Future[Outcome], tuple[int, Pending | None]] = {}
        """The worker and task of each pending future. The task is None while the worker starts."""
        self._idle: set[int] = set()
        self._machines: dict[int, dict[str, Any]] = {}
        """Name and memory of the machine of each worker that has started."""
        self._storage_down_since: float | None = None
        self._failed_starts: Counter[tuple[FailureKind, int | None]] = Counter()
        """The failed starts since the last successful one, by kind. Those that a lost machine causes are also counted by worker."""
        self._recent_failures: deque[str] = deque(maxlen=_RECENT_TASKS)
        """For each of the last tasks, the kind of its failure, or "" if it did not fail."""
        self._refused_videos = 0
        self._looked = 0.0
        """The time of the last search for clips of videos that are still being cut."""

    def run(self, shards: Iterator[Shard]) -> None:
        """Works until every batch is committed. Without a batch, no worker is started.

        Raises InputError if too many tasks fail, and StorageError if storage stays unavailable.
        """
        first = next(shards, None)
        if first is None:
            return
        self._pool = self._start_pool()
        try:
            self._workers = self._pool.workers
            for worker in range(len(self._workers)):
                self._start_worker(worker)
            self._run_tasks(itertools.chain((first,), shards))
        finally:
            self._pool.close()

    def _run_tasks(self, shards: Iterator[Shard]) -> None:
        while True:
            self._open_shards(shards)
            if not self._open:
                return
            self._give_tasks()
            if not self._running and not self._paused:  # only tasks that were set aside are left
                raise files.StorageError(
                    _RESUME.format(self._set_aside[0]) + f" (waiting tasks: {len(self._set_aside)})"
                )
            if not self._running:  # all that is left waits for storage
                time.sleep(_POLL_S)
            for future in wait(self._running, _POLL_S, FIRST_COMPLETED).done:
                self._handle(*self._running.pop(future), future.result())
            self._update_display()

    # Choosing the next task

    def _open_shards(self, shards: Iterator[Shard]) -> None:
        """Opens batches until two tasks wait for each worker, or finished clips take too much disk."""
        while self._num_waiting() < 2 * len(self._workers) and self._has_room():
            self.retry_storage(self._tars.target.lock.check)
            shard = next(shards, None)
            if shard is None:
                return
            opened = OpenShard(shard, self._folders, self._fleet, self._clip_bytes, self._progress)
            tasks = self.retry_storage(partial(opened.open, self._find_rows))
            self._open[shard.name] = opened
            self._journal.write("opened", shard=shard.name, videos=len(shard.entries), tasks=len(tasks))
            self._add_tasks(opened, tasks)

    def _num_waiting(self) -> int:
        return self._backlog.count_urgent() + len(self._alone) + len(self._paused)

    def _has_room(self) -> bool:
        waiting_bytes = sum(shard.waiting_bytes for shard in self._open.values())
        has_room = len(self._open) < _MAX_OPEN_SHARDS and waiting_bytes < self._fleet.scratch_gib * 2**30
        return has_room or not self._open

    def _add_tasks(self, shard: OpenShard, tasks: list[Pending]) -> None:
        """Queues tasks of a batch, and the packing of its next tar once that tar's clips are finished."""
        for pending in (*tasks, *shard.pack_tasks(self._tars.has)):
            self._add_task(pending)
        if shard.is_finished:
            self.retry_storage(lambda: self._tars.finish(shard.name))
            del self._open[shard.name]
            self._progress.shards_committed += 1
            self._journal.write("committed", shard=shard.name)
            self.retry_storage(lambda: files.remove_folder(shard.folder))

    def _add_task(self, pending: Pending) -> None:
        (self._alone.append if pending.alone else self._backlog.add)(pending)

    def _give_tasks(self) -> None:
        """Gives each idle worker one task that it accepts and for which its machine has the memory."""
        now = time.monotonic()
        due = [retry for retry_at, retry in self._paused if retry_at <= now]
        self._paused = [paused for paused in self._paused if paused[0] > now]
        for retry in due:
            retry()
        self._add_first_clips(now)
        for worker in sorted(self._idle):
            if (pending := self._next_task(worker)) is not None:
                if pending.task.kind == "pack":
                    self.retry_storage(partial(self._tars.reserve, pending.task.key))
                self._idle.remove(worker)
                pending.began = now
                self._running[self._pool.submit(worker, pending.task)] = worker, pending

    def _add_first_clips(self, now: float) -> None:
        """Looks from time to time for clips of videos that are still being cut, and often if a worker waits for them."""
        pause = _POLL_S if self._idle else _CLIP_SEARCH_S
        if now - self._looked < pause:
            return
        self._looked = now
        cuts = [p.task for _, p in self._running.values() if p and p.task.kind == "cut" and now - p.began > pause]
        for shard, tasks in itertools.groupby(sorted(cuts, key=lambda task: task.shard), key=lambda task: task.shard):
            with contextlib.suppress(files.StorageError):  # the next search tries again
                self._add_tasks(self._open[shard], self._open[shard].add_first_clips([task.key for task in tasks]))

    def _next_task(self, worker: int) -> Pending | None:
        """The most urgent task. One that needs a machine to itself gets the largest one, as soon as no clip is annotated there."""
        kinds = self._workers[worker].kinds
        neighbors = self._neighbors(worker)
        if self._workers[worker].at_first and any(pending is None for _, pending in self._running.values()):
            kinds -= {"annotate"}  # for those that are loading their models
        if any(neighbor.alone for neighbor in neighbors):
            kinds -= {"annotate"}
        elif self._alone and self._is_on_largest(worker, self._alone[0].task.kind):
            if all(neighbor.task.kind != "annotate" for neighbor in neighbors):
                return self._alone.pop(0)
            kinds -= {"annotate"}
        return self._backlog.take(kinds, lambda task: self._fits(worker, task, neighbors))

    def _neighbors(self, worker: int) -> list[Pending]:
        """The tasks that run on the worker's machine."""
        node = self._machines[worker]["node"]
        return [
            pending for other, pending in self._running.values() if pending and self._machines[other]["node"] == node
        ]

    def _is_on_largest(self, worker: int, kind: TaskKind) -> bool:
        """Whether the worker accepts this kind of task, and none that does has a machine with more memory."""
        machines = {
            (machine["memory_gib"], machine["node"])
            for other, machine in self._machines.items()
            if kind in self._workers[other].kinds
        }
        own = self._machines[worker]
        return kind in self._workers[worker].kinds and (own["memory_gib"], own["node"]) == max(machines)

    def _fits(self, worker: int, task: Task, neighbors: list[Pending]) -> bool:
        """Whether the tasks on the worker's machine stay within its memory. One task always runs."""
        used = sum(neighbor.task.num_bytes for neighbor in neighbors)
        limit = (self._fleet.in_flight_gib or self._machines[worker]["memory_gib"] / 2) * 2**30
        return used == 0 or used + task.num_bytes <= limit

    # Outcomes

    def _handle(self, worker: int, pending: Pending | None, outcome: Outcome) -> None:
        if pending is None or (isinstance(outcome, Failure) and outcome.starting):
            if pending is not None:
                self._add_task(pending)
            self._handle_start(worker, outcome)
        elif isinstance(outcome, Done):
            self._idle.add(worker)
            self._storage_down_since = None
            self._display.trouble = ""
            self._finish(pending, outcome)
        else:
            self._handle_failure(worker, pending, outcome)

    def _handle_failure(self, worker: int, pending: Pending, failure: Failure) -> None:
        """Does what the rule for this kind of failure says."""
        rule = RULES[failure.kind]
        pending.alone = rule.alone
        if failure.kind == "storage":
            self._idle.add(worker)
            self._wait_for_storage(pending, failure.message)
        elif rule.blames:
            self._idle.add(worker)
            self._use_up_attempt(pending, failure)
        else:
            self._start_worker(worker)
            self._retry_lost(pending, failure)

    def _finish(self, pending: Pending, outcome: Done) -> None:
        task = pending.task
        value = outcome.value
        shard = self._open[task.shard]
        self._journal.write("done", task=task.kind, key=task.key, seconds=round(outcome.seconds, 3), **value)
        self._count_failure("")
        self._progress.add_time(task.kind, outcome)
        self._backlog.count_time(task.kind, outcome.seconds)
        self._display.say_once(value.get("notes", ()))
        if task.kind == "cut":
            self._refused_videos = 0
            self._add_tasks(shard, self.retry_storage(lambda: shard.add_clips(task.key)))
            if unused := value.get("unused"):
                self._progress.add_unused(pending.uri, unused)
        elif task.kind == "annotate":
            shard.finish_clip(task.key, value["bytes"], value["video_seconds"])
            self._add_tasks(shard, [])
        elif value["missing"]:
            self._add_tasks(shard, shard.finish_pack(value["missing"]))
        else:
            self.retry_storage(lambda: self._tars.commit(task.key, value["sha256"]))
            shard.finish_pack([])
            if not shard.is_finished:  # otherwise its whole folder goes
                packed = [
                    clip_uri(shard.folder, row["clip_id"]) for each in task.arguments["videos"] for row in each["rows"]
                ]
                self.retry_storage(lambda: files.for_each(files.remove, packed))
            self._add_tasks(shard, [])

    def _use_up_attempt(self, pending: Pending, failure: Failure) -> None:
        """Records the failure of a video or clip, and tries it again if it has an attempt left."""
        task = pending.task
        self._storage_down_since = pending.waits_since = None
        if task.kind == "pack":
            raise InputError(f"shard {task.key} cannot be packed: {failure.message}")
        shard = self._open[task.shard]
        if task.kind == "cut":  # clips that a long video gave before it failed are kept
            self._add_tasks(shard, self.retry_storage(lambda: shard.add_first_clips([task.key])))
        is_given_up = self.retry_storage(lambda: shard.record_failure(pending, failure))
        event = "failed" if failure.kind == "refused" else "quarantined" if is_given_up else "attempt failed"
        facts = {"kind": failure.kind, "message": failure.message, "video": files.printable(pending.uri)}
        self._journal.write(event, task=task.kind, key=task.key, **facts)
        self._add_tasks(shard, [] if is_given_up else [pending])
        self._count_failure("" if failure.kind == "refused" else failure.kind)
        self._refused_videos += task.kind == "cut" and failure.kind == "refused"
        if self._refused_videos >= _MAX_REFUSED_VIDEOS:
            raise InputError(f"the last {self._refused_videos} videos were refused; `worldreel status` says why")

    def _retry_lost(self, pending: Pending, failure: Failure) -> None:
        """Tries a task again that is not to blame, unless that happens every time."""
        rule = RULES[failure.kind]
        task = pending.task
        pending.blameless_failures[failure.kind] += 1
        times = pending.blameless_failures[failure.kind]
        self._journal.write("lost", task=task.kind, key=task.key, kind=failure.kind, message=failure.message)
        if rule.attempts is None or times < rule.attempts:
            self._later(wait_before(failure.kind, times), lambda: self._add_task(pending))
        elif rule.then:
            message = f"{failure.message}, {times} times"
            self._use_up_attempt(pending, replace(failure, kind=rule.then, message=message))
        else:
            self._set_aside.append(f"{failure.message}, {times} times")

    def _wait_for_storage(self, pending: Pending, message: str) -> None:
        """Pauses a task for which storage is unavailable.

        After `storage_patience_s` it stops `annotate`, or sets the task aside if storage works for others.
        """
        self._check_patience(message)
        now = time.monotonic()
        pending.waits_since = pending.waits_since or now
        if now - pending.waits_since > self._fleet.storage_patience_s:
            self._set_aside.append(message)
            return
        pending.blameless_failures["storage"] += 1
        self._later(wait_before("storage", pending.blameless_failures["storage"]), lambda: self._add_task(pending))

    def _check_patience(self, message: str) -> None:
        """Reports that storage is unavailable. Raises StorageError if nothing has succeeded for `storage_patience_s`."""
        now = time.monotonic()
        self._storage_down_since = self._storage_down_since or now
        self._report_storage_trouble(message)
        if now - self._storage_down_since > self._fleet.storage_patience_s:
            raise files.StorageError(_RESUME.format(message))

    def _later(self, seconds: float, action: Callable[[], None]) -> None:
        """Calls the action after about this many seconds, with jitter, so that waiting tasks do not all retry at once."""
        self._paused.append((time.monotonic() + seconds * random.uniform(0.5, 1.0), action))

    def _count_failure(self, kind: str) -> None:
        """Adds the kind of a task's failure ("": none). Stops `annotate` if one kind has too large a share of the last tasks."""
        self._recent_failures.append(kind)
        if len(self._recent_failures) < _RECENT_TASKS:
            return
        for worst, times in Counter(filter(None, self._recent_failures)).most_common(1):
            if times > self._fleet.max_failure_share * _RECENT_TASKS:
                raise InputError(
                    f"annotate aborted: {times} of the last {_RECENT_TASKS} tasks failed in the same way ({worst}); see "
                    "`worldreel status`, fix the cause, and resume with --retry quarantined"
                )

    # Workers

    def _start_worker(self, worker: int) -> None:
        self._machines.pop(worker, None)
        self._running[self._pool.start(worker)] = worker, None

    def _handle_start(self, worker: int, outcome: Outcome) -> None:
        """Marks a started worker as idle. After a failed start it starts the worker again, or raises if that keeps failing."""
        if isinstance(outcome, Done):
            self._failed_starts.clear()
            self._machines[worker] = outcome.value
            self._idle.add(worker)
            self._journal.write("worker started", worker=worker, **outcome.value)
            return
        self._journal.write("worker not started", worker=worker, kind=outcome.kind, message=outcome.message)
        cause = outcome.kind, None if RULES[outcome.kind].blames else worker
        self._failed_starts[cause] += 1
        times = self._failed_starts[cause]
        if outcome.kind == "storage":
            self._check_patience(outcome.message)
        elif times >= RULES[outcome.kind].starts:
            why = f"a worker cannot start: {outcome.message} {outcome.log}".rstrip()
            raise InputError(outcome.message if outcome.kind == "refused" else why)
        self._later(wait_before(outcome.kind, times), lambda: self._start_worker(worker))

    # Storage and display

    def retry_storage(self, action: Callable[[], T]) -> T:
        """Calls a function that uses storage, again and again while storage is unavailable."""
        began = time.monotonic()
        pause = 1.0
        while True:
            try:
                return action()
            except files.StorageError as error:
                if time.monotonic() - began > self._fleet.storage_patience_s:
                    raise files.StorageError(_RESUME.format(error)) from None
                self._report_storage_trouble(str(error))
                self._update_display()
            time.sleep(pause)
            pause = min(2 * pause, MAX_WAIT_S)

    def _report_storage_trouble(self, message: str) -> None:
        self._journal.write("storage unavailable", message=message)
        self._display.trouble = f"storage is unavailable, retrying: {message}"

    def _update_display(self) -> None:
        tasks = [pending for _, pending in self._running.values() if pending]
        doing = [f"{_ACTIVITY[p.task.kind]} {p.uri.rpartition('/')[2] or p.task.shard}" for p in tasks]
        self._display.update(self._progress, doing, len(self._workers))
