"""As `sitecustomize`, hides from a Python process what the system in PRETENDED_SYSTEM lacks: `macos` or `windows`.

Only psutil still sees /proc, because it has other means on those systems.
"""

import ctypes
import os
import signal
import sys
from typing import Any

import faster_start  # noqa: F401  (the suite's own `sitecustomize`, which this one hides)
import psutil  # noqa: F401  (it chooses its implementation before anything is hidden)

LINUX_FUNCTIONS = ("prctl", "memfd_create", "malloc_trim", "mallopt")
find_function = ctypes.CDLL.__getitem__


def find_portable_function(library: ctypes.CDLL, name: str) -> Any:
    if name in LINUX_FUNCTIONS:
        raise AttributeError(name)
    return find_function(library, name)


def hide_kernel_files(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.scandir") and str(arguments[0]).startswith(("/proc/", "/sys/")):
        caller = sys._getframe(1).f_globals["__name__"]
        if not caller.startswith("psutil"):
            raise PermissionError(arguments[0])


def remove(module: Any, *names: str) -> None:
    for name in names:
        vars(module).pop(name, None)


if os.environ["PRETENDED_SYSTEM"] == "windows":
    # These libraries have builds of their own for Windows.
    import concurrent.futures.thread  # noqa: F401

    import torch  # noqa: F401

    remove(os, "pread", "pwrite", "register_at_fork", "fork", "killpg", "sysconf", "getuid", "nice")
    remove(signal, "SIGKILL", "SIGHUP")
    sys.modules.update(fcntl=None, resource=None)

remove(os, "sched_getaffinity", "sched_setaffinity", "memfd_create", "posix_fadvise", "fdatasync")
sys.modules.update(decord=None)
ctypes.CDLL.__getitem__ = find_portable_function
sys.addaudithook(hide_kernel_files)
