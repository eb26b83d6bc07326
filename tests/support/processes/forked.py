"""Runs a function in a process of its own, without the ten seconds that importing the trainer takes.

The process is forked from a server that has imported `preloaded`. pytest itself has threads, and cannot fork safely.
The function must be defined at the top level of a module. It runs without the test's patches and the suite's checks of
types.
"""

import contextlib
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch

from tests.support import call_stack

ROOT = Path(__file__).parents[3]

CONTEXT = multiprocessing.get_context("forkserver")
CONTEXT.set_forkserver_preload(["tests.support.processes.preloaded"])


def start_server() -> None:
    """Starts the fork server in the background, unless it is running."""
    with contextlib.chdir(ROOT):  # the server looks for `tests` in its working folder
        forkserver.ensure_running()


@contextlib.contextmanager
def started(function: Callable[..., object], *arguments: object) -> Iterator[BaseProcess]:
    """Starts `function` in a forked process and yields the process, which is killed at the end of the block."""
    start_server()
    process = CONTEXT.Process(target=run_here, args=(dict(os.environ), function, arguments))
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join()


def run(function: Callable[..., object], *arguments: object, code: int = 0) -> None:
    """Runs `function` in a forked process, and asserts that it exits with `code`.

    An exception gives 1, and a signal its negative number.
    """
    with started(function, *arguments) as process:
        process.join()
    assert process.exitcode == code, f"exit code {process.exitcode}, expected {code}; see the captured stderr"


def run_script(script: str, folder: Path, path: Sequence[Path] = ()) -> tuple[str, str]:
    """Runs Python code in the working directory `folder`, asserts that it succeeds, and returns its stdout and stderr.

    Only libraries stay loaded. The code imports worldreel anew, which then finds the plug-ins in the folders of `path`.
    """
    with tempfile.TemporaryDirectory() as logs, started(_execute, script, folder, path, logs) as process:
        process.join()
        stdout, stderr = (Path(logs, descriptor).read_text() for descriptor in "12")
    assert process.exitcode == 0, stdout + stderr
    return stdout, stderr


def _execute(script: str, folder: Path, path: Sequence[Path], logs: str) -> None:
    for descriptor in (1, 2):
        with open(f"{logs}/{descriptor}", "a") as file:
            os.dup2(file.fileno(), descriptor)
    start_afresh(folder, path)
    exec(script, {"__name__": "__main__"})


def start_afresh(folder: Path, path: Sequence[Path]) -> None:
    """Makes a forked process work in `folder`, and import worldreel anew with `path` at the start of Python's path."""
    os.chdir(folder)
    sys.path[:0] = map(str, path)
    os.environ["PYTHONPATH"] = os.pathsep.join((*map(str, path), os.environ["PYTHONPATH"]))

    for name in [name for name in sys.modules if name.startswith("worldreel")]:
        del sys.modules[name]


def schedule_as_batch_job() -> None:
    """Keeps this process's new threads from preempting others when they wake up. Call it before joining other ranks.

    On a busy machine, gloo's collectives then take a third less CPU time.
    """
    if sys.platform == "linux":
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def run_here(environment: dict[str, str], function: Callable[..., object], arguments: tuple[object, ...]) -> None:
    """Prepares a process that has just been forked, and calls `function` in it."""
    os.environ.clear()  # the server has the environment of the test that first needed it
    os.environ.update(environment)
    # This renews torch's thread pool after the fork. Two threads that did so at once would abort the process.
    torch.set_num_threads(1)
    call_stack.run_with_room(function, *arguments)
