"""A bug is never called bad input."""

import numpy as np
import pytest

from tests.support.command import worldreel
from worldreel.pipelines.annotate import status


def test_a_bug_in_a_command_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "show", lambda *_, **__: np.zeros(2) + np.zeros(3))
    with pytest.raises(ValueError, match="broadcast"):
        worldreel("status", "out")
