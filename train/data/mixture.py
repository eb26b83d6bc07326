"""Stateless sampling from a weighted mixture: a periodic schedule picks the name, and keyed permutations shuffle."""

import hashlib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import numpy as np
from jaxtyping import Int64, UInt64

from ...shared.errors import InputError

PERIOD = 4096
"""The length of a schedule. Each name gets its share within 1 / PERIOD."""

FEISTEL_ROUNDS = 6
_MASK_64 = 2**64 - 1


class Schedule:
    """A deterministic weighted round-robin over names, such as those of datasets, with random access to any turn.

    For example, the weights `{"a": 3, "b": 1}` give three of every four turns to "a". The sequence repeats after
    `PERIOD` turns, and a share below `1 / PERIOD` is raised to that.

    Raises InputError for weights that are not all finite and positive.
    """

    def __init__(self, weights: Mapping[str, float]) -> None:
        self.names = tuple(sorted(weights))
        weight = np.array([weights[name] for name in self.names], dtype=np.float64)
        if not len(weight) or not np.isfinite(weight).all() or (weight <= 0).any():
            raise InputError(f"mixture {dict(weights)}: expected at least one name, and every weight above 0")
        if len(weight) > PERIOD:
            raise InputError(f"the option mixture has {len(weight)} names: expected at most {PERIOD}")
        share = np.maximum(weight / weight.sum(), 1 / PERIOD)
        self.slot, self.before, self.count = _assign_turns(tuple(share / share.sum()))

    def __getitem__(self, turn: int) -> tuple[str, int]:
        """Returns the name at this turn, and how many turns that name had before."""
        periods, offset = divmod(turn, PERIOD)
        index = int(self.slot[offset])
        return self.names[index], int(periods * self.count[index] + self.before[offset, index])

    def at_turns(self, turns: Int64[np.ndarray, " n"]) -> tuple[Int64[np.ndarray, " n"], Int64[np.ndarray, " n"]]:
        """Returns, for many turns at once, the index in `names` and how many turns that name had before."""
        periods, offsets = np.divmod(turns, PERIOD)
        indices = self.slot[offsets]
        return indices, periods * self.count[indices] + self.before[offsets, indices]

    def turn(self, name: str, number: int) -> int:
        """Returns the turn at which `name` has had `number` turns before. This is the inverse of indexing."""
        index = self.names.index(name)
        periods, nth = divmod(number, int(self.count[index]))
        return periods * PERIOD + int(np.flatnonzero(self.slot == index)[nth])


@lru_cache(maxsize=16)
def _assign_turns(shares: tuple[float, ...]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Computes one period of a weighted round-robin. Each turn goes to the item that is furthest behind its share.

    Returns:
        The item's index for each turn, how many turns each item had before each turn, and each item's total of turns.
    """
    share = np.array(shares)
    count = np.zeros(len(shares), np.int64)
    item_of_turn = np.empty(PERIOD, np.int64)
    count_before = np.empty((PERIOD, len(shares)), np.int64)
    for turn in range(PERIOD):
        count_before[turn] = count
        item_of_turn[turn] = np.argmax(share * (turn + 1) - count)
        count[item_of_turn[turn]] += 1
    return item_of_turn, count_before, count


def derive_seed(*parts: object) -> int:
    """Hashes the arguments to a 64-bit seed, which is the same in every process and on every machine."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest(), "little")


def permute(index: int, size: int, seed: int) -> int:
    """Maps `index` to its place in a seeded shuffle of `range(size)`, without building the shuffled list.

    A Feistel network permutes the next even number of bits. It is applied until the result is below `size`.
    """
    while True:
        index = _apply_feistel(index, size, seed)
        if index < size:
            return index


def permute_all(
    indices: Int64[np.ndarray, " n"], size: int, seeds: UInt64[np.ndarray, " n"]
) -> Int64[np.ndarray, " n"]:
    """Maps many indices to their places in seeded shuffles of `range(size)`. It is a vectorized `permute`."""
    shuffled = indices.astype(np.uint64)
    pending = np.arange(len(shuffled))
    while len(pending):
        shuffled[pending] = _apply_feistel(shuffled[pending], size, seeds[pending])
        pending = pending[shuffled[pending] >= size]
    return shuffled.astype(np.int64)


def _apply_feistel(index: Any, size: int, seed: Any) -> Any:
    """Scrambles an index one-to-one with a seeded Feistel network, on enough bits to cover `range(size)`.

    The result may be `size` or more. `index` and `seed` are both integers, or both arrays of uint64.
    """
    half_bits = max(1, ((size - 1).bit_length() + 1) // 2)
    half_mask = (1 << half_bits) - 1
    left, right = index >> half_bits, index & half_mask
    for round_number in range(1, FEISTEL_ROUNDS + 1):
        round_key = round_number * 0x9E3779B97F4A7C15 & _MASK_64
        left, right = right, left ^ (_mix(right + seed + round_key) & half_mask)
    return left << half_bits | right


def _mix(x: Any) -> Any:
    """Hashes 64-bit integers with splitmix64's finalizer (Steele et al. 2014).

    Every input bit flips about half of the output bits.
    """
    x &= _MASK_64
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 & _MASK_64
    x = (x ^ x >> 27) * 0x94D049BB133111EB & _MASK_64
    return x ^ x >> 31
