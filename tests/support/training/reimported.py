"""Runs a script in a process that imports worldreel anew, for example with plug-ins or from another release.

The process is forked, so it need not import torch and diffusers, which take most of the time of a start.
"""

from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from tests.support.processes import forked


def run(module: str, *arguments: object, path: Sequence[Path], folder: Path) -> None:
    """Calls a module's `main` in the working directory `folder`, with `path` at the start of Python's path."""
    forked.run(_main, module, arguments, path, folder)


def _main(module: str, arguments: tuple[object, ...], path: Sequence[Path], folder: Path) -> None:
    from worldreel.shared.process import heap

    forked.start_afresh(folder, path)
    with heap.freeze_after_loading():
        script = import_module(module)
    script.main(*arguments)
