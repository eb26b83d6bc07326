"""A command speaks before it loads its libraries, and its `--help` is readable and has a valid example."""

import importlib
import re
import shlex
import subprocess
import sys

import pytest
import typer

from tests.support.command import worldreel
from worldreel.pipelines import cli

COMMANDS = {
    name: command
    for name, command in typer.main.get_command(cli.app).commands.items()  # pyright: ignore[reportAttributeAccessIssue]
    if not hasattr(command, "commands")
}
PROGRAM = """
import os, sys

class EndAtFirstLibrary:
    def find_spec(self, name, *_):
        if name in ("numpy", "pyarrow", "torch", "diffusers"):
            os._exit(7)  # without flushing

sys.meta_path.insert(0, EndAtFirstLibrary())
from worldreel.pipelines import cli
cli.main()
"""


@pytest.mark.slow
@pytest.mark.parametrize("line", ["train out run --dry-run", "clips out --json", "tools score out"])
def test_the_first_line_reaches_a_pipe_before_any_library_is_loaded(line: str, tmp_path) -> None:
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM, *line.split()], capture_output=True, text=True, cwd=tmp_path
    )
    assert (process.returncode, process.stdout) == (7, "")
    assert process.stderr == f"Starting worldreel {line.partition(' out')[0]}...\n"


@pytest.mark.parametrize("name", COMMANDS)
def test_help_has_a_valid_example_and_no_python_types(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    text = re.sub(r"\x1b\[[\d;]*m", "", worldreel(name, "--help"))

    assert not re.search(r"\{[A-Z]|<\w", text)
    (arguments,) = re.findall(rf"Example: worldreel {name}(.*)", text)
    COMMANDS[name].make_context(name, shlex.split(arguments))


def test_python_gets_the_version_that_the_command_prints() -> None:
    package = importlib.import_module("worldreel")
    assert worldreel("--version") == f"worldreel {package.__version__}\n"
