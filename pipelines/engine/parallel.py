"""Runs independent work in parallel. Unlike the scheduler, it knows no shards and stores nothing.

A task that fails costs only itself. Commands that need no GPU use this module through `cpu_workers`.
"""

from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import Future
from itertools import islice
from queue import SimpleQueue

from ...shared.errors import InputError, StorageError
from .tasks import RULES, Done, Failure, Outcome, Task
from .workers.pool import WorkerPool


def map_tasks(
    pool: WorkerPool, tasks: Iterator[Task], follow_ups: deque[Task] | None = None
) -> Iterator[tuple[Task, Outcome]]:
    """Yields each task with its outcome, as they finish. A task that is not to blame for a failure is tried again.

    No worker starts unless there is a task for it. Tasks that the caller appends to `follow_ups` run before the others.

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
    """Keeps the workers of a pool busy. Its work for one task does not grow with the number of workers."""

    def __init__(self, pool: WorkerPool) -> None:
        self.waiting = deque[Task]()
        self._pool = pool
        self._unstarted = list(reversed(range(len(pool.workers))))
        self._starting: set[int] = set()
        self._idle: list[int] = []
        self._running: dict[int, Task] = {}
        self._answers = SimpleQueue[tuple[int, Future[Outcome]]]()
        self._blameless_failures = Counter[str]()
        self._failed_starts = Counter[int]()
        """How often in a row each worker has failed to start. A lost machine fails many workers, but each only once."""

    def dispatch(self, tasks: Iterator[Task]) -> bool:
        """Gives tasks to idle workers, and starts workers for the others. Returns whether any task is unfinished."""
        self.waiting.extend(islice(tasks, max(len(self._pool.workers) - len(self.waiting), 0)))
        while self.waiting and self._idle:
            worker = self._idle.pop()
            self._running[worker] = self.waiting.popleft()
            self._watch(worker, self._pool.submit(worker, self._running[worker]))
        while self._unstarted and len(self._starting) < len(self.waiting):
            self._start(self._unstarted.pop())
        return bool(self.waiting or self._running)

    def collect(self) -> tuple[Task, Outcome] | None:
        """Waits for the next answer of a worker. Returns its task and the outcome, if that is final."""
        worker, future = self._answers.get()
        outcome = future.result()
        task = self._running.pop(worker, None)
        self._starting.discard(worker)

        if isinstance(outcome, Done):
            self._idle.append(worker)
            del self._failed_starts[worker]
        elif self._recover(worker, task, outcome) and task is not None:
            self.waiting.appendleft(task)
            return None
        return None if task is None else (task, outcome)

    def _start(self, worker: int) -> None:
        self._starting.add(worker)
        self._watch(worker, self._pool.start(worker))

    def _watch(self, worker: int, future: Future[Outcome]) -> None:
        future.add_done_callback(lambda done: self._answers.put((worker, done)))

    def _recover(self, worker: int, task: Task | None, failure: Failure) -> bool:
        """Makes the worker available again after a failure. Returns whether its task gets another attempt."""
        rule = RULES[failure.kind]
        if failure.kind == "storage":
            raise StorageError(f"{failure.message}; run the same command again to resume")
        if task is None or failure.starting:
            self._failed_starts[worker] += 1
            if self._failed_starts[worker] >= rule.starts:
                raise InputError(failure.message)
            self._start(worker)
            return True
        if rule.blames:
            self._idle.append(worker)  # its guard starts a new process if it has to
            return False

        self._start(worker)
        self._blameless_failures[task.key] += 1
        return self._blameless_failures[task.key] < (rule.attempts or 1)
