"""The cores and the memory that this process may use: those of the machine, or less in a container or a Slurm job."""

import math
import os
from collections.abc import Iterator
from pathlib import Path

from . import system

OWN_CGROUPS = system.PROC / "self/cgroup"
CGROUP_ROOT = system.SYS / "fs/cgroup"


def num_cores() -> int:
    """The fewest of the visible cores, the CPU quotas of the cgroups, and the cores of the Slurm job on this machine."""
    quotas = [_numbers(folder / "cpu.max") for folder in _cgroups("")]
    quotas += [
        _numbers(folder / "cpu.cfs_quota_us") + _numbers(folder / "cpu.cfs_period_us") for folder in _cgroups("cpu")
    ]
    limits = [math.ceil(quota[0] / quota[1]) for quota in quotas if len(quota) == 2]
    return min(limit for limit in (system.visible_cores(), _slurm("CPUS_ON_NODE"), *limits) if limit)


def memory_gib() -> float:
    """The least of the machine's memory, the limits of the cgroups, and the memory of the Slurm job on this machine."""
    limits = [system.total_memory_bytes()]
    limits += [limit for folder in _cgroups("") for limit in _numbers(folder / "memory.max")]
    limits += [limit for folder in _cgroups("memory") for limit in _numbers(folder / "memory.limit_in_bytes")]
    limits += [_slurm("MEM_PER_NODE") << 20, _slurm("MEM_PER_CPU") * _slurm("CPUS_ON_NODE") << 20]
    return min(filter(None, limits)) / 2**30


def _cgroups(controller: str) -> Iterator[Path]:
    """The folders of this process's cgroup and of those above it, whose limits hold too. Version 2 has the controller "".

    A container may have its own cgroup at the root, so that the folders below the root do not exist.
    """
    for line in system.read_kernel_file(OWN_CGROUPS).splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            own = Path(path.lstrip("/"))
            yield from (CGROUP_ROOT / controller / folder for folder in (own, *own.parents))


def _numbers(path: Path) -> list[int]:
    """The numbers in a file of a cgroup, without `max` and -1, which mean no limit."""
    return [int(word) for word in system.read_kernel_file(path).split() if word.isdecimal()]


def _slurm(name: str) -> int:
    """The number in one of Slurm's variables; 0 if there is none."""
    text = os.environ.get(f"SLURM_{name}", "")
    return int(text) if text.isdecimal() else 0
