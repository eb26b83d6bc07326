"""The errors that are not bugs.

Any other exception is a bug: it keeps its traceback, and counts toward the failure limit.
"""

import warnings


class InputError(ValueError):
    """Reports an invalid file, option or environment. The command line prints it without a traceback.

    Its message says which file is affected, what was found, what was expected, and what to do.
    """


class NotFound(InputError):
    """There is no such file or folder."""


class UnreadInput(UserWarning):
    """A warning that part of the input is ignored and yields no label. `annotate` prints each such warning once."""


class StorageError(Exception):
    """Storage is unavailable: access denied, disk full, server unreachable, no such bucket. The data is not at fault.

    This is neither a ValueError nor an OSError, so that code which handles bad data does not catch it.
    """


def report_unread(message: str) -> None:
    """Warns the user that part of the input is ignored and yields no label."""
    warnings.warn(message, UnreadInput, stacklevel=2)
