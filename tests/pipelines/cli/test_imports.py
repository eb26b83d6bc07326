"""A command loads only the libraries that it needs, because each takes a second or more."""

import subprocess
import sys

import pytest

from tests.support import scene, shot

PROGRAM = """
import sys
from worldreel.pipelines import cli

assert cli.run() == 0
print(*sys.modules)
"""


def list_imports(*arguments: object) -> set[str]:
    """Runs a command in a new process, and returns the modules that it has loaded."""
    command = [sys.executable, "-c", PROGRAM, *map(str, arguments)]
    return set(subprocess.check_output(command, text=True).splitlines()[-1].split())


@pytest.mark.slow
def test_exporting_single_clips_as_npz_loads_neither_torch_nor_the_solvers_of_scipy(tmp_path):
    dataset = shot.store([scene.tiny()], tmp_path / "data")

    modules = list_imports("export", dataset, "--format=npz", "--size=stored", "--to", tmp_path / "arrays")

    assert "worldreel.pipelines.export.formats.npz" in modules, "the clip must be exported in the main process"
    assert not modules & {"torch", "scipy.optimize", "scipy.ndimage"}
