"""Clips that look alike: near neighbors among 64-bit perceptual hashes, without comparing all pairs.

Split the 64 bits into d + 3 blocks. Two hashes that differ in at most d bits agree in at least 3 blocks. So for every choice of 3
blocks, hashes are sorted by those blocks, and only hashes with equal ones are compared (Manku, Jain and Das Sarma, 2007).
"""

from itertools import combinations, pairwise

import numpy as np
from jaxtyping import Int32, Int64, UInt64

Hashes = UInt64[np.ndarray, " N"]

_INDEX = np.int32
"""Half the memory of numpy's default, for up to two thousand million clips."""


def best_alike(
    phash: Hashes,
    source: Hashes,
    clip: Hashes,
    faults: Int64[np.ndarray, " N"],
    max_distance_bits: int,
    within_source: bool,
) -> Int64[np.ndarray, " N"]:
    """The index of the duplicate that each clip must yield to, or -1. Those with fewer faults stay."""
    original = first_alike(phash, source, clip, max_distance_bits, within_source, faults)
    if within_source:
        return original
    # A clip that looks most like a better one of its own source is still there, and so may be its copy: then the source decides.
    left = np.flatnonzero(original < 0)
    again = first_alike(phash[left], source[left], clip[left], max_distance_bits, within_source)
    original[left] = np.where(again >= 0, left[again], -1)
    return original


def first_alike(
    phash: Hashes,
    source: Hashes,
    clip: Hashes,
    max_distance_bits: int,
    within_source: bool,
    faults: Int64[np.ndarray, " N"] | int = 0,
) -> Int64[np.ndarray, " N"]:
    """The index of the duplicate that each clip must yield to, or -1.

    Clips are ranked by (faults, hash of the source, hash of the clip). A clip yields to the first-ranked clip within the distance,
    if that one ranks before it and, unless `within_source`, comes from another source. The order of the clips does not matter.
    """
    if not len(phash):
        return np.zeros(0, np.int64)
    order = np.lexsort((clip, source, np.broadcast_to(faults, len(clip)))).astype(_INDEX)
    rank = np.empty_like(order)
    rank[order] = np.arange(len(order), dtype=_INDEX)
    by_hash = np.argsort(phash, kind="stable").astype(_INDEX)
    hashes = phash[by_hash]
    begins = np.flatnonzero(np.r_[True, hashes[1:] != hashes[:-1]])
    best = np.minimum.reduceat(rank[by_hash], begins)
    lowest = _lowest_near(hashes[begins], best, max_distance_bits)
    winner = np.empty_like(rank)
    winner[by_hash] = np.repeat(lowest, np.diff(np.r_[begins, len(hashes)]))
    first = order[winner]
    yields = winner < rank
    if not within_source:
        yields &= source[first] != source
    return np.where(yields, first, -1).astype(np.int64)


def _lowest_near(values: Hashes, rank: Int32[np.ndarray, " N"], distance: int) -> Int32[np.ndarray, " N"]:
    """The lowest rank among the hashes within the distance of each distinct hash, itself included."""
    lowest = rank.copy()
    if distance == 0:
        return lowest
    for key_bits in _key_masks(distance):
        keys = values & key_bits
        order = np.argsort(keys, kind="stable").astype(_INDEX)
        keys = keys[order]
        here = np.arange(len(order) - 1, dtype=_INDEX)
        step = 1
        while len(here := here[here + step < len(order)]):
            here = here[keys[here + step] == keys[here]]  # equal keys are neighbors
            a, b = order[here], order[here + step]
            near = np.bitwise_count(values[a] ^ values[b]) <= distance
            np.minimum.at(lowest, a[near], rank[b[near]])
            np.minimum.at(lowest, b[near], rank[a[near]])
            step += 1
    return lowest


def _key_masks(distance: int) -> list[np.uint64]:
    """One mask for each choice of 3 of distance + 3 blocks of the 64 bits."""
    edges = np.linspace(0, 64, distance + 4).round().astype(int)
    blocks = [((1 << int(b)) - 1) ^ ((1 << int(a)) - 1) for a, b in pairwise(edges)]
    return [np.uint64(sum(chosen)) for chosen in combinations(blocks, 3)]
