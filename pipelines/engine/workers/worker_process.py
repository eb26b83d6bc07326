"""The worker process: runs tasks for its guard until the pipe closes. An exception becomes an answer and does not end it."""

import contextlib
import errno
import gc
import importlib
import mmap
import os
import sys
import traceback
from collections.abc import Callable
from dataclasses import replace
from multiprocessing import connection
from typing import Any

from ....shared.errors import StorageError, is_refusal
from ....shared.files import buckets
from ....shared.process import heartbeat, system
from ..tasks import LOG_BYTES, Call, Done, Failure, Outcome, Task, Worker
from . import calls, heap

_IDLE_S = 2.0
"""The idle time, in seconds, after which the process gives its free memory back to the system."""
_BROKEN_DEVICE = "AcceleratorError"
"""Torch's exception after which no CUDA kernel runs in this process any more."""
_STORAGE_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.EROFS, errno.ENOTCONN}
"""Errors of storage, as libraries that write files themselves raise them."""


def main(pipe: connection.Connection) -> None:
    """Loads each worker that a message describes, and runs every task or call that follows on it."""
    worker: Any = None
    answer = calls.Callee()
    with contextlib.suppress(EOFError):
        while True:
            if not pipe.poll(_IDLE_S):
                heap.release()
            message = pipe.recv()
            if isinstance(message, Worker):
                with heap.lasting():
                    worker, outcome = load(message)
            elif isinstance(message, Call):
                outcome = answer(worker, message)
            else:
                outcome = attempt(worker, message)
            pipe.send(outcome)
            if isinstance(message, Task):
                gc.collect()  # it counts objects, not bytes, and would let reference cycles hold the arrays of many clips


def load(description: Worker) -> tuple[Callable[[Task], dict[str, Any]] | None, Outcome]:
    """Creates the worker and loads its models; None if that fails, with the reason."""
    module, _, name = description.factory.partition(":")
    try:
        return getattr(importlib.import_module(module), name)(**description.arguments), Done()
    except Exception as error:
        return None, replace(_explain(error), starting=True)


def attempt(worker: Callable[[Task], dict[str, Any]], task: Task) -> Outcome:
    """Runs one task. An exception becomes an outcome, unless the process cannot continue after it."""
    try:
        return Done(value=worker(task))
    except Exception as error:
        if type(error).__name__ == _BROKEN_DEVICE:
            raise
        return _explain(error)


def _explain(error: Exception) -> Failure:
    """Tells trouble with storage from bad input and from bugs."""
    text = " ".join(str(error).split())
    log = "".join(traceback.format_exception(error))[-LOG_BYTES:]
    if isinstance(error, StorageError) or (isinstance(error, OSError) and error.errno in _STORAGE_ERRORS):
        return Failure(kind="storage", message=text)
    if is_refusal(error):
        return Failure(kind="refused", message=text, log=log)
    out_of_memory = isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError"
    kind = "out of memory" if out_of_memory else "exception"
    return Failure(kind=kind, message=f"{type(error).__name__}: {text}", log=log)


if __name__ == "__main__":
    system.die_with(int(sys.argv[1]))
    heap.keep()
    # this process has read its own path; an external model that inherited it would import worldreel's torch
    os.environ["PYTHONPATH"] = sys.argv[4]
    buckets.patience_seconds = buckets.BRIEF_SECONDS  # the scheduler waits, and gives others their turn
    heartbeat.signs = mmap.mmap(int(sys.argv[2]), 2)
    to_guard = connection.Connection(int(sys.argv[3]))
    if sys.argv[5]:
        calls.caller = calls.Caller(to_guard, mailbox=int(sys.argv[5]))
        os.nice(5)  # a group has more workers than cores, and the GPU idles while its network process waits for one
    main(to_guard)
