"""Divides the cases of one test between `make test` and `make test-slow`."""

from collections.abc import Iterable

import pytest


def slow_except(cases: Iterable[object], *quick: object) -> list[object]:
    """Returns the cases for `parametrize`, with the mark `slow` on all that are not in `quick`."""
    cases = list(cases)
    assert all(case in cases for case in quick)
    return [case if case in quick else pytest.param(case, marks=pytest.mark.slow) for case in cases]
