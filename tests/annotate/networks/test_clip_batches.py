"""A shared model serves several clips at once, although none waits for company or suffers from its neighbors."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from worldreel.annotate.networks import sharing
from worldreel.annotate.networks.clip_batches import Batched
from worldreel.annotate.networks.sharing import Client, Host, ask_early, shareable


class _Device:
    """A host with a model that capitalizes up to three words at once, and fails on the word "bad"."""

    def __init__(self) -> None:
        self.batches: list[str] = []
        self.requests: list[Any] = []
        self.before_turn: Callable[[], Any] = lambda: None
        self._load = shareable(lambda: Batched(self._capitalize, size=3))
        self.restart()

    def restart(self) -> None:
        self._host = Host()
        with sharing.loading_through(self._host):
            self._load()

    def _capitalize(self, words: list[str]) -> list[str]:
        self.batches.append(" ".join(words))
        if "bad" in words:
            raise ValueError("a bad word")
        return [word.upper() for word in words]

    def _send(self, worker: int, request: Any) -> Any:
        if request.is_batch:
            self.before_turn()
        self.requests.append(request)
        return self._host(worker, request)

    def ask(self, words: str, first_worker: int = 0) -> list[Callable[[], Any]]:
        """Has worker k hand in word k, and returns the functions that collect the results."""
        collectors = []
        for worker, word in enumerate(words.split(), first_worker):
            with sharing.loading_through(Client(partial(self._send, worker))):
                collectors.append(ask_early(self._load(), word))
        return collectors


def test_first_clip_that_needs_its_result_takes_the_oldest_others_along() -> None:
    device = _Device()
    a, b, c, d, e = device.ask("a b c d e")
    assert device.batches == []

    assert [collect() for collect in (d, a, e, c, b)] == ["D", "A", "E", "C", "B"]
    assert device.batches == ["d a b", "e c"]


def test_input_of_an_abandoned_clip_is_dropped_when_its_worker_begins_another() -> None:
    device = _Device()
    device.ask("abandoned")
    (collect,) = device.ask("lone")
    assert (collect(), device.batches) == ("LONE", ["lone"])


def test_result_of_a_workers_later_input_is_not_given_for_its_earlier_one() -> None:
    device = _Device()
    (earlier,) = device.ask("earlier")
    (later,) = device.ask("later")
    assert (later(), earlier()) == ("LATER", "EARLIER")


def test_lone_clip_makes_an_ordinary_call_whose_failure_is_its_own() -> None:
    device = _Device()
    (collect,) = device.ask("lone")
    assert collect() == "LONE"
    assert isinstance(device.requests[-1], sharing.Request)


def test_clip_takes_along_those_that_arrive_while_it_waits_for_the_device() -> None:
    """`tools caption` collects each result right after handing in its input."""
    device = _Device()
    (collect,) = device.ask("first")
    device.before_turn = lambda: device.ask("late later", first_worker=1)

    assert (collect(), device.batches) == ("FIRST", ["first late later"])


def test_error_in_a_batch_reaches_only_the_clip_that_caused_it() -> None:
    device = _Device()
    a, bad, c = device.ask("a bad c")

    assert (a(), c()) == ("A", "C")
    with pytest.raises(ValueError, match="a bad word"):
        bad()
    assert device.batches == ["a bad c", "a", "c", "bad"]


def test_clips_run_alone_after_their_host_was_replaced() -> None:
    device = _Device()
    a, b = device.ask("a b")
    device.restart()
    assert (a(), b(), device.batches) == ("A", "B", ["a", "b"])
