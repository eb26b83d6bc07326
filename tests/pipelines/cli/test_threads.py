"""The command shares the machine's cores with other programs."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only GNU OpenMP reports its spin count")
def test_the_threads_of_torch_do_not_spin_while_they_wait(annotated: Path, tmp_path: Path) -> None:
    """OpenMP reads its settings once, so this also fails if torch is imported too early."""
    env = os.environ | {"OMP_DISPLAY_ENV": "VERBOSE"}
    env.pop("OMP_WAIT_POLICY", None)
    dataset = shutil.copytree(annotated / "data", tmp_path / "data")
    command = [Path(sys.executable).with_name("worldreel"), "export", dataset, "--to=colmap"]  # its points need torch
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True)
    assert set(re.findall(r"GOMP_SPINCOUNT = '(\d+)'", done.stderr)) == {"0"}
