"""Signals that ask a process to end."""

import os
import signal
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any


@contextmanager
def handled(number: signal.Signals, action: Callable[[], Any]) -> Iterator[None]:
    """Installs `action` as the handler of a signal for the duration of the block.

    Outside the main thread it does nothing, because only that thread can handle signals.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(number, lambda *_: action())
    try:
        yield
    finally:
        signal.signal(number, previous_handler)


@contextmanager
def on_termination(action: Callable[[], Any]) -> Iterator[None]:
    """Calls `action` if SIGTERM or SIGHUP arrives during the block. Under nohup, SIGHUP stays ignored.

    After SIGHUP, the terminal is gone, so all further output is discarded unless it goes to a regular file.
    """
    has_hung_up = False

    def hang_up() -> None:
        nonlocal has_hung_up
        if not has_hung_up:  # the shell and the kernel each send one
            has_hung_up = True
            _discard_output()
            action()

    with ExitStack() as stack:
        stack.enter_context(handled(signal.SIGTERM, action))
        if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
            stack.enter_context(handled(signal.SIGHUP, hang_up))
        yield


@contextmanager
def hidden_from_children(number: signal.Signals) -> Iterator[None]:
    """Blocks a signal in this thread, so that child processes which start in the `with` block inherit it as blocked.

    This process still handles the signal, at the latest after the block.
    """
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {number})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _discard_output() -> None:
    """Redirects stdout and stderr to /dev/null after the terminal is lost, unless they go to a regular file.

    Writing to a lost terminal would fail, and so would writing to a `tee` that ended with it.
    """
    with open(os.devnull, "wb") as nowhere:
        for descriptor in (1, 2):
            with suppress(OSError):
                if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                    os.dup2(nowhere.fileno(), descriptor)
