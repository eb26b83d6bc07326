"""`pipelines/slurm.sh`, with small scripts in the place of Slurm, Ray and the command that they start."""

import os
import subprocess
from pathlib import Path

import pytest

import pipelines

PROGRAMS = {
    "scontrol": "echo first",
    "srun": 'exec "$@"',
    # like Ray, it exits with 0 if the cluster does not start, and otherwise with the status of the command after the dashes
    "ray": '[[ $1 == symmetric-run && $RAY_STARTS == True ]] || exit 0; while [[ $1 != -- ]]; do shift; done; "${@:2}"',
    "worldreel": 'printf "%s|" "$RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT" "$@"; exit "$STATUS"',
}


@pytest.mark.parametrize(("ray_starts", "status", "expected"), [(True, 0, 0), (True, 3, 3), (False, 0, 1)])
def test_the_job_succeeds_only_if_the_command_did(tmp_path: Path, ray_starts: bool, status: int, expected: int) -> None:
    for name, code in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/bash\n{code}\n")
        (tmp_path / name).chmod(0o755)
    environment = {
        "PATH": f"{tmp_path}:{os.defpath}",
        "HOME": str(tmp_path),
        "SLURM_JOB_NODELIST": "first",
        "SLURM_JOB_NUM_NODES": "1",
        "RAY_STARTS": str(ray_starts),
        "STATUS": str(status),
    }
    script = Path(pipelines.__file__).with_name("slurm.sh")
    job = subprocess.run(["bash", script, "my videos", "out"], env=environment, capture_output=True, text=True)
    assert job.returncode == expected
    assert job.stdout == ("600|annotate|my videos|out|--address|auto|" if ray_starts else "")
    assert ("did not run to its end" in job.stderr) == (not ray_starts)
    assert {path.name for path in tmp_path.iterdir()} == set(PROGRAMS)
