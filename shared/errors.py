"""The errors that are not bugs.

Any other exception is a bug: it keeps its traceback, and counts toward the failure limit.
"""

import traceback
import warnings
from importlib.metadata import entry_points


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


def is_refusal(error: BaseException) -> bool:
    """Tells whether an exception reports bad input rather than a bug.

    worldreel reports bad input with `InputError`. Any ValueError whose traceback passes through a plug-in counts too,
    because the manual of earlier releases told plug-ins to raise one.
    """
    if isinstance(error, InputError):
        return True
    if not isinstance(error, ValueError):
        return False

    installed = entry_points()
    groups = (group for group in installed.groups if group.startswith("worldreel."))
    plugin_packages = {entry.module.partition(".")[0] for group in groups for entry in installed.select(group=group)}
    traceback_modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(module.partition(".")[0] in plugin_packages for module in traceback_modules)
