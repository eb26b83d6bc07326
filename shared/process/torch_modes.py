"""Shields the functions of the Python API from the modes that their caller has set in torch."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

_AUTOCAST_DEVICES = ("cpu", "cuda")

_lock = threading.Lock()
_dtypes_to_restore = list[Any]()
"""What each running block has found as the default dtype. Only the first has found the caller's."""


@contextlib.contextmanager
def default_modes() -> Iterator[None]:
    """Runs a block without autocast, with the CPU as the default device, and with float32 as the default dtype.

    The dtype belongs to the whole process, so other threads see it until the last such block has ended.
    """
    import torch

    with contextlib.ExitStack() as stack:
        for device in filter(torch.is_autocast_enabled, _AUTOCAST_DEVICES):
            stack.enter_context(torch.autocast(device, enabled=False))
        if torch.get_default_device().type != "cpu":  # this mode slows down every operation
            stack.enter_context(torch.device("cpu"))

        with _lock:
            _dtypes_to_restore.append(torch.get_default_dtype())
            torch.set_default_dtype(torch.float32)
        try:
            yield
        finally:
            with _lock:
                torch.set_default_dtype(_dtypes_to_restore.pop())
