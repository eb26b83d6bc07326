"""Talks to Slurm's controller about the job in which this process runs."""

import math
import os
import re
import signal
import socket
import subprocess
from dataclasses import dataclass

from .....shared.process import signals

_TIMEOUT_S = 10.0
_DEFAULT_KILL_WAIT_S = 30


@dataclass(frozen=True)
class JobState:
    """The time limit and the state of a Slurm job, as `scontrol` reports them. A missing time limit is infinite."""

    time_limit_s: float
    time_left_s: float
    is_being_killed: bool
    has_timed_out: bool
    is_preempted: bool
    is_requeued: bool


def read_job_state() -> JobState:
    """Reads this Slurm job's state with `scontrol`. Without an answer, the job appears to run without a time limit."""
    job = _show("job", _job_id())
    time_limit_s = parse_duration(job.get("TimeLimit", "")) or math.inf
    run_time_s = parse_duration(job.get("RunTime", "")) or 0
    return JobState(
        time_limit_s=time_limit_s,
        time_left_s=time_limit_s - run_time_s,
        is_being_killed=job.get("JobState") == "COMPLETING",
        has_timed_out=job.get("Reason") == "TimeLimit",
        is_preempted=job.get("PreemptTime", "None") != "None",
        is_requeued=int(job.get("Restarts", 0)) > int(os.environ.get("SLURM_RESTART_COUNT", 0)),
    )


def read_kill_wait_s() -> int:
    """Returns the time between SIGTERM and SIGKILL when Slurm ends a job."""
    match = re.search(r"^KillWait\s*= (\d+)", _scontrol("show", "config"), re.MULTILINE)
    return int(match[1]) if match else _DEFAULT_KILL_WAIT_S


def own_node() -> str:
    """Returns Slurm's name of this machine, or its host name if Slurm provides none, as under `salloc`.

    In that case, the machine need not be a node of the job.
    """
    return os.environ.get("SLURMD_NODENAME") or socket.gethostname().partition(".")[0]


def find_other_host() -> str | None:
    """Returns the host name or address of another node of the job, or None if the job has only this node."""
    for node in _scontrol("show", "hostnames", os.environ["SLURM_JOB_NODELIST"]).split():
        if node != own_node():
            return _show("node", node).get("NodeAddr", node)
    return None


def requeue_after_preemption() -> bool:
    """Requeues this preempted Slurm job if the job and its partition allow it. Returns whether it is requeued.

    Before version 24.05, Slurm does not requeue a preempted job that ends by itself within the grace time.
    """
    job_id = _job_id()
    partition = _show("partition", os.environ["SLURM_JOB_PARTITION"])
    if "REQUEUE" in partition.get("PreemptMode", "") and _show("job", job_id).get("Requeue") == "1":
        _scontrol("requeue", job_id)
    return read_job_state().is_requeued


def parse_duration(text: str) -> int | None:
    """Converts a duration such as `2-12:00:00` to seconds. Returns None for words such as `UNLIMITED`."""
    match = re.fullmatch(r"(?:(\d+)-)?(\d+):(\d+):(\d+)", text)
    if match is None:
        return None
    days, hours, minutes, seconds = map(int, match.groups(default="0"))
    return days * 86400 + hours * 3600 + minutes * 60 + seconds


def _job_id() -> str:
    """Returns the ID of this job. In a job array, one task's plain ID would stand for the whole array."""
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):
        return f"{os.environ['SLURM_ARRAY_JOB_ID']}_{task}"
    return os.environ["SLURM_JOB_ID"]


def _show(kind: str, name: str) -> dict[str, str]:
    """Returns the fields of a job, a node or a partition."""
    fields = re.findall(r"(\w+)=(\S*)", _scontrol("show", kind, name))
    return dict(reversed(fields))  # the first occurrence wins, because the user's own text comes last


def _scontrol(*arguments: str) -> str:
    """Returns the output of `scontrol`, which is empty after an error. A busy controller must not end the job."""
    try:
        with signals.hidden_from_children(signal.SIGTERM):  # Slurm sends it to all processes of the job
            process = subprocess.run(["scontrol", *arguments], capture_output=True, timeout=_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        return ""
    return process.stdout.decode(errors="replace")
