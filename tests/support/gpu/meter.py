"""Measures the peaks of GPU memory, main memory and disk space of code that runs on the simulated GPU.

It uses nothing of worldreel. The simulated GPU counts its own bytes. Main memory is what the C library's `malloc` has
handed out, minus those bytes. It therefore includes arrays and tensors of any library, but no mapped files.
"""

import ctypes
import sys
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from . import card

INTERVAL_SECONDS = 0.02
_DELETIONS = ("os.remove", "os.rename", "shutil.rmtree")
_meters = []


@dataclass
class Usage:
    """Bytes of GPU memory, main memory and disk space."""

    gpu: float = 0
    host: float = 0
    disk: float = 0


class _HeapStatistics(ctypes.Structure):
    """The result of glibc's `mallinfo2`."""

    _fields_ = [
        (name, ctypes.c_size_t)
        for name in "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost".split()  # noqa: SIM905
    ]


class _Meter:
    """Keeps the largest readings of main memory, above its level at the start, and of the size of a folder."""

    def __init__(self, folder: Path) -> None:
        self.peak = Usage()
        self._folder = folder
        self._device = sys.modules["second_device"]
        library = ctypes.PyDLL(None)  # its calls keep the GIL, so no operator starts or ends during a reading
        if not hasattr(library, "mallinfo2"):
            pytest.skip("needs glibc 2.33 or newer")
        self._read_heap = library.mallinfo2
        self._read_heap.restype = _HeapStatistics
        self._host_at_start = self._host_bytes()

    def _host_bytes(self) -> int:
        """Returns the main memory in use, or 0 while an operator of the simulated GPU would distort the reading."""
        gpu_bytes = self._device.memory.now
        calls = self._device.calls.total()
        was_running = bool(self._device.running)
        heap = self._read_heap()
        if was_running or calls != self._device.calls.total() or gpu_bytes != self._device.memory.now:
            return 0
        return heap.uordblks + heap.hblkhd - gpu_bytes

    def read_host(self) -> None:
        self.peak.host = max(self.peak.host, self._host_bytes() - self._host_at_start)

    def read_disk(self) -> None:
        with suppress(FileNotFoundError):  # another thread has renamed a file, and has taken its own reading
            size = sum(path.stat().st_size for path in self._folder.rglob("*") if path.is_file())
            self.peak.disk = max(self.peak.disk, size)


def _on_event(event, _arguments):
    """Reads the meters before a file is deleted or replaced, which is when a folder is largest."""
    if _meters and event in _DELETIONS:
        _meters[-1].read_host()
        _meters[-1].read_disk()


sys.addaudithook(_on_event)


@contextmanager
def measure(folder: Path, free_gpu_bytes=None):
    """Yields a `Usage`, which holds the block's peaks when it has ended. Only files in `folder` count.

    Main memory is read at intervals too, so a busy machine may miss a short peak, but never adds one.
    """
    with card.memory(free_gpu_bytes) as counters:
        gpu_at_start = counters.now
        meter = _Meter(folder)
        has_ended = threading.Event()

        def read_until_the_end():
            while not has_ended.wait(INTERVAL_SECONDS):
                meter.read_host()

        reader = threading.Thread(target=read_until_the_end)
        _meters.append(meter)
        reader.start()
        try:
            yield meter.peak
        finally:
            has_ended.set()
            reader.join()
            _meters.pop()
            meter.read_disk()
            meter.peak.gpu = counters.peak - gpu_at_start
