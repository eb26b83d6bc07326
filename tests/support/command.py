"""The command line without the seconds that a process takes to start."""

import io
import sys
from contextlib import redirect_stderr, redirect_stdout
from unittest.mock import patch

from worldreel.pipelines import cli

SMALL = ("--set=cut.frames=9", "--set=cut.fps=24", "--set=cut.height=96", "--set=cut.width=128")
"""Options of `worldreel annotate` for clips that take a second."""
TINY = (*SMALL[:2], "--set=cut.height=48", "--set=cut.width=64")
"""The same with a quarter of the pixels. Such clips may get no valid depth, so do not test their labels."""
KNOWN_FOCAL = "--set=cameras.horizontal_fov_deg=56"
"""The field of view of the tests' small rendered clips. Giving it skips the search for the focal length."""
ONE_STEP_EACH = (
    "--set=phases=[{stage: {kind: generator}, steps: 1}, {stage: {kind: decoder}, "
    "steps: 1}, {stage: {kind: joint}, steps: 1}]",
    "--set=batch=1",
    "--set=preflight=false",
)
"""Options of `worldreel train` that run one step of each training stage."""


def worldreel(*arguments: object, code: int = 0) -> str:
    """Runs `worldreel ARGUMENTS` in this process, and asserts that it exits with `code`.

    Returns its standard output, or its standard error if `code` is not 0.
    """
    out = io.StringIO()
    error = io.StringIO()
    with patch.object(sys, "argv", ["worldreel", *map(str, arguments)]), redirect_stdout(out), redirect_stderr(error):
        exit_code = cli.run()
    assert exit_code == code, out.getvalue() + error.getvalue()
    return error.getvalue() if code else out.getvalue()


def terminal_output(*arguments: object, code: int | None = 0) -> str:
    """Runs `worldreel ARGUMENTS` in this process, and returns stdout and stderr interleaved.

    It asserts that the exit code is `code`, unless that is None.
    """
    output = io.StringIO()
    with (
        patch.object(sys, "argv", ["worldreel", *map(str, arguments)]),
        redirect_stdout(output),
        redirect_stderr(output),
    ):
        exit_code = cli.run()
    assert code in (None, exit_code), output.getvalue()
    return output.getvalue()


def refusal(*arguments: object) -> str:
    """Runs a command that must fail without a traceback, and returns the last line of its standard error."""
    error_lines = worldreel(*arguments, code=1).strip().splitlines()
    assert error_lines[-1].startswith("worldreel: ")
    assert not any(line.startswith(("Traceback", "  File")) for line in error_lines)
    return error_lines[-1]
