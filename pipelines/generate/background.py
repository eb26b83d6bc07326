"""Labels and writes generated clips in a second thread, so that the GPU can denoise the next clip meanwhile."""

import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager

from ...shared.process import messages

Job = Callable[[], None]


class Background:
    """Runs jobs in one thread, in the order of their submission. After a job has failed, no other one starts.

    Leaving the `with` block waits for the submitted jobs, even after an error or Ctrl-C, so that no denoised clip is
    lost. Ctrl-C during that wait abandons them.
    """

    def __init__(self) -> None:
        self._queue = queue.SimpleQueue[tuple[Job, Future[None]] | None]()
        self._last: Future[None] | None = None
        self._write_lock = threading.Lock()
        self._is_closed = False
        # An abandoned job must not keep the process alive, as it would in a ThreadPoolExecutor.
        self._thread = threading.Thread(target=self._run_jobs, name="generate-labels", daemon=True)

    def __enter__(self) -> "Background":
        self._thread.start()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            self._queue.put(None)
            if error_type is KeyboardInterrupt and self._last is not None and not self._last.done():
                messages.status("Saving what has been generated. Press Ctrl-C again to stop without saving.")
            self._thread.join()
        finally:
            with self._write_lock:
                self._is_closed = True

    def submit(self, job: Job) -> None:
        """Queues a job, and waits for the one before it, whose error it raises. So at most two jobs hold memory."""
        previous = self._last
        self._last = Future()
        self._queue.put((job, self._last))
        if previous is not None:
            previous.result()

    def wait(self) -> None:
        """Waits for all jobs, and raises the error of one that has failed."""
        if self._last is not None:
            self._last.result()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Encloses the part of a job that changes the output folder, which is unlocked once the jobs are abandoned.

        That part either ends before they are abandoned, or does not start.
        """
        with self._write_lock:
            if self._is_closed:
                raise CancelledError
            yield

    def _run_jobs(self) -> None:
        while (entry := self._queue.get()) is not None:
            job, future = entry
            try:
                job()
            except BaseException as error:
                future.set_exception(error)
                return
            del entry, job  # they hold a decoded clip
            future.set_result(None)
