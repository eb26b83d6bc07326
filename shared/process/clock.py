"""Measures how long each stage of some work takes, and how much of that time is spent inside networks."""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class _Networks(threading.local):
    cpu = 0.0
    """The CPU seconds that have passed while this thread was inside `in_network`."""


_networks = _Networks()


@contextmanager
def in_network() -> Iterator[None]:
    """Marks a `with` block as neural network inference, so that timing reports can show its CPU time separately.

    The process's CPU time during the block is added to a thread-local total. Nested blocks are not counted twice.
    """
    before = _networks.cpu
    began = time.process_time()
    try:
        yield
    finally:
        _networks.cpu = before + time.process_time() - began


class Clock:
    """A stopwatch that records the wall time and the CPU time of consecutive stages, in seconds.

    `network_cpu` is the part of `cpu` that was spent on model inference, inside `in_network` blocks.
    """

    def __init__(self) -> None:
        self.wall: dict[str, float] = {}
        self.cpu: dict[str, float] = {}
        self.network_cpu: dict[str, float] = {}
        self._last = _now()

    def lap(self, stage: str) -> None:
        """Records the time since the last lap, or since the start, for this stage. It replaces any earlier time."""
        now = _now()
        for seconds, end, start in zip((self.wall, self.cpu, self.network_cpu), now, self._last):
            seconds[stage] = round(end - start, 4)
        self._last = now

    def seconds(self) -> dict[str, Any]:
        """All measurements, under the names that they have in the journal."""
        return {"wall": self.wall, "cpu": self.cpu, "network_cpu": self.network_cpu}


def _now() -> tuple[float, float, float]:
    return time.perf_counter(), time.process_time(), _networks.cpu
