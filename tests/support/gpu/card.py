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
    """The simulated GPU's bytes `now`, `peak` and `total`. Within the block, only `free` more bytes can be allocated."""
    if not IS_SIMULATED:
        pytest.skip("needs the simulated GPU")
    gc.collect()
    counted = sys.modules["second_device"].memory
    total = counted.total
    counted.peak = counted.now
    counted.total = total if free is None else counted.now + int(free)
    try:
        yield counted
    finally:
        counted.total = total
