"""The cores and the memory that this process may use: those of the machine, or less in a container or a Slurm job."""

import math
import os
from collections.abc import Iterator
from pathlib import Path

from . import system

OWN_CGROUPS = system.PROC / "self/cgroup"
CGROUP_ROOT = system.SYS / "fs/cgroup"


def num_cores() -> int:
    """Returns how many CPU cores this process may use, given its affinity, its cgroup quotas and its Slurm job."""
    quotas = [_read_limits(folder / "cpu.max") for folder in _find_cgroups("")]
    quotas += [
        _read_limits(folder / "cpu.cfs_quota_us") + _read_limits(folder / "cpu.cfs_period_us")
        for folder in _find_cgroups("cpu")
    ]
    limits = [math.ceil(quota[0] / quota[1]) for quota in quotas if len(quota) == 2]
    return min(limit for limit in (system.visible_cores(), _read_slurm("CPUS_ON_NODE"), *limits) if limit)


def memory_gib() -> float:
    """Returns how much memory this process may use, given the machine, its cgroup limits and its Slurm job."""
    limits = [system.total_memory_bytes()]
    limits += [limit for folder in _find_cgroups("") for limit in _read_limits(folder / "memory.max")]
    limits += [limit for folder in _find_cgroups("memory") for limit in _read_limits(folder / "memory.limit_in_bytes")]
    limits += [_read_slurm("MEM_PER_NODE") << 20, _read_slurm("MEM_PER_CPU") * _read_slurm("CPUS_ON_NODE") << 20]
    return min(filter(None, limits)) / 2**30


def _find_cgroups(controller: str) -> Iterator[Path]:
    """Yields the folders of this process's cgroup and of its ancestors, whose limits apply too.

    `controller` is the name of a cgroup v1 controller, or "" for cgroup v2. Some of the folders may not exist, because
    a container may see its own cgroup at the root.
    """
    for line in system.read_kernel_file(OWN_CGROUPS).splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            cgroup = Path(path.lstrip("/"))
            yield from (CGROUP_ROOT / controller / folder for folder in (cgroup, *cgroup.parents))


def _read_limits(path: Path) -> list[int]:
    """Reads the numbers in a cgroup file, skipping `max` and -1, which mean no limit."""
    return [int(word) for word in system.read_kernel_file(path).split() if word.isdecimal()]


def _read_slurm(name: str) -> int:
    """Returns the number in the environment variable `SLURM_NAME`, or 0 if it has none."""
    text = os.environ.get(f"SLURM_{name}", "")
    return int(text) if text.isdecimal() else 0
