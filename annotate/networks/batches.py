"""Runs a network on batches that fit into the GPU's memory."""

from collections.abc import Callable


def in_batches[Result](run: Callable[[slice], Result], count: int, size: int) -> list[Result]:
    """Calls `run` on consecutive slices of `count` items, and halves the batch size whenever GPU memory runs out.

    Returns one result for each batch. Raises torch.OutOfMemoryError if a single item does not fit.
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
