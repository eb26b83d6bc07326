"""The cores and the memory of a process on a machine of 128 cores and 1024 GiB."""

import os
from pathlib import Path

import pytest

from worldreel.shared.process import limits

GIB = 2**30
V1 = "4:memory:/job\n2:cpu,cpuacct:/job\n0::/\n"


@pytest.mark.parametrize(
    ("own", "files", "slurm", "expected"),
    [
        ("0::/user/a\n", {"user/a/cpu.max": "max 100000", "user/a/memory.max": "max"}, {}, (128, 1024)),
        ("0::/\n", {"cpu.max": "750000 100000", "memory.max": 32 * GIB}, {}, (8, 32)),
        ("0::/job/step\n", {"job/memory.max": 64 * GIB, "job/step/memory.max": "max"}, {}, (128, 64)),
        (
            V1,
            {
                "memory/job/memory.limit_in_bytes": 16 * GIB,
                "cpu/job/cpu.cfs_quota_us": -1,
                "cpu/job/cpu.cfs_period_us": 100,
            },
            {},
            (128, 16),
        ),
        (
            V1,
            {"memory/memory.limit_in_bytes": 2**63 - 4096, "cpu/cpu.cfs_quota_us": 400, "cpu/cpu.cfs_period_us": 100},
            {},
            (4, 1024),
        ),
        ("", {}, {"CPUS_ON_NODE": "12", "MEM_PER_NODE": "49152"}, (12, 48)),
        ("", {}, {"CPUS_ON_NODE": "12", "MEM_PER_CPU": "2048"}, (12, 24)),
        ("", {}, {"MEM_PER_NODE": "0"}, (128, 1024)),
    ],
)
def test_available_cores_and_memory_follow_the_tightest_cgroup_or_slurm_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, own: str, files: dict, slurm: dict, expected: tuple[int, int]
) -> None:
    for name, value in {"own": own, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(str(value))
    monkeypatch.setattr(limits, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(limits, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(128)), raising=False)
    monkeypatch.setattr(limits.system, "total_memory_bytes", lambda: 1024 * GIB)
    for name in ("CPUS_ON_NODE", "MEM_PER_NODE", "MEM_PER_CPU"):
        monkeypatch.setenv(f"SLURM_{name}", slurm.get(name, ""))

    assert (limits.num_cores(), limits.memory_gib()) == expected
