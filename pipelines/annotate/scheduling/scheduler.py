"""The scheduler of `annotate` gives tasks to workers, commits shards, and retries failures as `tasks.RULES` says.

    while a batch is open:
        open batches while few tasks wait
        give each idle worker one task
        for each outcome:
            done     the task's file exists; a tar of which nothing is missing is packed
            failure  retry the task, quarantine its clip, or set it aside until the command is repeated

An attempt is recorded only after it has failed, so losing the scheduler or a machine costs no attempt.
"""

import copy
import math
import random
import sched
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from ....shared import files
from ....shared.errors import InputError
from ....shared.process import heartbeat
from ...dataset.batch import FindRows, FirstClips, Folders, OpenBatch, SavedBatchState
from ...dataset.journal import Journal
from ...dataset.manifest import VideoBatch
from ...dataset.progress import Progress, describe_left_out
from ...dataset.tars import Tars
from ...engine.config import Fleet
from ...engine.tasks import RULES, Device, Done, Failure, FailureKind, Outcome, PendingTask, TaskKind, wait_before
from ...engine.workers.pool import InlinePool, WorkerPool
from .background import RESUME, Background
from .commits import Commits
from .display import Display
from .first_ranges import FirstRanges
from .placement import Placement

_POLL_S = 0.25
"""The interval between periodic checks, which visit every machine or batch and are too slow to follow each task."""
_CLIP_SEARCH_S = 2.0
"""The interval between searches for the first clips of videos that are still being cut, while no worker is idle."""
_MAX_SEARCHES = 8
"""The number of batches in which first clips are searched at once."""
_REPORT_S = 15.0
"""The interval between updates of the progress in the dataset folder."""
_LEFT_OUT_S = 600.0
"""The workers of a device that is left out are started again after this long, because it may have been repaired."""
_INTERRUPTED_S = 5.0
"""How long an interrupted command waits for its requests to storage."""
_MAX_OPEN_BATCHES = 64
_OPEN_VIDEOS_PER_WORKER = 4
"""A large fleet may have more open batches: as many as give each worker this many videos."""
_RECENT_TASKS = 50
"""The number of recent tasks to which `fleet.max_failure_share` applies."""
_MAX_REFUSED_VIDEOS = 1000
"""`annotate` stops after this many unusable videos in a row. A folder may hold many files that are not videos."""
_ACTIVITY: dict[TaskKind, str] = {"cut": "cutting", "annotate": "labeling", "pack": "packing"}


