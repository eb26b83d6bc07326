"""Runs independent tasks on a pool of workers. Unlike the scheduler of `annotate`, it stores no progress.

A failed task does not affect the others. Commands that need no GPU use this module through `cpu_workers`.
"""

from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import Future
from itertools import islice
from queue import SimpleQueue

from ...shared.errors import InputError, StorageError
from .tasks import RULES, Device, Done, Failure, Outcome, PendingTask, Task, is_given_up
from .workers.pool import WorkerPool


def map_tasks(
    pool: WorkerPool, tasks: Iterator[Task], follow_ups: deque[Task] | None = None
) -> Iterator[tuple[Task, Outcome]]:
    """Runs tasks on a pool of workers, and yields each with its result or failure as soon as it finishes.

    A task is tried again if its worker crashes, hangs or is lost. After a lack of memory, it gets a machine to itself,
    or a GPU if only that was full. No worker starts unless there is a task for it. Tasks that the caller appends to
    `follow_ups` run before the others.

    Raises:
        InputError: If the workers cannot start.
        StorageError: If a worker cannot reach its storage.
    """
    dispatcher = _Dispatcher(pool)
    while dispatcher.dispatch(tasks):
        if finished := dispatcher.collect():
            yield finished
        while follow_ups:
            dispatcher.waiting.appendleft(follow_ups.pop())


class _Dispatcher:
    """Keeps the workers of a pool busy, and retries failed tasks."""

    def __init__(self, pool: WorkerPool) -> None:
        """Sets up the task queues and the bookkeeping of each worker's state. No worker is started yet."""
        self.waiting = deque[Task]()
        self._pool = pool
        self._unstarted = list(reversed(range(len(pool.workers))))
        self._starting: set[int] = set()
        self._idle: list[int] = []
        self._running: dict[int, Task] = {}
        self._answers = SimpleQueue[tuple[int, Future[Outcome]]]()
        self._devices: dict[int, Device] = {}
        """The machine and the GPU on which each worker was started last."""
        self._waiting_alone = deque[PendingTask]()
        self._running_alone: dict[int, Device] = {}
        """For each worker that retries a task after a lack of memory, the machine or the GPU that it has to itself."""
        self._retried: dict[str, PendingTask] = {}
        """The unfinished tasks that have failed before, by their keys."""
        self._failed_starts = Counter[int]()
        """How often in a row each worker has failed to start. A lost machine fails many workers, but each only once."""

    def dispatch(self, tasks: Iterator[Task]) -> bool:
        """Gives tasks to idle workers, and starts more workers if tasks still wait. Returns whether work remains."""
        self.waiting.extend(islice(tasks, max(len(self._pool.workers) - len(self.waiting), 0)))
        free_workers = self._list_idle_outside(self._dispatch_alone())
        while self.waiting and free_workers:
            self._submit(free_workers.pop(), self.waiting.popleft())

        while self._unstarted and len(self._starting) < len(self.waiting):
            self._start(self._unstarted.pop())
        return bool(self.waiting or self._waiting_alone or self._running)

    def collect(self) -> tuple[Task, Outcome] | None:
        """Waits until any worker has started, finished a task or failed, and updates that worker's state.

        Returns the task and its result or failure. Returns None if the worker was only starting, or if its task will be
        retried.
        """
        worker, future = self._answers.get()
        outcome = future.result()
        task = self._running.pop(worker, None)
        self._starting.discard(worker)
        self._running_alone.pop(worker, None)

        if isinstance(outcome, Done):
            self._idle.append(worker)
            del self._failed_starts[worker]
            if task is None:
                self._devices[worker] = Device(outcome.value.get("node", ""), outcome.value.get("gpu", ""))
        else:
            self._recover(worker, outcome, was_starting=task is None or outcome.starting)

        if task is None or (isinstance(outcome, Failure) and self._retry(task, outcome)):
            return None
        self._retried.pop(task.key, None)
        return task, outcome

    def _dispatch_alone(self) -> list[Device]:
        """Retries tasks that ran out of memory, each on a machine or a GPU that runs nothing else.

        Such a device is first reserved, and gets the task once its other tasks have finished. Returns the reserved
        devices, which must get no other task.
        """
        reserved = list(self._running_alone.values())
        for pending in list(self._waiting_alone):
            # The order is fixed, so that the same devices stay reserved until their other tasks have finished.
            worker = min(self._list_idle_outside(reserved), key=lambda idle: self._devices[idle], default=None)
            if worker is None:
                break
            room = pending.room_on(self._devices[worker])
            reserved.append(room)
            if not any(room.covers(self._devices[busy]) for busy in self._running):
                self._waiting_alone.remove(pending)
                self._running_alone[worker] = room
                self._submit(worker, pending.task)
        return reserved

    def _list_idle_outside(self, reserved: list[Device]) -> list[int]:
        return [worker for worker in self._idle if not any(room.covers(self._devices[worker]) for room in reserved)]

    def _submit(self, worker: int, task: Task) -> None:
        self._idle.remove(worker)
        self._running[worker] = task
        self._watch(worker, self._pool.submit(worker, task))

    def _start(self, worker: int) -> None:
        self._starting.add(worker)
        self._watch(worker, self._pool.start(worker))

    def _watch(self, worker: int, future: Future[Outcome]) -> None:
        future.add_done_callback(lambda done: self._answers.put((worker, done)))

    def _recover(self, worker: int, failure: Failure, *, was_starting: bool) -> None:
        """Decides what happens to a pool worker after a failure: it is reused, it is restarted, or the whole job stops.

        The worker is reused if its task caused the failure, for example by an exception or a timeout. It is restarted
        if it failed to start (`was_starting`), or if it was killed from outside or lost with its machine. Retrying the
        task is left to the caller.

        Raises:
            StorageError: If the worker could not read or write its disk or bucket.
            InputError: If the worker has failed to start too many times in a row.
        """
        retry_policy = RULES[failure.kind]
        if failure.kind == "storage":
            raise StorageError(f"{failure.message}; run the same command again to resume")

        if was_starting:
            self._failed_starts[worker] += 1
            if self._failed_starts[worker] >= retry_policy.starts:
                raise InputError(failure.message)

        # `blames` means that this kind of failure is the task's fault.
        if retry_policy.blames and not was_starting:
            self._idle.append(worker)  # if its process has died, the next task starts a new one
        else:
            self._start(worker)

    def _retry(self, task: Task, failure: Failure) -> bool:
        """Queues a failed task again, unless it has no attempt left. Returns whether it was queued."""
        pending = self._retried.setdefault(task.key, PendingTask(task=task, uri=""))
        if not failure.starting and not self._use_attempt(pending, failure):
            return False

        if pending.alone:
            self._waiting_alone.appendleft(pending)
        else:
            self.waiting.appendleft(task)
        return True

    def _use_attempt(self, pending: PendingTask, failure: Failure) -> bool:
        """Counts a failed attempt of a task, and returns whether to retry it. A Python exception is never retried."""
        if failure.kind == "exception":  # it would only recur
            return False

        retry_policy = RULES[failure.kind]
        if retry_policy.alone:
            pending.alone = True
            pending.needs_only_gpu = failure.is_gpu_full

        # Failures that the task caused have a lower limit than external ones, such as a lost machine.
        if retry_policy.blames:
            pending.failures.append(failure)
            return not is_given_up(pending.failures, self._pool.workers[0].limits)
        pending.blameless_failures[failure.kind] += 1
        return pending.blameless_failures.total() < (retry_policy.attempts or 1)
