"""Clips that look alike: near neighbors among 64-bit perceptual hashes, without comparing all pairs.

Split the 64 bits into d + 3 blocks. Two hashes that differ in at most d bits agree in at least 3 blocks. So for every
choice of 3 blocks, hashes are sorted by those blocks, and only hashes with equal ones are compared (Manku, Jain and Das
Sarma, 2007).
"""

from itertools import combinations, pairwise

import numpy as np
from jaxtyping import Int32, Int64

from ..sorted_rows import Hashes

_INDEX = np.int32
"""The dtype of row indices. It takes half the memory of NumPy's default, and suffices for 2^31 clips."""


def group_alike(phash: Hashes, max_distance_bits: int) -> Int64[np.ndarray, " N"]:
    """Clusters perceptual hashes by Hamming distance, with single linkage, and returns each one's group number."""
    values, inverse = np.unique(phash, return_inverse=True)
    group = np.arange(len(values), dtype=_INDEX)
    while not np.array_equal(lowest := _min_rank_of_neighbors(values, group, max_distance_bits), group):
        group = follow_to_roots(lowest)
    return group[inverse].astype(np.int64)


def follow_to_roots(parent: np.ndarray) -> np.ndarray:
    """Returns the root of each node in a forest of parent indices. A root is its own parent."""
    while not np.array_equal(grandparent := parent[parent], parent):
        parent = grandparent
    return parent


def _min_rank_of_neighbors(values: Hashes, rank: Int32[np.ndarray, " N"], distance: int) -> Int32[np.ndarray, " N"]:
    """Runs one step of clustering perceptual hashes: each takes the lowest cluster number (`rank`) of its neighbors.

    Its neighbors are all hashes within the Hamming `distance`, including itself.
    """
    lowest = rank.copy()

    # To avoid comparing all pairs, compare only hashes that agree in three whole blocks of bits, as near ones must.
    for key_bits in _key_masks(distance):
        keys = values & key_bits
        order = np.argsort(keys, kind="stable").astype(_INDEX)
        keys = keys[order]

        # Compare each hash with its first, second, ... successor in this order, while their keys are equal.
        starts = np.arange(len(order) - 1, dtype=_INDEX)
        step = 1
        while len(starts := starts[starts + step < len(order)]):
            starts = starts[keys[starts + step] == keys[starts]]  # equal keys are neighbors
            a = order[starts]
            b = order[starts + step]
            near = np.bitwise_count(values[a] ^ values[b]) <= distance
            np.minimum.at(lowest, a[near], rank[b[near]])
            np.minimum.at(lowest, b[near], rank[a[near]])
            step += 1
    return lowest


def _key_masks(distance: int) -> list[np.uint64]:
    """Divides 64 bits into `distance` + 3 blocks, and returns a bit mask for each choice of three blocks."""
    edges = np.linspace(0, 64, distance + 4).round().astype(int)
    blocks = [((1 << int(b)) - 1) ^ ((1 << int(a)) - 1) for a, b in pairwise(edges)]
    return [np.uint64(sum(chosen)) for chosen in combinations(blocks, 3)]
