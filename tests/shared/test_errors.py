"""A bug is never called bad input."""

import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support.command import worldreel
from worldreel.pipelines.annotate import status
from worldreel.shared.errors import InputError, NotFound, is_refusal


def test_input_error_counts_as_bad_input_but_a_numpy_error_does_not() -> None:
    with pytest.raises(ValueError, match="broadcast") as bug:
        np.zeros(2) + np.zeros(3)
    assert not is_refusal(bug.value)
    assert is_refusal(InputError("a.mp4: is empty"))
    assert is_refusal(NotFound("a.mp4: no such file"))


def test_value_error_from_a_plugin_counts_as_bad_input_rather_than_a_bug(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "strict_depth.py").write_text("def annotate():\n    raise ValueError('too dark')\n")
    (tmp_path / "strict_depth-1.dist-info").mkdir()
    (tmp_path / "strict_depth-1.dist-info" / "METADATA").write_text("Name: strict-depth\nVersion: 1\n")
    (tmp_path / "strict_depth-1.dist-info" / "entry_points.txt").write_text("[worldreel.depth]\nx = strict_depth:X\n")
    monkeypatch.syspath_prepend(tmp_path)

    with pytest.raises(ValueError, match="too dark") as refused:
        __import__("strict_depth").annotate()
    del sys.modules["strict_depth"]

    assert is_refusal(refused.value)


def test_a_bug_in_a_command_keeps_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "show", lambda *_, **__: np.zeros(2) + np.zeros(3))
    with pytest.raises(ValueError, match="broadcast"):
        worldreel("status", "out")
