"""Whom the loss of a network process costs, if no single clip caused it."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from worldreel.pipelines.engine.tasks import Failure
from worldreel.pipelines.engine.workers.call_queue import Attempt, CallQueue, QueuedCall
from worldreel.pipelines.engine.workers.calls import Call


@pytest.fixture
def queue() -> Iterator[CallQueue]:
    with closing(CallQueue()) as opened:
        yield opened


def add(queue: CallQueue, *, is_batch: bool = False) -> QueuedCall:
    attempt = Attempt("a clip", timeout_s=100, option="timeout_s", worked_s=7)
    return queue.add(Call(mailbox=1, sizes=(1,), is_batch=is_batch), attempt)


def test_a_hung_batch_costs_the_clip_that_asked_for_it_neither_its_attempt_nor_its_time(queue: CallQueue) -> None:
    queued = add(queue, is_batch=True)
    queued.is_sent = True
    queue.begin_turn(1)
    queued.attempt.worked_s = 101

    queue.blame(Failure(kind="timeout", message=""))
    queue.take_back()

    assert not queued.outcome.done()
    assert queued.attempt.worked_s == 7
    assert queue.list_unsent() == [queued]


def test_a_call_does_not_wait_forever_for_processes_that_die_between_calls(queue: CallQueue) -> None:
    queued = add(queue)
    has_failed = []
    for _ in range(3):
        queued.is_sent = True
        queue.blame(Failure(kind="crash", message=""))
        queue.take_back()
        has_failed.append(queued.outcome.done())

    assert has_failed == [False, False, True]
    assert queued.outcome.result().kind == "killed", "which is no fault of the clip"
