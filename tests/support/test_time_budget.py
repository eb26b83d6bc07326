"""The report on the time of the test files."""

import pytest

from tests.support.time_budget import TimeBudget


def budget_after(seconds_of_files: list[float]) -> TimeBudget:
    """Reports one test for each file, which spends half of its time in fixtures."""
    budget = TimeBudget()
    for number, seconds in enumerate(seconds_of_files):
        for phase in ("setup", "call"):
            report = pytest.TestReport(
                f"{number}.py::test", ("", 0, ""), {}, "passed", None, phase, duration=seconds / 2
            )
            budget.pytest_runtest_logreport(report)
    return budget


def test_every_file_that_exceeds_its_share_is_listed() -> None:
    budget = budget_after([8] * 12 + [5] + [1] * 99)

    assert budget.describe(all_files=False) == [f"    8.0 s   4.0%  {n}.py  exceeds its share of 3%" for n in range(12)]
    assert len(budget.describe(all_files=True)) == 112


def test_a_run_of_a_few_files_has_no_budget() -> None:
    assert budget_after([1, 3]).describe(all_files=False) == ["    3.0 s  75.0%  1.py", "    1.0 s  25.0%  0.py"]
