"""Spawns worker processes, so that one which dies while it starts gives a clear error instead of a hang.

Forking is no alternative: a forked child could wait forever for a lock that another thread held.
"""

import multiprocessing
import pickle
import tempfile
from collections.abc import Iterator
from concurrent.futures.process import BrokenProcessPool, ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from multiprocessing import reduction
from typing import Any

from ..errors import InputError
from . import heap

GUARD_ADVICE = 'a script must call worldreel under `if __name__ == "__main__":`, because each new process imports it'


class _PickledViaFile:
    """Passes a value to a spawned process through a temporary file. Unpickling this wrapper gives the value itself."""

    def __init__(self, value: Any, open_files: ExitStack) -> None:
        self._value = value
        self._open_files = open_files

    def __reduce__(self) -> tuple[Any, ...]:
        file = self._open_files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        reduction.dump(self._value, file)
        file.seek(0)
        return _unpack, (reduction.DupFd(file.fileno()),)


def _unpack(descriptor: Any) -> Any:
    with open(descriptor.detach(), "rb") as file, heap.importing():  # the value's classes bring their libraries
        return pickle.load(file)  # only the parent had this file, which has no name


@contextmanager
def parcel(value: Any) -> Iterator[Any]:
    """Wraps a large argument for processes that are spawned in the block, so that it travels in a temporary file.

    The processes receive the value itself. Without the wrapper, multiprocessing would write the value into a pipe, and
    block forever if the child died before reading it.
    """
    with ExitStack() as open_files:
        yield _PickledViaFile(value, open_files)


def check_main_guard() -> None:
    """Raises InputError if a spawned process is rerunning its parent's script, which lacks a `__main__` guard."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise InputError(GUARD_ADVICE)


@contextmanager
def pool(count: int) -> Iterator[ProcessPoolExecutor]:
    """Yields a pool of `count` spawned worker processes. Raises InputError if one of them dies."""
    try:
        with ProcessPoolExecutor(count, mp_context=multiprocessing.get_context("spawn")) as processes:
            yield processes
    except BrokenProcessPool:
        raise InputError(
            "a worker process died of the error above, or was killed, for example because memory ran out: "
            "run the same command again to resume, with fewer workers"
        ) from None
