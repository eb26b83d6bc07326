"""SIGTERM ends every command, in containers too, where a process that does not ask for it never sees it."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from pipelines import cli
from pipelines.curate import run as curation
from pipelines.export import viewer


@pytest.mark.parametrize(("module", "command"), [(curation, "curate"), (viewer, "look")])
def test_sigterm_ends_a_command(
    module: Any, command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def work(*_: Any, **__: Any) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(60)

    before = signal.signal(signal.SIGTERM, signal.SIG_IGN)  # as for the first process of a container
    try:
        monkeypatch.setattr(module, command, work)
        monkeypatch.setattr(sys, "argv", ["worldreel", command, str(tmp_path)])
        assert cli.run() == 130
        assert "worldreel: interrupted" in capsys.readouterr().err
        assert signal.getsignal(signal.SIGTERM) == signal.SIG_IGN
    finally:
        signal.signal(signal.SIGTERM, before)
