"""How results, warnings and progress look in a log and on a terminal."""

import io
import logging
import re
import sys

import pytest

from worldreel.shared.process import messages

log = logging.getLogger("worldreel.some.module")


def use_terminal(monkeypatch):
    """Replaces stderr with a fake color terminal of 60 columns, and returns its buffer."""
    screen = io.StringIO()
    screen.isatty = lambda: True
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setenv("COLUMNS", "60")
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    return screen


def test_results_go_to_stdout_and_warnings_and_hints_to_stderr(capsys):
    messages.result("Kept 1 clip.", *messages.table([("Data", "1 clip"), ("Memory", "1 GiB")]))
    messages.warning("100% failed.", "a\x1b.mp4")
    messages.next_step(messages.command("look", "my out"))

    assert capsys.readouterr() == (
        "Kept 1 clip.\n  Data    1 clip\n  Memory  1 GiB\n",
        "warning: 100% failed.\n  a\\x1b.mp4\nNext: `worldreel look 'my out'`\n",
    )


def test_details_are_printed_only_on_request(capsys):
    log.debug("hidden")
    messages.show_details()
    log.debug("shown")
    assert capsys.readouterr().err == "shown\n"


def test_delayed_messages_are_printed_by_severity_even_after_an_exception(capsys):
    @messages.warnings_last()
    def fail():
        messages.next_step("d")
        messages.note("c")
        log.warning("b")
        log.info("a")
        raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert capsys.readouterr().err == "a\nwarning: b\nnote: c\nNext: d\n"


def test_terminal_warning_is_colored_and_wrapped_without_splitting_a_command(monkeypatch):
    screen = use_terminal(monkeypatch)
    log.warning("The clip has no caption. Add one with `worldreel tools caption out`.")
    assert screen.getvalue().startswith("\x1b[")
    assert re.sub("\x1b.*?m", "", screen.getvalue()).splitlines() == [
        "warning: The clip has no caption. Add one with",
        "  `worldreel tools caption out`.",
    ]


def test_progress_in_a_log_is_rate_limited_and_not_repeated(capsys, monkeypatch):
    with messages.ProgressBar() as bar:
        for now, done in ((0, 0), (1, 1), (20, 2), (40, 2)):
            monkeypatch.setattr(messages.time, "monotonic", lambda now=now: now)
            bar.update(f"{done} of 3", done, 3)
    assert capsys.readouterr().err == "0 of 3\n2 of 3\n"


def test_progress_bar_on_stderr_does_not_capture_piped_stdout(capsys, monkeypatch):
    with monkeypatch.context() as patch:
        screen = use_terminal(patch)
        with messages.ProgressBar() as bar:
            bar.update("[red]1 of 3", 1, 3)
            messages.result("done")

    assert "━" in screen.getvalue()
    assert "[red]1 of 3" in screen.getvalue()
    assert capsys.readouterr().out == "done\n"
