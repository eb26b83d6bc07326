"""The calls that differ between operating systems. Each uses what Linux offers, and otherwise the nearest portable way.

Commands run on Linux and macOS. On Windows, clips can only be read.
"""

import contextlib
import ctypes
import os
import platform
import re
import signal
import socket
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from ..errors import InputError

PROC = Path("/proc")
SYS = Path("/sys")
_PR_SET_PDEATHSIG = 1
_PARENT_POLL_S = 0.25
_seek_lock = threading.Lock()


def check_supported() -> None:
    """Raises InputError on Windows."""
    if sys.platform == "win32":
        raise InputError(
            "this system is Windows, where only `read_clips` and `ClipDataset` work; "
            "run everything else in WSL 2 (`wsl --install`)"
        )


def c_function(name: str) -> Any:
    """Looks up a function of the C library. Returns None if this system lacks it."""
    return getattr(ctypes.CDLL(None, use_errno=True), name, None)


def read_kernel_file(path: Path) -> str:
    """Reads a file below /proc or /sys. Returns "" if it cannot be read, as on other systems than Linux."""
    try:
        return path.read_text()
    except OSError:
        return ""


def visible_cores() -> int:
    """Returns the number of cores on which this process may be scheduled."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))  # pyright: ignore[reportAttributeAccessIssue]
    return os.cpu_count() or 1


def running_threads() -> int:
    """Returns the number of runnable threads on this machine, or 0 if the system does not report it."""
    load = read_kernel_file(PROC / "loadavg").split()
    return int(load[3].partition("/")[0]) if load else 0


def describe_processors(*, gpus: bool) -> list[str]:
    """Lists the models and features of this machine's CPUs or, with `gpus`, the models and the driver of its GPUs."""
    driver = PROC / "driver" / "nvidia"
    paths = [driver / "version", *driver.glob("gpus/*/information")] if gpus else [PROC / "cpuinfo"]
    text = "\n".join(read_kernel_file(path) for path in paths)
    lines = re.findall(r"(?m)^(?:model name|flags|Features|Model|NVRM).*", text)
    return sorted(set(lines)) or [platform.machine()]


def total_memory_bytes() -> int:
    return psutil.virtual_memory().total


def resident_bytes(pid: int) -> int:
    """Returns the resident memory of a process, or 0 if it has ended.

    On Linux, pages that can be shared do not count. Most are mapped files, such as a network's weights, which the
    system can drop.
    """
    try:
        memory = psutil.Process(pid).memory_info()
    except psutil.Error:
        return 0
    return memory.rss - getattr(memory, "shared", 0)


def count_oom_kills() -> int:
    """Returns a counter that rises when Linux kills a process for lack of memory. One kill may count twice."""
    text = read_kernel_file(PROC / "vmstat") + read_kernel_file(SYS / "fs/cgroup/memory.events")
    return sum(int(count) for count in re.findall(r"^oom_kill (\d+)", text, re.M))


def machine_id() -> str:
    """Returns an ID of this machine or container since its last boot. Processes that share it see the same PIDs."""
    try:
        boot = (PROC / "sys/kernel/random/boot_id").read_text().strip()
        return boot + os.readlink(PROC / "self/ns/pid")
    except OSError:
        return f"{socket.gethostname()}-{psutil.boot_time()}"


def start_time(pid: int) -> str:
    """Returns a process's start time, which distinguishes it from a later one with its PID; "" if it has ended."""
    # Linux counts ticks since the boot. Unlike psutil's time, they stay the same when the clock is set.
    stat_fields = read_kernel_file(PROC / str(pid) / "stat").rpartition(")")[2].split()
    if stat_fields:
        return "" if stat_fields[0] == "Z" else stat_fields[19]

    try:
        process = psutil.Process(pid)
        return "" if process.status() == psutil.STATUS_ZOMBIE else str(process.create_time())
    except psutil.Error:
        return ""


def die_with(parent: int) -> None:
    """Makes this process end when its parent process does.

    On Linux, the kernel kills it. Elsewhere a thread does, which must wait while native code holds the GIL.
    """
    prctl = c_function("prctl")
    if prctl is None:
        threading.Thread(target=_exit_after, args=(parent,), daemon=True).start()
        return
    prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def _exit_after(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_PARENT_POLL_S)
    os._exit(1)


def kill_group(leader: int) -> None:
    """Kills what is left of a child's process group."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS denies it if only zombies are left
        os.killpg(leader, signal.SIGKILL)


def anonymous_file() -> int:
    """Creates an empty file without a name, and returns its descriptor.

    Linux keeps the file in memory, where a container's limit on /dev/shm does not apply to it.
    """
    memfd_create = c_function("memfd_create")  # some builds of Python lack `os.memfd_create`
    if memfd_create is None:
        with tempfile.TemporaryFile() as file:
            return os.dup(file.fileno())
    descriptor = memfd_create(b"worldreel", 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    os.set_inheritable(descriptor, False)
    return descriptor


def open_to_read(path: str) -> int:
    """Opens a file in binary mode for `read_at`, and returns its descriptor."""
    return os.open(path, os.O_RDONLY | getattr(os, "O_BINARY", 0))


def read_at(descriptor: int, length: int, offset: int) -> bytes:
    """Reads up to `length` bytes at an offset. Threads may share the descriptor."""
    if hasattr(os, "pread"):
        return os.pread(descriptor, length, offset)
    with _seek_lock:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, length)


def has_exclusive_lock(path: str) -> bool:
    """Tells whether a process has an exclusive `flock` on a file, by taking a shared one for a moment.

    Unlike `filelock`, it needs no permission to write, so it also works in the folder of another user.
    """
    try:
        import fcntl

        with open(path) as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (ImportError, OSError) as error:
        return isinstance(error, BlockingIOError)
    return False


@contextlib.contextmanager
def locked(descriptor: int) -> Iterator[None]:
    """Waits for a `flock` and holds it. On a file system without such locks, the block runs at once."""
    import fcntl

    with contextlib.suppress(OSError):
        fcntl.flock(descriptor, fcntl.LOCK_EX)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing would not free it if a child was forked meanwhile
