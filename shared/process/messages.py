"""Formats what the commands print: first the result, then warnings with their remedies, then the next step.

Results go to standard output. Notes and warnings go to standard error through the logger `worldreel`, so that a program
which uses the Python API can silence it. Library code simply logs: `log.info` gives a plain status line, `log.warning`
gives a line that begins with `warning:`, and `log.debug` is shown only with `--verbose`.

A warning means that the user should act, and says how. A note is advice that the user may ignore, and comes only from
the command that establishes its cause. What only describes the data is a line of the result, or a detail.
"""

import logging
import os
import shutil
import sys
import textwrap
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from . import terminal

if TYPE_CHECKING:
    from rich.console import Console
    from rich.progress import Progress

LOGGER = logging.getLogger("worldreel")
"""The parent of every module's logger."""

_INDENT = "  "
_LABEL_STYLES = {"worldreel": "bold red", "warning": "bold yellow", "note": "bold cyan", "Next": "bold green"}
_SECONDS_BETWEEN_LOG_LINES = 15.0


def show() -> None:
    """Prints status lines, notes and warnings from now on."""
    LOGGER.setLevel(logging.INFO)
    LOGGER.addHandler(_HANDLER)


def show_details() -> None:
    """Also prints what is logged at the level DEBUG. The option `--verbose` calls this."""
    LOGGER.setLevel(logging.DEBUG)


def is_first_rank() -> bool:
    """Whether this is the process that logs and writes reports: the only one, or the first under torchrun."""
    return os.environ.get("RANK", "0") == "0"


def is_verbose() -> bool:
    """Whether the user has asked for details."""
    return LOGGER.isEnabledFor(logging.DEBUG)


def result(*lines: str) -> None:
    """Prints lines of a command's result on standard output, with control characters escaped."""
    for line in lines:
        print(terminal.plain(line), flush=True)  # noqa: T201


def result_path(path: str, *sentences: str) -> None:
    """Prints the result of a command that writes one file or folder.

    A terminal shows the sentences. In a pipe, standard output gets only the path, so that a script can use it, and
    the sentences go to standard error.
    """
    if sys.stdout.isatty():
        result(*sentences)
        return

    for sentence in sentences:
        status(sentence)
    result(path)


def status(text: str) -> None:
    """Reports what the command is doing, or what it has just done."""
    LOGGER.info(terminal.plain(text))


def warning(text: str, *details: str) -> None:
    """Reports a problem and its remedy. Each of the `details`, such as an affected file, gets an indented line."""
    LOGGER.warning(_join(text, details))


def note(text: str, *details: str) -> None:
    """Reports something that the user should know, but need not act on."""
    LOGGER.info(_join(text, details), extra={"label": "note"})


def next_step(text: str) -> None:
    """Suggests what to do after this command. It is the last thing that a command prints."""
    LOGGER.info(terminal.plain(text), extra={"label": "Next"})


def error(text: str) -> None:
    """Reports why a command has failed. In a log this is one line that begins with `worldreel:`."""
    _print_labeled("worldreel", terminal.plain(text))


def command(*arguments: object) -> str:
    """Formats a worldreel command for use in a sentence, quoted so that it can be copied into a shell."""
    return f"`{terminal.command('worldreel', *map(str, arguments))}`"


def table(rows: Iterable[Sequence[str]]) -> list[str]:
    """Formats rows of equal length as indented lines with aligned columns."""
    rows = list(rows)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [_INDENT + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]


def titled_rows(title: str, lines: Iterable[str]) -> list[tuple[str, str]]:
    """Turns lines into rows for `table`, of which only the first has the title."""
    return [("" if position else title, line) for position, line in enumerate(lines)]


def duration(seconds: float) -> str:
    """Formats a duration, such as `40 s`, `12 min` or `3.5 hours`."""
    if seconds < 10:
        return f"{seconds:.1f} s"
    if seconds < 90:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 90 * 60 else f"{seconds / 3600:,.1f} hours"


