"""Runs the tests marked `gpu` on the simulated GPU.

That takes a process of its own, because the device cannot be removed again.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).parents[1]


@pytest.mark.slow
@pytest.mark.skipif(torch.version.cuda is not None, reason="the simulated GPU needs a CPU build of torch")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("marks", ["not release", pytest.param("release", marks=pytest.mark.release)])
def test_all_gpu_marked_tests_pass_on_a_simulated_gpu(marks, tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    environment |= {"PYTHONPATH": f"{ROOT}/tests/support/gpu:{ROOT}", "CUDA_VISIBLE_DEVICES": "0"}
    files = [
        str(path) for path in ROOT.glob("tests/**/test_*.py") if re.search(r"mark\.gpu|@needs_gp[u]", path.read_text())
    ]
    options = ["-m", f"gpu and {marks}", "-rfEs", f"--basetemp={tmp_path}/tests", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", *sorted(files), *options]

    process = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    assert process.returncode == 0, process.stdout + process.stderr
    assert "needs a GPU" not in process.stdout
