"""Sends inference requests from a worker to the process that hosts the shared networks, and times them.

The request and its answer are written to the worker's mailbox, a file in memory that both processes have open. Only a
small `Call` passes through the supervisors of the two processes. They admit one request at a time, and so know which
clip caused a failure.
"""

import os
import pickle
import threading
import time
from collections import Counter
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from ....shared.process.clock import Clock
from ..tasks import Call, Done

KEPT_BYTES = 16 << 20
"""The memory that a mailbox keeps between calls, because writing to fresh pages takes three times as long."""


class Caller:
    """Sends a worker's inference requests to the process that hosts the shared networks, and times them."""

    def __init__(self, pipe: Connection, mailbox: int) -> None:
        self._pipe = pipe
        self._mailbox = mailbox
        self._lock = threading.Lock()
        self.seconds: Counter[str] = Counter()
        """The sums of what `Callee` measures, and of `queued`: the time in which calls waited for their turn."""

    def __call__(self, request: Any) -> Any:
        """Sends an inference request to the process with the shared networks, and waits for its answer.

        If the request fails, this method never returns, because the worker's supervisor kills the process.
        """
        with self._lock:
            _write_message(self._mailbox, request)
            began = time.perf_counter()
            self._pipe.send(Call(mailbox=self._mailbox))
            seconds = self._pipe.recv().value
            self.seconds.update(seconds, queued=time.perf_counter() - began - seconds["wall"])
            answer = _read_message(self._mailbox)
            os.ftruncate(self._mailbox, KEPT_BYTES)
            return answer


caller: Caller | None = None
"""This worker's connection to its network process; None if it has none."""


class Callee:
    """Answers the workers' inference requests in the process that hosts the shared networks, and times them."""

    def __init__(self) -> None:
        self._idle_since: float | None = None

    def __call__(self, host: Callable[[int, Any], Any], call: Call) -> Done:
        """Runs a worker's inference request with `host`, and writes the answer to the file that held the request.

        Returns the time that this took, and the idle time before it.
        """
        idle = time.perf_counter() - self._idle_since if self._idle_since else 0.0
        clock = Clock()
        _write_message(call.mailbox, host(call.mailbox, _read_message(call.mailbox)))
        clock.lap("call")
        self._idle_since = time.perf_counter()
        return Done(value={"idle": idle} | {name: laps["call"] for name, laps in clock.seconds().items()})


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
        if calls:
            self._network_wall[stage] = round(calls["wall"], 4)
        self._total.update(calls)
        calls.clear()

    def seconds(self) -> dict[str, Any]:
        waits = {"queued": round(self._total["queued"], 4), "network_idle": round(self._total["idle"], 4)}
        return super().seconds() | {"network_wall": self._network_wall} | waits


def _write_message(mailbox: int, message: Any) -> None:
    with open(mailbox, "wb", closefd=False) as file:
        file.seek(0)
        pickle.dump(message, file, protocol=5)  # it writes arrays without copying them first


def _read_message(mailbox: int) -> Any:
    with open(mailbox, "rb", closefd=False) as file:
        file.seek(0)
        return pickle.load(file)
