"""The clock splits CPU time by stage, and tells the part inside networks from the rest."""

import time

import pytest

from worldreel.shared.process.clock import Clock, in_network


def test_clock_counts_nested_inference_time_once_and_for_the_right_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    work: list[float] = []
    monkeypatch.setattr(time, "process_time", lambda: sum(work, 0.0))

    @in_network()
    def run_out_of_memory() -> None:
        work.append(4.0)
        raise MemoryError

    clock = Clock()
    work.append(1.0)
    with in_network():
        work.append(2.0)
        with pytest.raises(MemoryError):
            run_out_of_memory()
    clock.lap("depth")
    work.append(8.0)
    clock.lap("encode")

    assert clock.cpu == {"depth": 7.0, "encode": 8.0}
    assert clock.network_cpu == {"depth": 6.0, "encode": 0.0}
