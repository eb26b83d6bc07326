"""Which outlines move: each is judged as a whole, by the evidence within it."""

import numpy as np
from jaxtyping import Bool, Float32

GOOD = 0.6
"""Least quality that the network expects of an outline."""
LEAST_NODES, LARGEST = 12, 0.6
"""Size of an outline: in nodes, and as a share of the picture."""
WHOLE = 0.3
"""Of two outlines that are nearly as good the larger is taken: quality times size to this power decides."""


def chosen(
    masks: Bool[np.ndarray, "N h w"],
    quality: Float32[np.ndarray, " N"],
    odds: Float32[np.ndarray, "h w"],
    taken: Bool[np.ndarray, "h w"],
) -> list[int]:
    """Numbers of outlines that move, the best first.

    Each is judged by what those before it leave, which must be the most of it.
    """
    size, free, likely = masks.sum((1, 2)), ~taken, 1 / (1 + np.exp(-odds))
    good, found = (quality > GOOD) & (size < LARGEST * taken.size), []
    while True:
        fresh = (masks & free).sum((1, 2))
        moves = (masks * (likely * free)).sum((1, 2)) / np.maximum(fresh, 1)
        good &= (fresh > np.maximum(LEAST_NODES, size / 2)) & (moves > 0.5)
        if not good.any():
            return found
        found.append(int(np.argmax(good * fresh**WHOLE * quality * moves)))
        free = free & ~masks[found[-1]]
