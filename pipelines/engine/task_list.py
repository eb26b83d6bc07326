"""Runs independent tasks on the workers of a pool. Unlike the scheduler, it knows no shards and stores nothing."""

from collections import Counter, deque
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait

from pipelines.engine.tasks import RULES, Done, Outcome, Task
from pipelines.engine.workers.pool import WorkerPool
from shared.errors import InputError, StorageError


def run(pool: WorkerPool, tasks: Iterator[Task]) -> Iterator[tuple[Task, Outcome]]:
    """Each task with its outcome, as they finish. A task that is not to blame for a failure is tried again.

    No worker starts unless there is a task for it. Raises InputError if workers cannot load their models, and StorageError.
    """
    waiting: deque[Task] = deque()
    running: dict[Future[Outcome], tuple[int, Task | None]] = {}
    unstarted, idle = list(reversed(range(len(pool.workers)))), list[int]()
    accidents, failed_starts = Counter[str](), 0
    while True:
        while len(waiting) < len(pool.workers) and (task := next(tasks, None)):
            waiting.append(task)
        while waiting and idle:
            worker, task = idle.pop(), waiting.popleft()
            running[pool.submit(worker, task)] = worker, task
        while unstarted and sum(task is None for _, task in running.values()) < len(waiting):
            worker = unstarted.pop()
            running[pool.start(worker)] = worker, None
        if not waiting and not any(task for _, task in running.values()):
            return
        for future in wait(running, return_when=FIRST_COMPLETED).done:
            (worker, task), outcome = running.pop(future), future.result()
            if isinstance(outcome, Done):
                idle.append(worker)
                failed_starts = 0
            elif outcome.kind == "storage":
                raise StorageError(f"{outcome.message}; the same command resumes")
            elif task is None or outcome.starting:
                failed_starts += 1
                if failed_starts >= RULES[outcome.kind].starts:
                    raise InputError(outcome.message)
                unstarted.append(worker)
                waiting.extend([task] if task else [])
                continue
            elif RULES[outcome.kind].blames:
                idle.append(worker)  # its guard starts a new process if it has to
            else:
                unstarted.append(worker)
                accidents[task.key] += 1
                if accidents[task.key] < (RULES[outcome.kind].attempts or 1):
                    waiting.append(task)
                    continue
            if task is not None:
                yield task, outcome