@contextmanager
def warnings_last() -> Iterator[None]:
    """Delays the warnings, notes and next-step hints that the block logs, and prints them in that order at its end.

    Use it around short work only. Before long work, the user needs a warning at once.
    """
    held: list[logging.LogRecord] = []

    def pass_unless_labeled(record: logging.LogRecord) -> bool:
        if _label_of(record):
            held.append(record)
        return not _label_of(record)

    _HANDLER.addFilter(pass_unless_labeled)
    try:
        yield
    finally:
        _HANDLER.removeFilter(pass_unless_labeled)
        for record in sorted(held, key=lambda record: list(_LABEL_STYLES).index(_label_of(record))):
            _HANDLER.handle(record)


class ProgressBar:
    """Shows progress as a bar on a terminal, or as an occasional line in a log. The bar disappears when closed."""

    def __init__(self) -> None:
        self._bar: Progress | None = None
        self._logged_text = ""
        self._logged_at = float("-inf")

    def __enter__(self) -> "ProgressBar":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def update(self, text: str, done: float, total: float | None) -> None:
        """Updates the progress bar on a terminal, and otherwise logs `text` from time to time.

        A log gets only `text`, so it should hold the counts, as in `Labeling: 3 of 8 clips done`.
        """
        text = terminal.plain(text)
        if sys.stderr.isatty() and _HANDLER in LOGGER.handlers and LOGGER.isEnabledFor(logging.INFO):
            self._bar = self._bar or _start_bar()
            self._bar.update(self._bar.task_ids[0], description=text, completed=done, total=total)
        elif text != self._logged_text and time.monotonic() - self._logged_at >= _SECONDS_BETWEEN_LOG_LINES:
            self._logged_text = text
            self._logged_at = time.monotonic()
            LOGGER.info(text)

    def close(self) -> None:
        """Removes the bar from the terminal."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None


def _start_bar() -> "Progress":
    """Starts a Rich progress bar with a single task on standard error."""
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
    from rich.table import Column

    text = TextColumn("{task.description}", markup=False, table_column=Column(overflow="fold"))
    columns = (BarColumn(bar_width=20), TimeElapsedColumn(), text)
    # rich sends redirected lines to the bar's own stream, which would take results away from a pipe.
    bar = Progress(
        *columns, console=_console(), transient=True, refresh_per_second=4, redirect_stdout=sys.stdout.isatty()
    )
    bar.add_task("", total=None)
    bar.start()
    return bar


def _console() -> "Console":
    from rich.console import Console

    return Console(stderr=True, soft_wrap=True)


def _join(text: str, details: Sequence[str]) -> str:
    return f"\n{_INDENT}".join(map(terminal.plain, (text, *details)))


def _label_of(record: logging.LogRecord) -> str:
    return getattr(record, "label", "warning" if record.levelno >= logging.WARNING else "")


def _print_labeled(label: str, text: str) -> None:
    """Prints `label: text` to the current `sys.stderr`, which progress bars and the demo replace while they run."""
    line = f"{label}: {text}" if label else text
    if label and sys.stderr.isatty():
        line = _color(label) + _wrap(line).removeprefix(label)
    print(line, file=sys.stderr, flush=True)  # noqa: T201


def _color(label: str) -> str:
    console = _console()
    with console.capture() as captured:
        console.print(label, style=_LABEL_STYLES[label], end="")
    return captured.get()


def _wrap(text: str) -> str:
    """Breaks lines at the terminal's width, but never inside backticks, so that a command can still be copied."""
    parts = text.split("`")
    parts[1::2] = [part.replace(" ", "\0") for part in parts[1::2]]
    width = shutil.get_terminal_size().columns
    wrapper = textwrap.TextWrapper(width, subsequent_indent=_INDENT, break_long_words=False, break_on_hyphens=False)
    return "\n".join(map(wrapper.fill, "`".join(parts).split("\n"))).replace("\0", " ")


class _ToStandardError(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        try:
            _print_labeled(_label_of(record), self.format(record))
        except OSError:  # a lost terminal must not end the work
            self.handleError(record)


_HANDLER = _ToStandardError()
