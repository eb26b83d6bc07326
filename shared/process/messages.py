"""Shows the notes and warnings that the library logs, as plain sentences on standard error."""

import logging
import sys


class _ToStandardError(logging.Handler):
    """Looks up `sys.stderr` for each record, because progress bars and the demo replace it while they run."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            print(self.format(record), file=sys.stderr, flush=True)  # noqa: T201
        except OSError:  # a lost terminal must not end the work
            self.handleError(record)


_HANDLER = _ToStandardError()
LOGGER = logging.getLogger("worldreel")
"""The parent of every module's logger."""


def show() -> None:
    """Prints everything from the level INFO upwards. Calling it again changes nothing."""
    LOGGER.setLevel(logging.INFO)
    LOGGER.addHandler(_HANDLER)
