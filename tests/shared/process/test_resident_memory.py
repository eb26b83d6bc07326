"""The memory of a process counts what the system cannot take back."""

import mmap
import os
import sys

import numpy as np
import pytest

from worldreel.shared.process import system

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells mapped files apart")
SIZE = 64 << 20


def test_mapped_file_on_a_disk_does_not_count(tmp_path):
    (tmp_path / "weights").write_bytes(bytes(SIZE))
    before = system.resident_bytes(os.getpid())

    weights = np.memmap(tmp_path / "weights", mode="c")
    assert not weights.any()

    assert system.resident_bytes(os.getpid()) - before < SIZE / 4


def test_private_memory_counts():
    before = system.resident_bytes(os.getpid())
    with mmap.mmap(-1, SIZE, mmap.MAP_PRIVATE) as memory:
        np.frombuffer(memory, np.uint8)[:] = 1
        assert system.resident_bytes(os.getpid()) - before > SIZE / 2
