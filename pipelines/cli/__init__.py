"""The command line: a file for each command or group.

Nothing heavy is imported here, so that `--help` answers at once.
"""

from importlib import import_module

from .common import app
from .entry_point import main, run

__all__ = ["app", "main", "run"]

_FILES = (
    "annotate",
    "curate",
    "clips",
    "export",
    "remove",
    "train",
    "generate",
    "config",
    "evaluate",
    "experiments",
    "tools",
)
for _name in _FILES:
    import_module(f"{__name__}.{_name}")  # registers its commands, in the order of `--help`
