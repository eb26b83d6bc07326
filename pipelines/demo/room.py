"""The demo's generated room. It needs no other step, so a process of its own makes it on whichever core is idle."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from ...shared.errors import InputError

FOLDER = "generated"
NICENESS = 10


@contextlib.contextmanager
def generating(root: Path, log: Path) -> Iterator[Callable[[], None]]:
    """Starts the process, and yields a function that waits for it. That raises InputError if the process has failed."""
    command = [sys.executable, "-m", __name__, str(root / FOLDER)]
    with log.open("ab") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file)

    def wait() -> None:
        if status := process.wait():
            raise InputError(f"generating the room ended with the status {status}; {log} says why")

    with process:
        try:
            yield wait
        finally:
            process.terminate()


def _generate(folder: str) -> None:
    # These imports take seconds, which the process that starts this one must not spend.
    from ...annotate.datasets.synthetic import rooms
    from ..export import viewer
    from ..train import generate
    from ..train.rooms import HELD_OUT

    room = rooms.clip(HELD_OUT[0], **generate.size_of(None).model_dump())
    viewer.show(generate.generator(None)(room.rgb[0], room.caption), folder, truth=room)


if __name__ == "__main__":
    os.nice(NICENESS)
    _generate(sys.argv[1])
