"""A real Slurm cluster on simulated hosts: a login node, and two compute nodes with two pretended GPUs each.

`make walk-through` unpacks Debian's packages into `build/slurm`. They are laid over /usr only inside the namespaces of
`hosts.main`. As on a default Debian, each host resolves its own name to 127.0.1.1.
"""

import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.hosts import hosts
from tests.hosts.hosts import DISK, ROOT, Host

_FOLDER = Path(DISK, "slurm")
_SLURM_CONF = f"""
ClusterName=test
SlurmctldHost=login
SlurmUser=root
MailProg=/bin/true
StateSaveLocation={_FOLDER}/state
SlurmdSpoolDir={_FOLDER}/spool-%n
SlurmctldPidFile={_FOLDER}/login.pid
SlurmdPidFile={_FOLDER}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
# These two lines shorten the pause before a requeued job starts again.
AuthInfo=cred_expire=10
SchedulerParameters=sched_interval=2,batch_sched_delay=0
GresTypes=gpu
NodeName=node[1-2] CPUs=1 RealMemory=80000 Gres=gpu:2
PartitionName=main Nodes=ALL Default=YES GraceTime=300
PartitionName=urgent Nodes=ALL PriorityTier=2
"""
_CONFIGURATION = {
    "slurm.conf": _SLURM_CONF,
    "cgroup.conf": "CgroupPlugin=cgroup/v1\n",
    "gres.conf": "Name=gpu File=/dev/zero\nName=gpu File=/dev/full\n",  # any character device can stand for a GPU
}
_SET_UP = f"""
mount -t overlay overlay -o lowerdir=build/slurm/usr:/usr /usr
mount -t tmpfs tmpfs /sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs /run
ln -s "$PWD/pipelines" {DISK}/pipelines
mkdir /run/munge
cd /run/munge
mungekey --create --keyfile=key
munged --force --key-file=$PWD/key --log-file=$PWD/log --seed-file=$PWD/seed
"""


class Cluster:
    """A real Slurm cluster on three simulated hosts. Its commands run on their shared disk."""

    def __init__(self, variables: dict[str, str]) -> None:
        """Starts the hosts and Slurm, and waits for idle nodes. All commands get the environment `variables`."""
        self._variables = variables | {
            "SLURM_CONF": str(_FOLDER / "slurm.conf"),
            "RAY_DEFAULT_OBJECT_STORE_MAX_MEMORY_BYTES": "80000000",
        }
        _FOLDER.mkdir()
        for name, text in _CONFIGURATION.items():
            (_FOLDER / name).write_text(text)
        subprocess.run(["sh", "-ec", _SET_UP], cwd=ROOT, check=True)

        self.login = Host("login", 20)
        self.nodes = [Host("node1", 21), Host("node2", 22)]
        self._start_daemon(self.login, "slurmctld")
        for node in self.nodes:
            self._start_daemon(node, "slurmd")
        hosts.wait_until(lambda: self.run("sinfo --noheader --format=%T").split() == ["idle"])

    def _start_daemon(self, host: Host, daemon: str) -> None:
        lines = ["127.0.0.1 localhost", f"127.0.1.1 {host.name}"]
        lines += [f"{other.address} {other.name}" for other in (self.login, *self.nodes) if other is not host]
        hosts_file = _FOLDER / f"{host.name}.hosts"
        hosts_file.write_text("\n".join(lines) + "\n")
        self.run(f"mount --bind {hosts_file} /etc/hosts", host)
        host.start("sh", "-c", f"/usr/sbin/{daemon} -D 2>{_FOLDER}/{host.name}.log", **self._variables)

    def run(self, command: str, host: Host | None = None) -> str:
        """Runs a shell command that must succeed, by default on the login node, and returns its output."""
        script = f"cd {DISK}; exec </dev/null 2>&1; {command}"
        process = (host or self.login).start("sh", "-c", script, stdout=subprocess.PIPE, **self._variables)
        output = process.communicate()[0].decode()
        assert process.returncode == 0, f"{command}\n{output}"
        return output

    def submit(self, command: str) -> "Job":
        """Runs an `sbatch` command, but does not wait for the job."""
        print(f"{time.strftime('%T')} $ {command}", flush=True)
        output = self.run(command.replace(" --wait ", " "))
        return Job(self, int(output.split()[-1]))


@dataclass
class Job:
    """A submitted Slurm batch job, whose log and outcome a test can check."""

    cluster: Cluster
    id: int

    def read_log(self) -> str:
        log = Path(DISK, f"slurm-{self.id}.out")
        return log.read_text() if log.exists() else ""

    def has_ended(self) -> bool:
        return str(self.id) not in self.cluster.run("squeue --noheader --format=%i").split()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Waits for something that must happen before the job ends."""
        hosts.wait_until(lambda: condition() or self.has_ended())
        assert condition(), self.read_log()

    def expect(self, outcome: str = "finished successfully", status: int = 0) -> str:
        """Waits for the Slurm job to end with `status`, and returns its log.

        The log must have no stack trace, and its last line must contain `outcome`.
        """
        try:
            hosts.wait_until(self.has_ended, patience_s=3 * hosts.PATIENCE_S)
        finally:
            log = self.read_log()
            print(log, flush=True)

        last_line = log.splitlines()[-1]
        assert last_line.startswith(f"Job {self.id}: ")
        assert outcome in last_line
        assert "Traceback" not in log
        assert "SIGTERM received" not in log  # the start of a stack trace from Ray's native code
        assert f" ExitCode={status}:" in self.cluster.run(f"scontrol show job {self.id}")
        return log
