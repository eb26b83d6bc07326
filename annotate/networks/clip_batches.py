"""Runs a shared model on the inputs of several clips at once, without making any clip wait for others.

A worker hands its input in early, and collects the result when it has nothing else left to do. If the result is not
ready by then, the model runs on that input and on those that other workers have handed in meanwhile. So batches are
full on a busy device. A clip runs alone if it has no company when its turn comes, if its batch has failed, or if its
input was lost with the network process. A failure is then its own.
"""

import logging
import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, ClassVar

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Batched:
    """A model that maps a list of inputs, each of one clip, to the list of their results."""

    run: Callable[[list[Any]], list[Any]]
    size: int
    """The most clips in a batch."""

    def __call__(self, inputs: Any) -> Any:
        """Runs the model on one clip alone."""
        (result,) = self.run([inputs])
        return result


@dataclass(frozen=True, kw_only=True, eq=False)
class BatchRequest:
    """A worker's request about the input to which it gave the `ticket`. `sharing.Request` explains the two flags."""

    is_quick: ClassVar[bool] = True
    is_batch: ClassVar[bool] = False

    model: str
    ticket: uuid.UUID


@dataclass(frozen=True, kw_only=True, eq=False)
class HandIn(BatchRequest):
    """Leaves an input for a later batch. It replaces the worker's earlier one, so that memory stays bounded."""

    inputs: Any


class Collect(BatchRequest):
    """Asks for the result, if another clip's batch has computed it."""


class RunBatch(BatchRequest):
    """Asks for the result, and has it computed if necessary."""

    is_quick: ClassVar[bool] = False
    is_batch: ClassVar[bool] = True


class NoResult(Enum):
    """The answers in place of a result."""

    NOT_YET = auto()
    RUN_ALONE = auto()


def ask_early(send: Callable[[BatchRequest], Any], model: str, inputs: Any) -> Callable[[], Any]:
    """Hands an input in, and returns a function that collects its result or `NoResult.RUN_ALONE`."""
    ticket = uuid.uuid4()
    send(HandIn(model=model, ticket=ticket, inputs=inputs))

    def collect() -> Any:
        result = send(Collect(model=model, ticket=ticket))
        return send(RunBatch(model=model, ticket=ticket)) if result is NoResult.NOT_YET else result

    return collect


@dataclass(eq=False)
class _Entry:
    ticket: uuid.UUID
    inputs: Any
    result: Any = NoResult.NOT_YET


class Batcher:
    """Keeps the inputs that workers have handed in for one model, and their results. Any thread may call it."""

    def __init__(self, model: Batched) -> None:
        self._model = model
        self._entries: dict[int, _Entry] = {}
        """Each worker's latest input, the oldest first."""
        self._lock = threading.Lock()

    def __call__(self, worker: int, request: BatchRequest) -> Any:
        with self._lock:
            if isinstance(request, HandIn):
                self._entries.pop(worker, None)
                self._entries[worker] = _Entry(request.ticket, request.inputs)
            own = self._entries.get(worker)
            waiting = [entry for entry in self._entries.values() if entry.result is NoResult.NOT_YET]

        if own is None or own.ticket != request.ticket:
            return NoResult.RUN_ALONE
        if isinstance(request, RunBatch) and own in waiting:
            waiting.remove(own)
            self._run([own, *waiting][: self._model.size])
        return own.result

    def _run(self, batch: list[_Entry]) -> None:
        results = [NoResult.RUN_ALONE] * len(batch)
        if len(batch) > 1:
            try:
                results = self._model.run([entry.inputs for entry in batch])
            except Exception as error:  # the clip that caused it gets this error again when it runs alone
                log.warning("A batch of %d clips failed, so each runs alone: %s", len(batch), error)
        for entry, result in zip(batch, results, strict=True):
            entry.inputs = None
            entry.result = result
