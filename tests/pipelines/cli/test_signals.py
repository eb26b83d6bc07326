"""SIGTERM ends every command, in containers too, where a process that does not ask for it never sees it.

So does SIGHUP.
"""

import os
import pty
import signal
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.support.command import ONE_STEP_EACH, worldreel
from tests.support.processes import forked
from tests.support.training import runs
from worldreel.pipelines import cli
from worldreel.pipelines.curate import run as curation
from worldreel.pipelines.export import look
from worldreel.train.run.callbacks.metrics import Metrics

MODULES = {"curate": curation, "look": look}


def terminate(command: str, folder: Path) -> None:
    """Sends SIGTERM during a command, and asserts that the command stops and restores the signal handler."""

    def work(*_: Any, **__: Any) -> None:
        signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # as for the first process of a container
    with patch.object(MODULES[command], command, work):
        assert "worldreel: interrupted" in worldreel(command, folder, code=130)
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_IGN


@pytest.mark.slow
@pytest.mark.parametrize("command", MODULES)
def test_sigterm_ends_a_command(command: str, tmp_path: Path) -> None:
    forked.run(terminate, command, tmp_path)


def lose_the_terminal(owner: Any, name: str, words: list[str], nohup: bool = False) -> None:
    """Runs the command `words`, and closes its terminal with SIGHUP when it calls the function `name` of `owner`."""
    window, terminal = pty.openpty()
    if not nohup:
        for descriptor in (1, 2):
            os.dup2(terminal, descriptor)
    signal.signal(signal.SIGHUP, signal.SIG_IGN if nohup else signal.SIG_DFL)
    owner = MODULES.get(owner, owner)
    original = getattr(owner, name)

    def hang_up(*arguments: Any, **named: Any) -> Any:
        setattr(owner, name, original)
        os.close(window)
        signal.raise_signal(signal.SIGHUP)
        return original(*arguments, **named)

    setattr(owner, name, hang_up)
    sys.argv = ["worldreel", *words]
    sys.exit(cli.run())


@pytest.mark.slow
@pytest.mark.parametrize(("nohup", "code"), [(False, 130), (True, 0)])
def test_a_lost_terminal_ends_a_command_except_under_nohup(trained: Path, nohup: bool, code: int) -> None:
    forked.run(lose_the_terminal, "curate", "curate", ["curate", str(trained / "data"), "--dry-run"], nohup, code=code)


@pytest.mark.slow
def test_training_saves_a_checkpoint_on_sighup(trained: Path, tmp_path: Path) -> None:
    words = ["train", str(trained / "data"), str(tmp_path), *ONE_STEP_EACH, "--set=phases.0.steps=5"]
    forked.run(lose_the_terminal, Metrics, "after_backward", words, code=143)
    assert runs.saved_steps(tmp_path) == [1]
