"""Keeps account of the calls that the guard of a network process has accepted, and decides whom a failure costs.

If the process is lost, only the call that it was computing for one clip fails. All other calls are sent to the next
process, whether they were waiting, read ahead, or had their answer written.
"""

import contextlib
import dataclasses
import socket
import threading
import time
from concurrent.futures import Future

from ..tasks import Failure
from .calls import Answer, Call

_MAX_LOSSES = 3
"""A call fails, through no fault of its clip, after this many processes were lost while they computed nothing."""


@dataclasses.dataclass
class Attempt:
    """Tracks the time that one task, or the loading of a worker's models, has used, in order to enforce its timeout."""

    name: str
    timeout_s: float
    option: str
    """The option of `fleet` that sets the timeout."""
    worked_s: float = 0.0
    """Seconds of work since the last progress, without the waits for storage and in the network process's queue."""
    num_calls: int = 0
    began: float = dataclasses.field(default_factory=time.monotonic)


@dataclasses.dataclass(eq=False)
class QueuedCall:
    """A worker's call that has no outcome yet."""

    call: Call
    attempt: Attempt
    worked_before_s: float
    is_sent: bool = False
    """Whether the current network process has the call."""
    num_losses: int = 0
    outcome: Future[Answer | Failure] = dataclasses.field(default_factory=Future)


class CallQueue:
    """The calls to one network process that have no outcome yet. Any thread may `add`; the rest is for its guard."""

    def __init__(self) -> None:
        self._calls: dict[int, QueuedCall] = {}
        """The calls by their mailbox. A worker makes one call at a time."""
        self._lock = threading.Lock()
        self.running: QueuedCall | None = None
        """The call whose turn it is."""
        self.doorbell, self._button = socket.socketpair()
        """The doorbell becomes readable when a call is added."""
        self.doorbell.setblocking(False)

    def add(self, call: Call, attempt: Attempt) -> QueuedCall:
        queued = QueuedCall(dataclasses.replace(call, task_began=attempt.began), attempt, attempt.worked_s)
        with self._lock:
            self._calls[call.mailbox] = queued
        self._button.send(b"\0")
        return queued

    def list_sent(self) -> list[QueuedCall]:
        return [queued for queued in self._list() if queued.is_sent]

    def list_unsent(self) -> list[QueuedCall]:
        """Lists the calls that the process does not have, the oldest task first, and silences the doorbell."""
        with contextlib.suppress(BlockingIOError):
            self.doorbell.recv(4096)
        return [queued for queued in self._list() if not queued.is_sent]

    def _list(self) -> list[QueuedCall]:
        with self._lock:
            return sorted(self._calls.values(), key=lambda queued: queued.call.task_began)

    def begin_turn(self, mailbox: int | None) -> None:
        self.running = None if mailbox is None else self._calls[mailbox]

    def finish(self, mailbox: int, outcome: Answer | Failure) -> None:
        with self._lock:
            queued = self._calls.pop(mailbox)
        queued.outcome.set_result(outcome)

    def fail_all(self, failure: Failure) -> None:
        self.running = None
        for queued in self._list():
            self.finish(queued.call.mailbox, failure)

    def abort(self, error: Exception) -> None:
        """Raises an error of the guard itself in all threads that wait for a call."""
        with self._lock:
            aborted, self._calls = self._calls, {}
        for queued in aborted.values():
            queued.outcome.set_exception(error)

    def blame(self, failure: Failure) -> None:
        """Gives the failure that has ended the process to the call that caused it, if one did.

        A batch has no culprit. The next process does not know it, so its clips are then computed one at a time.
        """
        if self.running is None:
            for queued in self.list_sent():
                queued.num_losses += 1
                if queued.num_losses >= _MAX_LOSSES:
                    self.finish(queued.call.mailbox, dataclasses.replace(failure, kind="killed"))
        elif not self.running.call.is_batch:
            self.finish(self.running.call.mailbox, failure)

    def take_back(self) -> None:
        """Prepares the calls of a lost process to be sent again. Their lost work does not count against their time."""
        self.running = None
        for queued in self.list_sent():
            queued.is_sent = False
            queued.attempt.worked_s = queued.worked_before_s

    def close(self) -> None:
        self.doorbell.close()
        self._button.close()
