"""Quick scenarios on Slurm about the ways to submit and to stop a job.

A small program takes the place of `worldreel train`, because a real training that fits a CPU saves too quickly to be
interrupted. It is installed as pipx would do it, so that `python3` is another interpreter.
"""

import os
import sys
from pathlib import Path

from tests.hosts.hosts import DISK
from tests.hosts.slurm import Job
from tests.hosts.slurm_scenarios import STOPPED, cluster
from worldreel.shared import files

_PROGRAM = f"""#!{sys.executable}
import signal, sys, time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("A rank has started.")
if "--endless" in sys.argv:
    signal.sigwait([signal.SIGTERM])
    time.sleep(3)
    sys.exit({STOPPED})
"""
_SCRIPT = "pipelines/slurm_train.sh"


def install_program() -> str:
    """Returns the shell command that puts the program on the PATH."""
    program = Path(DISK, "bin", "worldreel")
    files.write_whole(program, _PROGRAM.encode())
    program.chmod(0o755)
    return f"export PATH={program.parent}:{os.defpath}"


def count_ranks(log: str) -> int:
    return log.count("A rank has started.")


def submit_without_gpu_request() -> None:
    job = cluster().submit(f"{install_program()}; sbatch --nodes=2 {_SCRIPT}")

    assert count_ranks(job.expect()) == 4


def activate_environment_in_job() -> None:
    job = cluster().submit(f"sbatch --nodes=2 --export=SLURM_CONF --wrap='{install_program()}; bash {_SCRIPT}'")

    job.expect()


def run_under_salloc() -> None:
    log = cluster().run(f"{install_program()}; salloc --nodes=2 --gpus-per-node=1 bash {_SCRIPT}")

    assert count_ranks(log) == 2


def start_endless_job() -> Job:
    job = cluster().submit(f"{install_program()}; sbatch --nodes=2 --gpus-per-node=1 {_SCRIPT} --endless")
    job.wait_until(lambda: count_ranks(job.read_log()) == 2)
    return job


def cancel_in_each_way() -> None:
    for options in ("", "--signal=TERM", "--signal=TERM --batch", "--signal=TERM --full"):
        job = start_endless_job()

        cluster().run(f"scancel {options} {job.id}")

        job.expect("was stopped and saved its progress", STOPPED)


def kill_processes_of_one_node() -> None:
    job = start_endless_job()

    process_ids = f"scontrol listpids {job.id}.0 | awk '$1 + 0 > 0 {{print $1}}'"
    cluster().run(f"kill -9 $({process_ids})", cluster().nodes[1])

    job.expect("failed, because the job lost its processes on a node", status=1)


SCENARIOS = {
    "no-gpu-request": submit_without_gpu_request,
    "own-environment": activate_environment_in_job,
    "salloc": run_under_salloc,
    "scancel": cancel_in_each_way,
    "killed-node": kill_processes_of_one_node,
}
