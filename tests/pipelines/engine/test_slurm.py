"""The scripts for Slurm, with small ones in the place of Slurm, the launchers and the command that they start."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.hosts import example
from worldreel import pipelines

FOLDER = Path(pipelines.__file__).parent
PROGRAMS = {
    "scontrol": "echo first",
    "srun": 'while [[ $1 == --* ]]; do shift; done; exec "$@"',
    "torchrun": 'printf "%s\\n" "$@"',
    # like Ray, it exits with 0 if the cluster does not start, and otherwise with the status of the command after the dashes
    "ray": "[[ $RAY_AUTH_MODE == token ]] || exit 1; "
    '[[ $1 == symmetric-run && $RAY_STARTS == True ]] || exit 0; while [[ $1 != -- ]]; do shift; done; "${@:2}"',
    "worldreel": 'printf "%s|" "$RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT" "$@"; exit "$STATUS"',
}


def submit(folder: Path, name: str, **variables: str) -> subprocess.CompletedProcess[str]:
    for program, code in PROGRAMS.items():
        (folder / program).write_text(f"#!/bin/bash\n{code}\n")
        (folder / program).chmod(0o755)
    job = {"SLURM_JOB_NODELIST": "first", "SLURM_JOB_NUM_NODES": "2", "SLURM_JOB_ID": "7"}
    environment = {"PATH": f"{folder}:{os.defpath}", "HOME": str(folder), **job, **variables}
    return subprocess.run(["bash", FOLDER / name, "my videos", "out"], env=environment, capture_output=True, text=True)


@pytest.mark.parametrize(("ray_starts", "status", "expected"), [(True, 0, 0), (True, 3, 3), (False, 0, 1)])
def test_the_job_succeeds_only_if_the_command_did(tmp_path: Path, ray_starts: bool, status: int, expected: int) -> None:
    job = submit(tmp_path, "slurm.sh", RAY_STARTS=str(ray_starts), STATUS=str(status))
    assert job.returncode == expected
    assert job.stdout == ("600|annotate|my videos|out|--address|auto|" if ray_starts else "")
    assert ("did not run to its end" in job.stderr) == (not ray_starts)
    assert {path.name for path in tmp_path.iterdir()} == set(PROGRAMS)


def test_the_installed_torchrun_takes_the_options_of_the_training_script(tmp_path: Path) -> None:
    from torch.distributed.run import parse_args

    given = parse_args(submit(tmp_path, "slurm_train.sh", SLURM_GPUS_ON_NODE="8").stdout.splitlines())
    assert (given.nnodes, given.nproc_per_node, given.shutdown_timeout) == ("2", "8", 280)
    assert given.training_script_args == ["train", "my videos", "out"]


@pytest.mark.parametrize("script", sorted(FOLDER.glob("slurm*.sh")), ids=lambda script: script.name)
def test_a_script_asks_for_whole_machines_and_is_used_in_the_manual(script: Path) -> None:
    header = script.read_text().partition("\nset ")[0]  # sbatch reads no option after the first command
    assert {"--exclusive", "--mem=0"} <= set(" ".join(re.findall(r"^#SBATCH ([^#\n]*)", header, re.MULTILINE)).split())
    assert any(f" pipelines/{script.name} " in command for command in example.read_commands(example.SLURM))
