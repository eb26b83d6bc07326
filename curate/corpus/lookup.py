"""Vectorized lookups and groupings of 64-bit hashes, for steps that see all clips at once."""

import numpy as np
from jaxtyping import Int64, UInt64

from .sorted_rows import Hashes

NONE = np.uint64(2**64 - 1)
"""The value of a hash that has none. It is above all others, so a minimum ignores it."""


class MinLookup:
    """A mapping from hashes to 64-bit values.

    A hash that occurs several times maps to its smallest value, and an unknown hash to `NONE`.
    """

    def __init__(self, hashes: Hashes, values: Hashes) -> None:
        order = np.lexsort((values, hashes))
        self._hashes = np.append(hashes[order], NONE)
        self._values = np.append(values[order], NONE)

    def __call__(self, hashes: Hashes) -> Hashes:
        index = np.searchsorted(self._hashes, hashes)
        return np.where(self._hashes[index] == hashes, self._values[index], NONE)


def min_of_group(groups: Hashes, values: Hashes) -> Hashes:
    """Returns for each row the smallest value of all rows in its group."""
    return MinLookup(groups, values)(groups)


def search_sorted_hashes(
    hashes: UInt64[np.ndarray, " K"], wanted: Hashes
) -> tuple[Int64[np.ndarray, " M"], Int64[np.ndarray, " M"]]:
    """Looks up hashes in a sorted array, and returns the matches' indices in `wanted` and in `hashes`."""
    indices = np.searchsorted(hashes, wanted)
    rows = np.flatnonzero(np.searchsorted(hashes, wanted, "right") > indices)
    return rows, indices[rows]


def label_components(nodes: np.ndarray, edges: np.ndarray) -> Hashes:
    """Returns a number for each node, which the nodes share that are connected through `edges`, an array of pairs."""
    from scipy.sparse import coo_array, csgraph

    distinct, indices = np.unique(np.concatenate([nodes, edges.ravel()]), return_inverse=True)
    ends = indices[len(nodes) :]
    graph = coo_array((np.ones(len(edges), bool), (ends[::2], ends[1::2])), shape=(len(distinct),) * 2)
    return csgraph.connected_components(graph, directed=False)[1][indices[: len(nodes)]].astype(np.uint64)
