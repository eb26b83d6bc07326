"""The signals by which a process tells its watchdog that it is making progress, or that it is waiting for storage."""

from mmap import mmap

signs: bytearray | mmap = bytearray(2)
"""Two bytes that are shared with the watchdog process, if there is one.

`signs[WAITS]` is 1 while this process waits for storage, and `signs[MOVES]` changes with every step of its work.
"""
WAITS = 0
MOVES = 1


def report_progress() -> None:
    """Reports progress. Call it for every frame, packet or clip of a task of unbounded length."""
    signs[MOVES] = (signs[MOVES] + 1) % 256