class Scheduler:
    """Distributes the work of `annotate` to workers: cutting videos into clips, labeling them, and packing shards.

    It also retries failed tasks. Its event loop runs in one thread, and storage I/O happens in the background.
    """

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
        on_cluster: bool,
    ) -> None:
        """Prepares the scheduler that hands out cutting, labeling and packing tasks. No worker is started yet.

        Args:
            start_pool: Creates the worker pool, once there is work for it.
            clip_bytes: The estimated memory for labeling one clip.
            find_rows: Returns the index rows that existing shards have of a video.
        """
        self._start_pool = start_pool
        self._folders = folders
        self._fleet = fleet
        self._clip_bytes = clip_bytes
        self._progress = progress
        self._display = display
        self._journal = journal
        self._tars = tars
        self._find_rows = find_rows
        self.background = Background(fleet.storage_patience_s, self._report_storage_trouble)
        self._commits = Commits(tars, self.background)
        self._placement = Placement(fleet, on_cluster=on_cluster)
        self._pool: WorkerPool | None = None

        self._batches: Iterator[VideoBatch] | None = None
        """The batches that are not opened yet. It is None while the next one is fetched, and after the last."""
        self._open: dict[str, OpenBatch] = {}
        self._opening_videos = 0
        """The number of videos in the open batches whose saved progress is still being read."""
        self._scratch_bytes = 0
        self._max_scratch_bytes = math.inf if files.is_remote(folders.artifacts) else fleet.scratch_gib * 2**30

        self._timers = sched.scheduler(delayfunc=lambda _: None)
        self._num_paused = 0
        """The number of tasks and starts that wait for their delayed retry."""
        self._set_aside: list[str] = []
        """Why each task waits until the command is repeated: storage denies it, or it keeps losing its worker."""
        self._doing: dict[int, str] = {}
        """A phrase for each busy worker."""
        self._cutting = set[PendingTask]()
        self._first_ranges = FirstRanges()
        self._searched = set[str]()
        """The batches in which first clips are being searched."""
        self._left_out: dict[TaskKind, str] = {}
        """For each kind of task, the device that was last left out of it, and why."""
        self._storage_down_since: float | None = None
        self._failed_starts: Counter[tuple[FailureKind, int | None]] = Counter()
        """The failed starts in a row, by kind, and by worker if its device may be their cause."""
        self._failed_loads = Counter[int]()
        """For each worker, the tasks in a row for which it could not load its models, though it had started."""
        self._recent_failures: deque[str] = deque(maxlen=_RECENT_TASKS)
        """For each of the last tasks, the kind of its failure, or "" if it did not fail."""
        self._refused_videos = 0
        self._searched_at = 0.0
        """The time of the last search for clips of videos that are still being cut."""
        self._report_due = 0.0

    def run(self, batches: Iterator[VideoBatch]) -> None:
        """Cuts, labels and packs all these batches of videos. If there is nothing to do, no worker is started.

        Raises InputError if too many tasks fail, and StorageError if storage stays unavailable.
        """
        self._batches = batches
        close_timeout_s = None
        try:
            self._write_reports()
            self._run_periodic_checks()
            while self._open or self._batches is not None or self.background.is_busy:
                self._step()
        except KeyboardInterrupt:
            close_timeout_s = _INTERRUPTED_S
            raise
        finally:
            heartbeat.on_stage = None
            if self._pool is not None:
                self._pool.close()
            self.background.close(close_timeout_s)

    def _step(self) -> None:
        """Runs one iteration of the event loop: fetches videos, gives tasks to idle workers, and handles results."""
        self._timers.run(blocking=False)
        for action in (self._fetch_batch, self._dispatch_tasks):
            # a single worker waits for storage, so that it does its tasks in the order of their priority
            if len(self._placement.workers) > 1 or not self.background.is_busy:
                action()

        if self._is_idle():
            self._placement.reconsider()
            self._dispatch_tasks()
        if self._is_idle():  # only tasks that were set aside are left
            self._check_workers()
            raise files.StorageError(RESUME.format(self._set_aside[0]) + f" (waiting tasks: {len(self._set_aside)})")

        self.background.poll(_POLL_S)
        if self._pool is not None or self._display.trouble:
            self._show_progress()

    def _is_idle(self) -> bool:
        return not (self._doing or self._num_paused or self._placement.is_starting or self.background.is_busy)

    def _run_periodic_checks(self) -> None:
        """Updates the disk usage, looks for new clips, checks the workers, and schedules its own next call."""
        self._scratch_bytes = sum(batch.waiting_bytes for batch in self._open.values())
        self._placement.reconsider()
        self._search_first_clips()
        self._check_workers()
        self._timers.enter(_POLL_S, 0, self._run_periodic_checks)

    # Batches and their tasks

    def _fetch_batch(self) -> None:
        """Fetches the next batch of videos in the background, unless enough tasks wait or the scratch disk is full."""
        num_workers = len(self._placement.workers)
        num_waiting = self._placement.count_waiting() + self._num_paused + self._opening_videos
        max_open = max(_MAX_OPEN_BATCHES, _OPEN_VIDEOS_PER_WORKER * num_workers / self._fleet.videos_per_shard)
        is_needed = not self._open or (len(self._open) < max_open and num_waiting < 2 * num_workers)
        if self._batches is None or not is_needed:
            return

        if self._open and self._scratch_bytes >= self._max_scratch_bytes:
            if not num_waiting and len(self._doing) < len(self._placement.machine_of):
                full = f"finished clips take {self._fleet.scratch_gib:g} GiB in {self._folders.artifacts}"
                self._display.warn_once(
                    [f"Workers are idle, because {full}. If that disk has more room, raise fleet.scratch_gib."]
                )
            return

        batches = self._batches
        self._batches = None
        self.background.run(lambda: next(batches, None), partial(self._open_batch, batches), retries=False)

    def _open_batch(self, remaining_batches: Iterator[VideoBatch], batch: VideoBatch | None) -> None:
        """Starts work on a batch of videos: reads its saved progress in the background, then queues its tasks.

        The first batch that has work left also starts the workers.
        """
        if batch is None:
            return
        self._batches = remaining_batches
        opened = self._open[batch.name] = OpenBatch(batch, self._folders, self._fleet, self._clip_bytes, self._progress)
        self._opening_videos += len(batch.entries)

        def check_lock_and_read() -> SavedBatchState:
            self._tars.target.lock.check()
            return opened.read_saved_state(self._find_rows)

        def queue_tasks(saved_state: SavedBatchState) -> None:
            self._opening_videos -= len(batch.entries)
            tasks = opened.open(saved_state)
            self._journal.write("opened", shard=batch.name, videos=len(batch.entries), tasks=len(tasks))
            if self._pool is None and not opened.is_finished:
                self._start_workers()
            self._add_tasks(opened, tasks)

        self.background.run(check_lock_and_read, queue_tasks)

    def _add_tasks(self, batch: OpenBatch, tasks: list[PendingTask]) -> None:
        """Queues tasks for a batch of videos, plus a task to pack its next shard if that shard's clips are ready.

        If the batch has no work left, it is recorded as finished.
        """
        for pending in tasks:
            if not self._first_ranges.hold_back(pending):
                self._placement.add(pending)
        for pending in batch.pack_tasks(self._tars.has):
            self._commits.reserve(pending.task.key, partial(self._placement.add, pending))
        if batch.is_finished:
            self._commits.finish(batch.name, partial(self._close_batch, batch))

    def _queue_other_ranges(self, ended: PendingTask) -> None:
        for pending in self._first_ranges.release(ended):
            self._placement.add(pending)

    def _close_batch(self, batch: OpenBatch) -> None:
        del self._open[batch.name]
        self._progress.shards_committed += 1
        self._journal.write("committed", shard=batch.name)
        self.background.run(lambda: files.remove_folder(batch.folder))

    def _dispatch_tasks(self) -> None:
        """Submits waiting tasks to idle workers, and registers a callback for each outcome."""
        for worker, pending in self._placement.assign():
            assert self._pool is not None
            task = pending.task
            pending.began = time.monotonic()
            subject = "a shard" if task.kind == "pack" else pending.uri.rpartition("/")[2] or "a video"
            activity = f"clip {task.arguments['number'] + 1} of" if task.kind == "annotate" else _ACTIVITY[task.kind]
            self._doing[worker] = f"{activity} {subject}"
            if task.kind == "cut":
                self._cutting.add(pending)
            self.background.watch(self._pool.submit(worker, task), partial(self._handle_outcome, worker, pending))

    def _search_first_clips(self) -> None:
        """Polls storage for clips of videos that are still being cut, so that their labeling can start early.

        It polls more often while a worker is idle.
        """
        now = time.monotonic()
        interval_s = _POLL_S if len(self._doing) < len(self._placement.machine_of) else _CLIP_SEARCH_S
        if now - self._searched_at < interval_s:
            return
        self._searched_at = now

        videos_by_batch: dict[str, list[str]] = {}
        for pending in self._cutting:
            if now - pending.began > interval_s and pending.task.batch not in self._searched:
                videos_by_batch.setdefault(pending.task.batch, []).append(pending.task.key)

        num_searches = min(len(videos_by_batch), _MAX_SEARCHES - len(self._searched))
        for name in random.sample(list(videos_by_batch), num_searches):
            self._searched.add(name)
            batch = self._open[name]
            self.background.run(
                partial(batch.find_first_clips, videos_by_batch[name]), partial(self._add_first_clips, batch)
            )

    def _add_first_clips(self, batch: OpenBatch, first_clips: list[FirstClips]) -> None:
        self._searched.remove(batch.name)
        for pending in batch.add_first_clips(first_clips):
            self._placement.add(pending)

    # Outcomes

    def _handle_outcome(self, worker: int, pending: PendingTask, outcome: Outcome) -> None:
        """Frees a worker after its task, and handles the task's success or failure, or a failure to load the models."""
        del self._doing[worker]
        self._cutting.discard(pending)
        self._placement.release(worker, pending)

        if isinstance(outcome, Done):
            self._storage_down_since = None
            self._display.trouble = ""
            if pending.task.kind == "annotate":
                del self._failed_loads[worker]
            self._exclude_faulty_devices(worker, pending)
            self._handle_success(pending, outcome)
        elif outcome.starting:
            self._failed_loads[worker] += RULES[outcome.kind].blames
            self._placement.add(pending)
            self._handle_start(worker, outcome)
        else:
            self._handle_failure(worker, pending, outcome)

    def _handle_failure(self, worker: int, pending: PendingTask, failure: Failure) -> None:
        """Applies the retry policy to a failed task.

        If the worker's machine or GPU may be the cause, the task is tried elsewhere without using up an attempt.
        """
        retry_policy = RULES[failure.kind]
        task = pending.task
        machine = self._placement.machine_of[worker]
        device = self._placement.device_of(worker, task.kind)

        # Unless this attempt counts against the task (`is_decisive`), suspect the hardware.
        if not pending.is_decisive and failure.kind != "vanished":
            pending.failed_on[device] = time.monotonic(), failure
            if self._placement.health[task.kind].is_faulty(device):
                self._exclude_device(device, task.kind, failure)

        # After a lack of memory, the retry may get a machine or a GPU to itself.
        pending.alone = retry_policy.alone and (pending.is_decisive or not retry_policy.blames)
        pending.needs_only_gpu = failure.is_gpu_full
        if failure.kind == "storage":
            self._wait_for_storage(pending, failure.message)
        elif not retry_policy.blames:  # the worker was killed or lost through no fault of the task
            if worker in machine.idle:
                self._start_worker(worker)
            self._retry_lost(pending, failure)
        elif pending.is_decisive:
            self._use_up_attempt(pending, failure)
        else:
            facts = {**device._asdict(), "kind": failure.kind, "message": failure.message}
            self._journal.write("tried elsewhere", task=task.kind, key=task.key, **facts, log=failure.log)
            self._placement.add(pending)

    def _handle_success(self, pending: PendingTask, outcome: Done) -> None:
        """Logs a successful task, and schedules the work that follows from it.

        A video's new clips get labeled, labeled clips get packed into a shard, and a packed shard is added to the
        dataset.
        """
        task = pending.task
        value = outcome.value
        batch = self._open[task.batch]
        facts: dict[str, Any] = {name: fact for name, fact in value.items() if name not in ("clips", "sums")}
        self._journal.write("done", task=task.kind, key=task.key, seconds=round(outcome.seconds, 3), **facts)
        self._track_failure_rate("")
        self._progress.add_time(task.kind, outcome)
        self._placement.backlog.count_time(task.kind, outcome.seconds)
        self._display.warn_once(value.get("notes", ()))

        if task.kind == "cut":
            self._queue_other_ranges(pending)
            self._refused_videos = 0
            self._display.report_crop(value["clips"])
            self._add_tasks(batch, batch.add_clips(task.key, value["clips"]))
            if unused := value.get("unused"):
                self._progress.add_unused(pending.uri, unused)
        elif task.kind == "annotate":
            batch.finish_clip(task.key, value["bytes"], value["video_seconds"])
            self._add_tasks(batch, [])
        elif value["missing"]:
            self._finish_pack(batch, value["missing"])
        else:
            self._commits.add_tar(task.key, value["sha256"], value["sums"], partial(self._finish_pack, batch, []))

    def _finish_pack(self, batch: OpenBatch, damaged: list[str]) -> None:
        self._add_tasks(batch, batch.finish_pack(damaged))

    def _use_up_attempt(self, pending: PendingTask, failure: Failure) -> None:
        """Counts a failure against a task's retry limit, saves it, and then retries the task or gives up on it.

        If the task was to pack a shard, it raises InputError instead, which stops the job.
        """
        self._storage_down_since = pending.waits_since = None
        if pending.task.kind == "pack":
            raise InputError(f"shard {pending.task.key} cannot be packed: {failure.message}")
        batch = self._open[pending.task.batch]
        pending.failures = [*pending.failures, failure]
        self.background.run(partial(batch.record_failures, pending), partial(self._retry_or_give_up, batch, pending))

    def _retry_or_give_up(self, batch: OpenBatch, pending: PendingTask, first_clips: list[FirstClips]) -> None:
        """Queues a failed task again, or marks its video or clip as failed if it has no attempt left.

        `first_clips` has the clips that a video gave before its cutting failed. They are still labeled. Raises
        InputError if too many recent tasks have failed.
        """
        task = pending.task
        failure = pending.failures[-1]
        tasks = batch.add_first_clips(first_clips)
        is_given_up = batch.give_up(pending)
        if is_given_up:
            self._queue_other_ranges(pending)

        if failure.kind == "refused":
            event = "failed"
        elif is_given_up:
            event = "quarantined"
        else:
            event = "attempt failed"
        facts = {"kind": failure.kind, "message": failure.message, "video": files.printable(pending.uri)}
        self._journal.write(event, task=task.kind, key=task.key, **facts)
        self._add_tasks(batch, tasks if is_given_up else [*tasks, pending])

        self._track_failure_rate("" if failure.kind == "refused" else failure.kind)
        self._refused_videos += task.kind == "cut" and failure.kind == "refused"
        if self._refused_videos >= _MAX_REFUSED_VIDEOS:
            raise InputError(
                f"stopped because {self._refused_videos} videos in a row could not be read. "
                "Run `worldreel status` on the dataset folder to see why."
            )

    def _retry_lost(self, pending: PendingTask, failure: Failure) -> None:
        """Retries a task after a delay, when its worker was killed or lost through no fault of the task.

        If that keeps happening, the kind of failure decides: the task is either treated as having crashed, or left for
        the next run of `annotate`.
        """
        retry_policy = RULES[failure.kind]
        task = pending.task
        pending.blameless_failures[failure.kind] += 1
        num_failures = pending.blameless_failures[failure.kind]
        self._journal.write("lost", task=task.kind, key=task.key, kind=failure.kind, message=failure.message)

        if retry_policy.attempts is None or num_failures < retry_policy.attempts:
            self._call_later(wait_before(failure.kind, num_failures), lambda: self._placement.add(pending))
        elif retry_policy.then:
            message = f"{failure.message}, {num_failures} times"
            self._use_up_attempt(pending, replace(failure, kind=retry_policy.then, message=message))
        else:
            self._set_aside.append(f"{failure.message}, {num_failures} times")

    def _wait_for_storage(self, pending: PendingTask, message: str) -> None:
        """Retries a task with backoff after a storage error, for up to `fleet.storage_patience_s` seconds.

        A longer outage raises StorageError. If storage keeps failing for this task alone, the task is left for the next
        run of `annotate`.
        """
        self._check_patience(message)
        now = time.monotonic()
        pending.waits_since = pending.waits_since or now
        if now - pending.waits_since > self._fleet.storage_patience_s:
            self._set_aside.append(message)
            return
        pending.blameless_failures["storage"] += 1
        self._call_later(
            wait_before("storage", pending.blameless_failures["storage"]), lambda: self._placement.add(pending)
        )

    def _check_patience(self, message: str) -> None:
        """Reports a storage outage, and raises StorageError once it has outlasted `fleet.storage_patience_s`."""
        now = time.monotonic()
        self._storage_down_since = self._storage_down_since or now
        self._report_storage_trouble(message)
        if now - self._storage_down_since > self._fleet.storage_patience_s:
            raise files.StorageError(RESUME.format(message))

    def _call_later(self, seconds: float, action: Callable[[], None]) -> None:
        """Calls `action` after a random 50 to 100 % of `seconds`, so that waiting tasks do not all retry at once."""

        def resume() -> None:
            self._num_paused -= 1
            action()

        self._num_paused += 1
        self._timers.enter(seconds * random.uniform(0.5, 1.0), 0, resume)

    def _track_failure_rate(self, kind: str) -> None:
        """Records a task's kind of failure ("" for none), and stops the job if too many recent tasks failed alike."""
        self._recent_failures.append(kind)
        if len(self._recent_failures) < _RECENT_TASKS:
            return

        failure_counts = Counter(filter(None, self._recent_failures))
        if failure_counts:
            ((cause, count),) = failure_counts.most_common(1)
            if count > self._fleet.max_failure_share * _RECENT_TASKS:
                raise InputError(
                    f"stopped because {count} of the last {_RECENT_TASKS} tasks failed in the same way ({cause}). Run "
                    "`worldreel status` on the dataset folder to see the errors. Fix their cause, then repeat this "
                    "command with `--retry quarantined`."
                )

    # Workers and devices

    def _start_workers(self) -> None:
        self._pool = self._start_pool()
        if isinstance(self._pool, InlinePool):  # its tasks block the event loop
            heartbeat.on_stage = self._show_progress
        self._placement.set_workers(self._pool.workers)
        for worker in range(len(self._pool.workers)):
            self._start_worker(worker)

    def _start_worker(self, worker: int) -> None:
        assert self._pool is not None
        self._placement.expect(worker)
        self.background.watch(self._pool.start(worker), partial(self._handle_start, worker))

    def _handle_start(self, worker: int, outcome: Outcome) -> None:
        """Makes a worker that has started available for tasks, or restarts one that failed to start.

        Once the worker has no attempt left, it is excluded if its machine or GPU may be faulty. Otherwise, an error
        stops the whole job.
        """
        if isinstance(outcome, Done):
            for kind in RULES:
                del self._failed_starts[kind, worker], self._failed_starts[kind, None]
            self._placement.join(
                worker, outcome.value["node"], outcome.value["memory_gib"], outcome.value.get("gpu", "")
            )
            self._journal.write("worker started", worker=worker, **outcome.value)
            return

        retry_policy = RULES[outcome.kind]
        facts = {"node": outcome.node, "gpu": outcome.gpu, "kind": outcome.kind, "message": outcome.message}
        self._journal.write("worker not started", worker=worker, **facts, log=outcome.log)

        # Failures are counted for each worker, unless their cause must be common to all workers.
        is_one_gpu = bool(outcome.gpu) and self._placement.has_several_gpus and outcome.kind != "storage"
        may_be_device = bool(outcome.node) or is_one_gpu
        cause = outcome.kind, None if retry_policy.blames and not may_be_device else worker
        self._failed_starts[cause] += 1
        num_failures = max(self._failed_starts[cause], self._failed_loads[worker] * retry_policy.blames)

        if may_be_device and num_failures >= retry_policy.starts:
            device = Device(outcome.node or socket.gethostname(), outcome.gpu)
            self._exclude_worker(worker, device, f"a worker cannot start: {outcome.message}")
            return
        if outcome.kind == "storage":
            self._check_patience(outcome.message)
        elif num_failures >= retry_policy.starts:
            why = f"a worker cannot start: {outcome.message} {outcome.log}".rstrip()
            raise InputError(outcome.message if outcome.kind == "refused" else why)
        self._placement.expect(worker)
        self._call_later(wait_before(outcome.kind, num_failures), lambda: self._start_worker(worker))

    def _exclude_faulty_devices(self, worker: int, pending: PendingTask) -> None:
        """Records a task's success, and stops using devices that keep failing tasks which succeed elsewhere."""
        kind = pending.task.kind
        health = self._placement.health[kind]

        # The cause may have been temporary and common to all devices. So a device that is running a task again, or that
        # could not reach storage, is excluded only at its next failure.
        for other, failure in health.count_success(worker, self._placement.device_of(worker, kind), pending).items():
            if RULES[failure.kind].blames and not health.running[other]:
                self._exclude_device(other, kind, failure)

    def _exclude_device(self, device: Device, kind: TaskKind, failure: Failure) -> None:
        """Excludes a device's idle workers for this kind of task. The busy ones follow when they fail."""
        idle = self._placement.machines[device.node].idle
        for worker in idle & self._placement.health[kind].workers.get(device, set()):
            self._exclude_worker(worker, device, f"tasks fail there that succeed elsewhere: {failure.message}")

    def _exclude_worker(self, worker: int, device: Device, why: str) -> None:
        """Stops giving tasks to a worker on a faulty machine or GPU for a while, and warns the user.

        The worker keeps its resources in the cluster, so that Ray places no other worker there.
        """
        self._placement.leave(worker)
        self._timers.enter(_LEFT_OUT_S, 0, self._readmit, (worker, device))
        sentence = describe_left_out(str(device), why)
        self._left_out |= dict.fromkeys(self._placement.workers[worker].kinds, sentence)
        if str(device) not in self._progress.machines_left_out:
            self._progress.machines_left_out[str(device)] = why
            self._journal.write("machine left out", **device._asdict(), why=why)
            self._display.warn_once([sentence])

    def _readmit(self, worker: int, device: Device) -> None:
        self._progress.machines_left_out.pop(str(device), None)
        self._start_worker(worker)

    def _check_workers(self) -> None:
        """Raises InputError if no worker remains for some kind of task, because all were excluded as faulty."""
        for kind, sentence in self._left_out.items():
            if not (self._placement.health[kind].workers or self._placement.expects_workers(kind)):
                raise InputError(RESUME.format(f"no working machine remains for {_ACTIVITY[kind]}. {sentence}"))

    # Reports

    def _show_progress(self) -> None:
        """Updates the progress bar. It names the stages of the workers, if their pool reports them."""
        stage_of = getattr(self._pool, "read_stage", lambda worker: "")
        self._display.update(self._progress, self._doing, len(self._placement.workers), stage_of)

    def _report_storage_trouble(self, message: str) -> None:
        self._journal.write("storage unavailable", message=message)
        self._display.trouble = f"storage is unavailable, retrying: {message}"

    def _write_reports(self) -> None:
        """Saves the event log and the progress in the background when due, and schedules its next call."""
        progress = None
        if self._pool is not None and time.monotonic() > self._report_due:
            self._report_due = time.monotonic() + _REPORT_S
            progress = copy.deepcopy(self._progress)

        def write() -> None:
            self._journal.flush_if_due()
            if progress is not None:
                progress.write(self._folders.out)

        self.background.run(write, lambda _: self._timers.enter(_POLL_S, 0, self._write_reports))
