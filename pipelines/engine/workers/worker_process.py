"""The main program of a worker process, which runs tasks for its supervisor until their pipe closes.

An exception is sent back as a `Failure` instead of ending the process.
"""

import contextlib
import faulthandler
import gc
import mmap
import os
import pkgutil
import sys
from collections.abc import Callable
from dataclasses import replace
from multiprocessing import connection
from typing import Any

from ....shared.files import buckets
from ....shared.process import heap, heartbeat, system
from ..tasks import Done, Outcome, StagesNotLoaded, Task, Worker
from . import calls, failures
from .callee import Callee

_IDLE_S = 2.0
"""The idle time, in seconds, after which the process gives its free memory back to the system."""


def main(pipe: connection.Connection) -> None:
    """Runs the loop of a worker process: answers its supervisor's messages until the pipe closes.

    A message asks it to load a worker's models, or to run a task. A network process gets calls instead of tasks.
    """
    worker: Any = None
    with contextlib.suppress(EOFError):
        while True:
            if not pipe.poll(_IDLE_S):
                heap.release()
            message = pipe.recv()
            if isinstance(message, calls.Call):
                Callee(pipe, worker, _IDLE_S).serve(message)
                return

            num_modules = len(sys.modules)
            if isinstance(message, Worker):
                with heap.freeze_after_loading():
                    worker, outcome = load(message)
            else:
                try:
                    outcome = attempt(worker, message)
                except Exception as error:  # it raises only if this process cannot continue
                    outcome = failures.explain(error, is_fatal=True)
            pipe.send(outcome)
            if isinstance(message, Task):
                # Automatic collection counts objects, not bytes, so cycles could hold the arrays of many clips.
                gc.collect()
                if len(sys.modules) > num_modules:  # later collections need not search a library that the task loaded
                    gc.freeze()


def load(description: Worker) -> tuple[Callable[[Task], dict[str, Any]] | None, Outcome]:
    """Creates a worker object, which loads its models.

    Returns (worker, `Done`), or (None, `Failure`) after an error.
    """
    try:
        with heap.importing():  # only what the models leave behind is worth collecting
            factory = pkgutil.resolve_name(description.factory)
        return factory(**description.arguments), Done()
    except Exception as error:
        return None, replace(failures.explain(error), starting=True)


def attempt(worker: Callable[[Task], dict[str, Any]], task: Task) -> Outcome:
    """Runs one task, and returns its result or its exception as an outcome. Errors that break CUDA are raised."""
    try:
        return Done(value=worker(task))
    except StagesNotLoaded as error:
        return replace(failures.explain(error), unloaded_stages=error.names)
    except Exception as error:
        if failures.breaks_gpu(error):
            raise
        return failures.explain(error)


def start(arguments: list[str]) -> None:
    """Connects this process to its guard, as the guard's command line says, and runs the worker's loop."""
    parent, heartbeat_file, pipe, users_python_path, mailbox = arguments
    system.die_with(int(parent))
    faulthandler.enable(c_stack=False)  # that would push a library's last words out of the log that is kept
    heap.keep()
    # this process has read its own path; an external model that inherited it would import worldreel's torch
    os.environ["PYTHONPATH"] = users_python_path
    buckets.patience_seconds = buckets.BRIEF_SECONDS  # the scheduler waits, and gives others their turn
    heartbeat.signs = mmap.mmap(int(heartbeat_file), heartbeat.NUM_BYTES)
    to_guard = connection.Connection(int(pipe))
    if mailbox:
        calls.caller = calls.Caller(to_guard, mailbox=int(mailbox))
        os.nice(5)  # a group has more workers than cores, and the GPU idles while its network process waits for one
    main(to_guard)


if __name__ == "__main__":
    start(sys.argv[1:])
