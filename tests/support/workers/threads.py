"""Runs `annotate` with quick workers in threads of the test's process."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.support.workers import quick
from worldreel.pipelines.annotate import run
from worldreel.pipelines.engine.tasks import Failure, Outcome, Task
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.pipelines.recipes import AnnotateRecipe


class ThreadPool:
    """A pool of fake annotation workers in threads, which gives tests concurrency without starting processes."""

    def __init__(self, recipe: AnnotateRecipe, count: int, source: str = "") -> None:
        self.workers = [quick.quick_worker(recipe, source)] * count
        self._pools = [InlinePool(worker) for worker in self.workers]
        self._threads = ThreadPoolExecutor(count)
        self._busy = 0
        self.most_busy = 0

    def start(self, number: int) -> Future[Outcome]:
        return self._pools[number].start(0)

    def submit(self, number: int, task: Task) -> Future[Outcome]:
        self._busy += 1
        self.most_busy = max(self.most_busy, self._busy)
        return self._threads.submit(self._do, number, task)

    def _do(self, number: int, task: Task) -> Outcome:
        try:
            return self._pools[number].submit(0, task).result()
        finally:
            self._busy -= 1

    def close(self) -> None:
        self._threads.shutdown()


def failing(recipe: AnnotateRecipe, kind: str, number: int | None = None) -> Callable[[], ThreadPool]:
    """Returns a factory of worker pools that fail this `kind` of task for a.mp4, or only for its clip `number`."""

    class Failing(ThreadPool):
        def _do(self, worker: int, task: Task) -> Outcome:
            is_chosen = task.kind == kind and number in (None, task.arguments.get("number"))
            if is_chosen and task.arguments["entry"]["uri"].endswith("/a.mp4"):
                return Failure(kind="refused", message="bad luck")
            return super()._do(worker, task)

    return lambda: Failing(recipe, 1)


def run_annotate(
    source: Path | str, out: Path | str, recipe: AnnotateRecipe | None = None, workers: int = 1, **more: Any
) -> run.Summary:
    recipe = recipe or quick.recipe()
    return run.annotate(str(source), str(out), recipe, **{"start_pool": lambda: ThreadPool(recipe, workers)} | more)
