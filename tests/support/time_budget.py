"""A pytest plug-in that reports how long each test file takes, and which files exceed their share of the run.

The budget is a share, because seconds depend on the machine. Exceeding it fails no test.
"""

from collections import Counter

import pytest

MAX_SHARE = 0.03
MIN_FILES = 100
"""A run of fewer files is not a whole tier, so its shares mean nothing."""
NUM_SHOWN = 10


class TimeBudget:
    """Sums the time of each file's tests, including their fixtures. With `-v`, it lists all files."""

    def __init__(self) -> None:
        self._seconds = Counter[str]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(self, terminalreporter, config: pytest.Config) -> None:
        if len(self._seconds) > 1:
            terminalreporter.section("time of the test files")
            is_verbose = config.get_verbosity() >= 0  # our default is `-q`
            terminalreporter.line("\n".join(self.describe(all_files=is_verbose)))

    def describe(self, *, all_files: bool) -> list[str]:
        """Returns a line for each of the slowest files, and for each file that exceeds its share."""
        lines = []
        for rank, (file, seconds) in enumerate(self._seconds.most_common()):
            share = seconds / self._seconds.total()
            exceeds_share = share > MAX_SHARE and len(self._seconds) >= MIN_FILES
            if all_files or exceeds_share or rank < NUM_SHOWN:
                remark = f"  exceeds its share of {MAX_SHARE:.0%}" if exceeds_share else ""
                lines.append(f"{seconds:7.1f} s {share:6.1%}  {file}{remark}")
        return lines
