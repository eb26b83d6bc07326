"""Runs a network on batches that fit into the GPU's memory."""

from collections.abc import Callable
from typing import TypeVar

Result = TypeVar("Result")


def in_batches(run: Callable[[slice], Result], count: int, size: int) -> list[Result]:
    """The results of `run` for consecutive slices of `count` items. When memory runs out, the slices get half as long.

    Raises torch.OutOfMemoryError if a single item does not fit.
    """
    import torch

    results = []
    start = 0
    while start < count:
        end = min(start + size, count)
        try:
            results.append(run(slice(start, end)))
            start = end
        except torch.OutOfMemoryError:
            if end - start == 1:
                raise
            size = (end - start) // 2  # retried outside the handler, whose traceback holds the tensors that did not fit
    return results
