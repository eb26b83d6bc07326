"""The library logs its notes, and the command line shows them."""

import logging

import pytest

from worldreel.pipelines import recipes


@pytest.fixture(autouse=True)
def without_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "-1")


def test_a_warning_is_a_labeled_sentence_on_standard_error(capsys: pytest.CaptureFixture[str]) -> None:
    recipes.cpu_fallback_overrides("open")
    assert capsys.readouterr() == ("", "warning: This machine has no GPU: the networks run on its CPU, slowly.\n")


def test_a_caller_can_silence_notes(caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]) -> None:
    with caplog.at_level(logging.ERROR, logger="worldreel"):
        recipes.cpu_fallback_overrides("open")
    assert capsys.readouterr() == ("", "")
