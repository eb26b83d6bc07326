"""Runs storage I/O in background threads, and delivers its results and those of workers to the scheduler's thread."""

import contextlib
import queue
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from ....shared.errors import StorageError
from ...engine.tasks import MAX_WAIT_S

RESUME = "{}; nothing is lost or marked failed: run the same command again to resume"
_MAX_THREADS = 32


class Background:
    """Runs jobs in threads. All callbacks are called by `poll`, so the scheduler's state needs no lock.

    The threads are daemons, unlike those of an executor: Ctrl-C must not wait minutes for a silent bucket.
    """

    def __init__(self, patience_s: float, on_trouble: Callable[[str], None]) -> None:
        """Prepares to run storage I/O in background threads.

        A job is retried for `patience_s` seconds after storage errors, and `on_trouble` gets each error's message.
        """
        self._patience_s = patience_s
        self._on_trouble = on_trouble
        self._callbacks = queue.SimpleQueue[Callable[[], object]]()
        self._waiting = deque[threading.Thread]()
        self._running = set[threading.Thread]()
        self._is_closed = threading.Event()

    @property
    def is_busy(self) -> bool:
        return bool(self._running)

    def run[T](
        self, job: Callable[[], T], then: Callable[[T], object] = lambda _: None, *, retries: bool = True
    ) -> None:
        """Runs `job` in a background thread, and by default repeats it while storage is unavailable.

        A later `poll` passes the job's result to `then`, or raises the job's exception.
        """
        result = Future[T]()

        def work() -> None:
            try:
                result.set_result(self.retry(job) if retries else job())
            except BaseException as error:
                result.set_exception(error)
            self._callbacks.put(finish)

        def finish() -> None:
            self._running.remove(thread)
            then(result.result())
            self._start_waiting()

        thread = threading.Thread(target=work, name="storage", daemon=True)
        self._waiting.append(thread)
        self._start_waiting()

    def watch[T](self, future: Future[T], then: Callable[[T], object]) -> None:
        """Lets `poll` call `then` with the result of a future."""
        future.add_done_callback(lambda done: self._callbacks.put(lambda: then(done.result())))

    def poll(self, timeout_s: float) -> None:
        """Runs the callbacks of finished jobs and futures. If there are none, it waits up to `timeout_s` for one."""
        with contextlib.suppress(queue.Empty):
            self._callbacks.get(timeout=timeout_s)()
        for _ in range(self._callbacks.qsize()):
            self._callbacks.get()()

    def retry[T](self, action: Callable[[], T]) -> T:
        """Calls `action`, and retries it with exponential backoff after storage errors, up to a time limit."""
        began = time.monotonic()
        pause = 1.0
        while True:
            try:
                return action()
            except StorageError as error:
                self._callbacks.put(partial(self._on_trouble, str(error)))
                if time.monotonic() - began > self._patience_s or self._is_closed.wait(pause):
                    raise StorageError(RESUME.format(error)) from None
            pause = min(2 * pause, MAX_WAIT_S)

    def close(self, timeout_s: float | None) -> None:
        """Ends all retries, and waits up to `timeout_s` for running jobs, which must not outlast the folder's lock."""
        self._is_closed.set()
        began = time.monotonic()
        for thread in self._running:
            thread.join(None if timeout_s is None else began + timeout_s - time.monotonic())

    def _start_waiting(self) -> None:
        while self._waiting and len(self._running) < _MAX_THREADS:
            thread = self._waiting.popleft()
            thread.start()
            self._running.add(thread)
