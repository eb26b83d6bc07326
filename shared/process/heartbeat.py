"""The signals by which a process tells its watchdog that it makes progress, waits for storage, or begins a stage."""

from collections.abc import Callable
from mmap import mmap

NUM_BYTES = 34
signs: bytearray | mmap = bytearray(NUM_BYTES)
"""The bytes that are shared with the watchdog process, if there is one.

`signs[WAITS]` is 1 while this process waits for storage, and `signs[MOVES]` changes with every step of its work.
The other bytes hold the name of its stage.
"""
WAITS = 0
MOVES = 1
_STAGE = 2
on_stage: Callable[[], None] | None = None
"""Called when this process begins a stage."""


def has_watchdog() -> bool:
    """Tells whether another process enforces this one's time limits. With `--inline`, none does."""
    return isinstance(signs, mmap)


def report_progress() -> None:
    """Reports progress. Call it for every frame, packet or clip of a task of unbounded length."""
    signs[MOVES] = (signs[MOVES] + 1) % 256


def report_stage(name: str) -> None:
    """Reports which stage of its task this process begins, such as `cameras`, for the progress bar."""
    signs[_STAGE:] = name.encode().ljust(NUM_BYTES)[: NUM_BYTES - _STAGE]
    if on_stage is not None:
        on_stage()


def read_stage(signs_of_process: bytearray | mmap) -> str:
    return signs_of_process[_STAGE:].decode(errors="ignore").strip("\0 ")
