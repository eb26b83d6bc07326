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
    """Calls `action` when this signal arrives. Outside the main thread, which alone can handle signals, it does nothing."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(number, lambda *_: action())
    try:
        yield
    finally:
        signal.signal(number, before)


@contextmanager
def asked_to_end(action: Callable[[], Any]) -> Iterator[None]:
    """Calls `action` at SIGTERM, and when the terminal is lost (SIGHUP). Under nohup, SIGHUP stays ignored."""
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
    """Processes that start in this block never get this signal. This process still handles it, after the block."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {number})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _discard_output() -> None:
    """Writing to a lost terminal fails, and so does writing to a `tee` that ended with it. Output to a file goes on."""
    with open(os.devnull, "wb") as nowhere:
        for descriptor in (1, 2):
            with suppress(OSError):
                if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                    os.dup2(nowhere.fileno(), descriptor)
