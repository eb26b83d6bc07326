"""Lets a busy process reuse the memory that it has freed. It needs glibc, and does nothing with another C library.

By default every large array gets fresh pages, which the kernel must map and clear: a tenth or more of a clip's CPU time.
"""

import ctypes

_M_TRIM_THRESHOLD, _M_MMAP_MAX = -1, -4
_NEVER = -1


def keep() -> None:
    """From now on, freed memory stays with this process until `release`."""
    if hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.mallopt(_M_MMAP_MAX, 0)
        libc.mallopt(_M_TRIM_THRESHOLD, _NEVER)


def release() -> None:
    """Gives the free memory back to the system."""
    if hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)
