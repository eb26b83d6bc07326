"""Runs independent work in parallel. Unlike the scheduler, it knows no shards and stores nothing.

`map_tasks` uses guarded workers, so a task that fails costs only itself. `for_each` calls a plain function and stops at an error.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from itertools import islice
from typing import Any

from ...shared.errors import InputError, StorageError
from ...shared.process import limits, spawning
from . import ray_pool
from .tasks import RULES, Done, Failure, Outcome, Task
from .workers.pool import WorkerPool


def map_tasks(pool: WorkerPool, tasks: Iterator[Task]) -> Iterator[tuple[Task, Outcome]]:
    """Yields each task with its outcome, as they finish. A task that is not to blame for a failure is tried again.

    No worker starts unless there is a task for it. Raises InputError if workers cannot load their models, and StorageError.
    """
    state = _Map(pool)
    while state.dispatch(tasks):
        yield from state.collect()


class _Map:
    """The tasks that wait or run, and the workers that are unstarted or idle."""

    def __init__(self, pool: WorkerPool) -> None:
        self._pool = pool
        self._waiting: deque[Task] = deque()
        self._running: dict[Future[Outcome], tuple[int, Task | None]] = {}
        """The worker and task of each pending future. The task is None while the worker starts."""
        self._unstarted = list(reversed(range(len(pool.workers))))
        self._idle: list[int] = []
        self._blameless_failures = Counter[str]()
        self._failed_starts = 0

    def dispatch(self, tasks: Iterator[Task]) -> bool:
        """Gives tasks to idle workers, and starts workers for the others. Returns whether any task is unfinished."""
        self._waiting.extend(islice(tasks, max(len(self._pool.workers) - len(self._waiting), 0)))
        while self._waiting and self._idle:
            worker = self._idle.pop()
            task = self._waiting.popleft()
            self._running[self._pool.submit(worker, task)] = worker, task
        while self._unstarted and sum(task is None for _, task in self._running.values()) < len(self._waiting):
            worker = self._unstarted.pop()
            self._running[self._pool.start(worker)] = worker, None
        return bool(self._waiting) or any(task for _, task in self._running.values())

    def collect(self) -> Iterator[tuple[Task, Outcome]]:
        """Waits for the next outcomes, and yields those that are final."""
        for future in wait(self._running, return_when=FIRST_COMPLETED).done:
            worker, task = self._running.pop(future)
            outcome = future.result()
            if isinstance(outcome, Done):
                self._idle.append(worker)
                self._failed_starts = 0
            elif self._recover(worker, task, outcome):
                if task is not None:
                    self._waiting.append(task)
                continue
            if task is not None:
                yield task, outcome

    def _recover(self, worker: int, task: Task | None, failure: Failure) -> bool:
        """Makes the worker available again after a failure. Returns whether its task gets another attempt."""
        rule = RULES[failure.kind]
        if failure.kind == "storage":
            raise StorageError(f"{failure.message}; run the same command again to resume")
        if task is None or failure.starting:
            self._failed_starts += 1
            if self._failed_starts >= rule.starts:
                raise InputError(failure.message)
            self._unstarted.append(worker)
            return True
        if rule.blames:
            self._idle.append(worker)  # its guard starts a new process if it has to
            return False
        self._unstarted.append(worker)
        self._blameless_failures[task.key] += 1
        return self._blameless_failures[task.key] < (rule.attempts or 1)


def for_each(items: Sequence[Any], work: Callable[[Any], None], *, address: str | None, workers: int | None) -> None:
    """Calls `work` with every item: on the cluster at `address`, or without one in `workers` processes (None: one for each core).

    An exception of `work` ends everything. If a machine of the cluster dies, its items are done on another.
    """
    if address is not None:
        ray, _ = ray_pool.connect(address)
        task = ray.remote(num_cpus=1, max_retries=5)(work)
        running = []
        for item in items:
            if len(running) >= 2 * max(1, int(ray.cluster_resources().get("CPU", 1))):
                done, running = ray.wait(running)
                ray.get(done)
            running.append(task.remote(item))
        ray.get(running)
    elif (count := workers or limits.num_cores()) == 1:
        for item in items:
            work(item)
    else:
        with spawning.pool(count) as pool:
            list(pool.map(work, items))
