"""Runs the demo's training in a subprocess. It needs only one core, so the other steps can run meanwhile."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from ...shared.errors import InputError
from ...shared.process import messages
from ...train.config import TrainRecipe
from .. import recipes

FOLDER = "run"
OPTIONS = ("splits=[train,validation,test]", "model.text.length=96", "logging.bar=false")
"""Trains on all clips, whichever split they fall into. The text length is raised so that no caption is truncated."""
NICENESS = 10
"""The process imports the trainer while clips are labeled, and must not delay the first of them."""


def recipe() -> TrainRecipe:
    return recipes.train_recipe("decoder", OPTIONS)


class TrainingProcess:
    """A handle to the demo's training subprocess, which waits until `begin` is called."""

    def __init__(self, process: "subprocess.Popen[bytes]", log: Path) -> None:
        self._process = process
        self._log = log

    def begin(self) -> None:
        """Tells the subprocess to start training, and returns at once. The dataset must have been curated."""
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `wait` reports a process that has ended
            self._process.stdin.write(b"\n")

    def wait(self) -> None:
        """Waits until the training has ended. Raises InputError if it has failed."""
        if status := self._process.wait():
            raise InputError(f"The demo's training failed with exit status {status}; {self._log} says why.")


@contextlib.contextmanager
def start_process(dataset_folder: Path, run_folder: Path, log: Path) -> Iterator[TrainingProcess]:
    """Launches the demo's training subprocess ahead of time, so that it can import its libraries in the background.

    Yields a handle whose `begin()` starts the training. If the `with` block ends early, the training saves a checkpoint
    and stops.
    """
    command = [sys.executable, "-m", __name__, str(dataset_folder), str(run_folder)]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}  # waking a second thread takes longer than these small layers
    with log.open("ab") as file:
        process = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=file, stderr=file, bufsize=0)

    with process:
        try:
            yield TrainingProcess(process, log)
        finally:
            process.terminate()


def _train_when_told(dataset_folder: str, run_folder: str) -> None:
    """Imports the trainer, waits for the parent process to send a line on stdin, and then trains the demo's model."""
    from ..train.run import train  # a slow import, which must not delay the parent process

    is_told = bool(sys.stdin.readline())

    # A finished run is skipped, because it would refuse a selection of clips that has changed since.
    if is_told and not Path(run_folder, "model").exists():
        train(dataset_folder, run_folder, recipe())


if __name__ == "__main__":
    os.nice(NICENESS)
    messages.show()
    _train_when_told(*sys.argv[1:])
