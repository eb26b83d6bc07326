"""Answers the workers' calls in the network process, which reads and writes other calls while it computes one.

Only the main thread runs a model, unpacks its request and packs its answer. It tells the guard whose turn it is. The
threads that read ahead and write behind only copy bytes, and only a bounded number of them. So neither a clip's content
nor its size can make them fail, and the clip whose turn it is answers for a crash, a hang or a lack of memory.
"""

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

from ....shared.process import heap, system
from ....shared.process.clock import Clock
from ..tasks import Failure
from . import failures, mailbox
from .calls import Answer, Call, Turn

READ_AHEAD_BYTES = 256 << 20
"""The most memory for requests that wait for their turn. A clip of 49x480x720 has 51 MB of frames."""
WRITE_BEHIND_BYTES = 768 << 20
"""The most memory for answers that wait to be written. Such a clip has 400 MB of flow."""
_LOG = 2
"""The descriptor of the log, which is the standard error."""


@dataclass(eq=False)
class _Waiting:
    """A call that waits for its turn."""

    call: Call
    arrived: float = field(default_factory=time.perf_counter)
    parts: Future[mailbox.Parts] | None = None
    """The request, if it is read ahead."""


class Callee:
    """Runs the workers' calls with `host`, one at a time and the oldest task first, and times them.

    Each answer comes with these seconds: `wall` and `network_cpu` of its model, `cpu` of the whole process since the
    call before, `network_idle` since that call, and `network_stalled`, the part of that in which a call was waiting.
    """

    def __init__(self, pipe: Connection, host: Callable[[int, Any], Any], idle_s: float) -> None:
        """Prepares to answer calls. After `idle_s` without any, the process gives its free memory back."""
        self._idle_s = idle_s
        self._pipe = pipe
        self._host = host
        self._sending = threading.Lock()
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="reader")
        self._writer = ThreadPoolExecutor(2, thread_name_prefix="writer")  # a small answer can pass a large one

        self._changed = threading.Condition()
        """Guards the next two attributes."""
        self._waiting: list[_Waiting] = []
        self._unwritten_bytes = 0

        self._idle_since: float | None = None
        self._counted_cpu_s = time.process_time()

    def serve(self, first: Call) -> None:
        """Answers this call and all later ones, until the pipe closes or a call leaves the process unusable."""
        threading.Thread(target=self._receive, args=(first,), name="receiver", daemon=True).start()
        try:
            while True:
                self._take_turn()
        except Exception as error:  # the errors of models are answers, and do not get here
            self._send(failures.explain(error, is_fatal=True))

    def _send(self, message: Turn | Answer | Failure) -> None:
        with self._sending:
            self._pipe.send(message)

    def _receive(self, call: Call) -> None:
        """Takes the calls from the pipe. It answers the quick ones, and queues the others."""
        try:
            while True:
                if call.is_quick:
                    self._answer(call, partial(self._run_quickly, call), {})
                else:
                    self._enqueue(call)
                call = self._pipe.recv()
        finally:
            os._exit(0)  # the pipe has closed, and the main thread may be in a long call

    def _run_quickly(self, call: Call) -> mailbox.Parts:
        request = mailbox.unpack(mailbox.read(call.mailbox, call.sizes))
        return mailbox.pack(self._host(call.mailbox, request))

    def _enqueue(self, call: Call) -> None:
        with self._changed:
            self._waiting.append(_Waiting(call))
            self._waiting.sort(key=lambda waiting: waiting.call.task_began)
            self._read_ahead()
            self._changed.notify()

    def _read_ahead(self) -> None:
        """Starts to read the waiting requests that fit into `READ_AHEAD_BYTES`, in the order of their turns."""
        free_bytes = READ_AHEAD_BYTES - sum(sum(waiting.call.sizes) for waiting in self._waiting if waiting.parts)
        for waiting in self._waiting:
            call = waiting.call
            if waiting.parts is None and sum(call.sizes) <= free_bytes:
                waiting.parts = self._reader.submit(mailbox.read, call.mailbox, call.sizes)
                free_bytes -= sum(call.sizes)

    def _wait_for_call(self) -> tuple[_Waiting, float]:
        """Takes the next call from the queue. Also returns the time since which any call has been waiting."""
        with self._changed:
            has_call = self._changed.wait_for(lambda: self._waiting, self._idle_s)
        if not has_call:
            heap.release()

        with self._changed:
            self._changed.wait_for(lambda: self._waiting)
            waits_since = min(waiting.arrived for waiting in self._waiting)
            oldest = self._waiting.pop(0)
            self._read_ahead()
        return oldest, waits_since

    def _take_turn(self) -> None:
        """Computes the next call, and leaves its answer to the writer."""
        waiting, waits_since = self._wait_for_call()
        call = waiting.call
        log_start = os.fstat(_LOG).st_size
        self._send(Turn(mailbox=call.mailbox, log_start=log_start, held_mib=system.resident_bytes(os.getpid()) >> 20))

        # A request must not wait behind those that the reader has yet to read.
        if waiting.parts is None or waiting.parts.cancel():
            request = mailbox.read(call.mailbox, call.sizes)
        else:
            request = waiting.parts.result()
        result, seconds = self._compute(call, mailbox.unpack(request), waits_since)

        answer = mailbox.pack(result)
        num_bytes = sum(mailbox.measure(answer))
        with self._changed:
            has_room = self._unwritten_bytes + num_bytes <= WRITE_BEHIND_BYTES
            self._unwritten_bytes += num_bytes if has_room else 0
        if not has_room:
            mailbox.write(call.mailbox, answer, offset=sum(call.sizes))

        self._send(Turn(mailbox=None))
        if has_room:
            self._writer.submit(self._write_behind, call, answer, seconds)
        else:
            self._send(Answer(mailbox=call.mailbox, sizes=mailbox.measure(answer), seconds=seconds))

    def _compute(self, call: Call, request: Any, waits_since: float) -> tuple[Any, dict[str, float]]:
        """Runs a request, and returns its result with the seconds that the class describes."""
        began = time.perf_counter()
        clock = Clock()
        result = self._host(call.mailbox, request)
        clock.lap("call")

        idle_since = self._idle_since or began
        cpu_s = time.process_time()
        seconds = {
            "wall": clock.wall["call"],
            "cpu": cpu_s - self._counted_cpu_s,
            "network_cpu": clock.network_cpu["call"],
            "network_idle": began - idle_since,
            "network_stalled": began - max(idle_since, waits_since),
        }
        self._idle_since = time.perf_counter()
        self._counted_cpu_s = cpu_s
        return result, seconds

    def _write_behind(self, call: Call, answer: mailbox.Parts, seconds: dict[str, float]) -> None:
        self._answer(call, lambda: answer, seconds)
        with self._changed:
            self._unwritten_bytes -= sum(mailbox.measure(answer))

    def _answer(self, call: Call, get_answer: Callable[[], mailbox.Parts], seconds: dict[str, float]) -> None:
        """Writes an answer outside of its call's turn. An error fails this call, and not the one that computes."""
        try:
            answer = get_answer()
            mailbox.write(call.mailbox, answer, offset=sum(call.sizes))
        except Exception as error:
            self._send(Answer(mailbox=call.mailbox, failure=failures.explain(error)))
        else:
            self._send(Answer(mailbox=call.mailbox, sizes=mailbox.measure(answer), seconds=seconds))
