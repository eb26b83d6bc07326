"""SIGTERM ends every command, in containers too, where a process that does not ask for it never sees it."""

import signal
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.support.command import worldreel
from tests.support.processes import forked
from worldreel.pipelines.curate import run as curation
from worldreel.pipelines.export import viewer

MODULES = {"curate": curation, "look": viewer}


def terminate(command: str, folder: Path) -> None:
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
