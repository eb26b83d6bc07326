"""Runs a script in a process that imports worldreel anew, for example with plug-ins or from another release.

The process is forked, so it need not import torch and diffusers, which take most of the time of a start.
"""

import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from tests.support.processes import forked


def run(module: str, *arguments: object, path: Sequence[Path], folder: Path) -> None:
    """Calls a module's `main` in the working directory `folder`, with `path` at the start of Python's path."""
    forked.run(_main, module, arguments, list(map(str, path)), folder)


def _main(module: str, arguments: tuple[object, ...], path: list[str], folder: Path) -> None:
    from tests.support.training import shortcuts
    from worldreel.shared.process import heap

    shortcuts.install()
    os.fsync = lambda _: None

    for name in [name for name in sys.modules if name.startswith("worldreel")]:
        del sys.modules[name]
    sys.meta_path[:] = [finder for finder in sys.meta_path if not finder.__module__.startswith("worldreel")]

    sys.path[:0] = path
    os.environ["PYTHONPATH"] = os.pathsep.join((*path, os.environ["PYTHONPATH"]))
    os.chdir(folder)
    with heap.freeze_after_loading():
        script = import_module(module)
    script.main(*arguments)
