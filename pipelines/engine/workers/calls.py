"""Sends inference requests from a worker to the process that hosts the shared networks, and times them.

The request and its answer are written to the worker's `mailbox`. Only the small messages of this module pass through
the guards of the two processes, which so know which clip caused a failure.
"""

import os
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import Any

from ....shared.process.clock import Clock
from ..tasks import Failure
from . import mailbox


@dataclass(frozen=True, kw_only=True)
class Call:
    """Tells the network process that a worker has written a request to its mailbox."""

    mailbox: int
    """The descriptor of the mailbox."""
    sizes: tuple[int, ...]
    """The bytes of each part of the request. The answer is written behind it, so that the call can be repeated."""
    is_quick: bool = False
    """Whether the request runs no network. It is then answered at once, even while another call computes."""
    is_batch: bool = False
    """Whether the request also computes for other clips, so that its failure says nothing about this one."""
    task_began: float = 0.0
    """When the worker's task began, by the clock of its guard. The oldest task goes first.

    Serving calls in order of arrival would keep the workers in lockstep: all would wait for the networks at once, and
    then all would compete for the CPU.
    """


@dataclass(frozen=True, kw_only=True)
class Turn:
    """Tells the guard of a network process for whom that process computes from here on."""

    mailbox: int | None
    """The mailbox of the call, or None between two calls."""
    log_start: int = 0
    """Where the output of this call begins in the log."""
    held_mib: int = 0
    """The memory that the process held before the call."""


@dataclass(frozen=True, kw_only=True)
class Answer:
    """Tells a worker that the answer to its request is in its mailbox."""

    mailbox: int
    sizes: tuple[int, ...] = ()
    """The bytes of each part of the answer."""
    seconds: dict[str, float] = field(default_factory=dict)
    """What `Callee` has measured for the call."""
    failure: Failure | None = None
    """Why the answer could not be written. Such an answer does not reach the worker."""


class Caller:
    """Sends a worker's inference requests to the process that hosts the shared networks, and times them."""

    def __init__(self, pipe: Connection, mailbox: int) -> None:
        self._pipe = pipe
        self._mailbox = mailbox
        self._lock = threading.Lock()
        self.seconds: Counter[str] = Counter()
        """The sums of what `Callee` measures, and of `queued`: the time in which calls waited for their turn."""

    def __call__(self, request: Any) -> Any:
        """Sends a request of `annotate.networks.sharing` to the network process, and waits for its answer.

        If the request fails, this method never returns, because the worker's supervisor kills the process.
        """
        with self._lock:
            parts = mailbox.pack(request)
            mailbox.write(self._mailbox, parts)
            sizes = mailbox.measure(parts)

            began = time.perf_counter()
            call = Call(mailbox=self._mailbox, sizes=sizes, is_quick=request.is_quick, is_batch=request.is_batch)
            self._pipe.send(call)
            answer: Answer = self._pipe.recv()
            queued_s = time.perf_counter() - began - answer.seconds.get("wall", 0.0)
            self.seconds.update(answer.seconds | {"queued": queued_s})

            parts = mailbox.read(self._mailbox, answer.sizes, offset=sum(sizes))
            os.ftruncate(self._mailbox, mailbox.KEPT_BYTES)
            return mailbox.unpack(parts)


caller: Caller | None = None
"""This worker's connection to its network process; None if it has none."""


class CallerClock(Clock):
    """Times the labeling stages of a worker whose neural networks run in a separate, shared process.

    It includes the CPU time which that process spends for this worker, and excludes the time in its queue.
    """

    def __init__(self, caller: Caller) -> None:
        super().__init__()
        self._call_seconds = caller.seconds
        self._total = Counter[str]()
        self._network_wall: dict[str, float] = {}
        self._call_seconds.clear()

    def lap(self, stage: str) -> None:
        """Ends the timing of a labeling stage whose neural networks may have run in another, shared process.

        The CPU time of that process is added, and the time spent in its queue is subtracted from the wall time.
        """
        super().lap(stage)
        calls = self._call_seconds
        self.wall[stage] = round(self.wall[stage] - calls["queued"], 4)
        self.cpu[stage] = round(self.cpu[stage] + calls["cpu"], 4)
        self.network_cpu[stage] = round(self.network_cpu[stage] + calls["network_cpu"], 4)
        if "wall" in calls:
            self._network_wall[stage] = round(calls["wall"], 4)
        self._total.update(calls)
        calls.clear()

    def seconds(self) -> dict[str, Any]:
        waits = {name: round(self._total[name], 4) for name in ("queued", "network_idle", "network_stalled")}
        return super().seconds() | {"network_wall": self._network_wall} | waits
