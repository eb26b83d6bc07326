"""A clock for retries that advances only while they wait."""

from types import SimpleNamespace

import pytest
import tenacity

from worldreel.shared.files import buckets


def install(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Makes retries wait on the fake clock, and returns the list of their waits."""
    waits: list[float] = []
    clock = SimpleNamespace(sleep=waits.append, monotonic=lambda: sum(waits))
    for module in (tenacity, tenacity.nap, buckets):
        monkeypatch.setattr(module, "time", clock)
    return waits
