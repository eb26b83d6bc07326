"""For tests that need a GPU: a real one, or the simulated one on which `tests/test_simulated_gpu.py` runs them.

PYTHONPATH=tests/support/gpu:. pytest -m gpu FILE      # one file on the simulated GPU
"""

import gc
import sys
from contextlib import contextmanager

import pytest
import torch

IS_SIMULATED = "second_device" in sys.modules


def needs_gpu(test):
    """Marks a test, and skips it in a process without a GPU."""
    return pytest.mark.gpu(pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")(test))


@contextmanager
def memory(free=None):
    """Yields the simulated GPU's memory counters (`now`, `peak` and `total`, in bytes), with the peak reset.

    If `free` is given, only that many more bytes can be allocated within the block.
    """
    if not IS_SIMULATED:
        pytest.skip("needs the simulated GPU")
    gc.collect()
    counters = sys.modules["second_device"].memory
    total = counters.total
    counters.peak = counters.now
    counters.total = total if free is None else counters.now + int(free)
    try:
        yield counters
    finally:
        counters.total = total
