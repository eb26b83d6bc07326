"""Makes a process's memory management cheap. `keep` and `release` need glibc, and do nothing with another C library.

By default, every large array gets fresh pages, which the kernel must map and clear. That takes a tenth or more of the
CPU time for a clip.
"""

import contextlib
import gc
import sys
from collections.abc import Iterator

_M_TRIM_THRESHOLD = -1
_M_MMAP_MAX = -4
_NEVER = -1


def keep() -> None:
    """Makes freed memory stay with this process until `release`."""
    from . import system  # psutil would slow down `--help`

    mallopt = system.c_function("mallopt")
    if mallopt is not None:
        mallopt(_M_MMAP_MAX, 0)
        mallopt(_M_TRIM_THRESHOLD, _NEVER)


def release() -> None:
    """Gives the free memory back to the system."""
    from . import system

    malloc_trim = system.c_function("malloc_trim")
    if malloc_trim is not None:
        malloc_trim(0)


@contextlib.contextmanager
def freeze_after_loading() -> Iterator[None]:
    """Pauses garbage collection while the block loads long-lived objects, such as models.

    Afterwards it freezes all live objects. Later collections skip frozen objects, which makes them faster.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Pauses garbage collection while the block imports large libraries, which then take a quarter less time.

    The collector would search their million objects again and again. If the block has imported anything, all live
    objects are frozen, so that later collections skip them.
    """
    num_modules = len(sys.modules)
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > num_modules:
            gc.freeze()
        if was_enabled:
            gc.enable()
