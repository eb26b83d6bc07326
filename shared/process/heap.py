"""Makes a worker's memory management cheap. `keep` and `release` need glibc, and do nothing with another C library.

By default, every large array gets fresh pages, which the kernel must map and clear. That takes a tenth or more of the
CPU time for a clip.
"""

import contextlib
import gc
from collections.abc import Iterator

from . import system

_M_TRIM_THRESHOLD = -1
_M_MMAP_MAX = -4
_NEVER = -1


def keep() -> None:
    """Makes freed memory stay with this process until `release`."""
    mallopt = system.c_function("mallopt")
    if mallopt is not None:
        mallopt(_M_MMAP_MAX, 0)
        mallopt(_M_TRIM_THRESHOLD, _NEVER)


def release() -> None:
    """Gives the free memory back to the system."""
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
