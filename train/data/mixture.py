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
    """An endless sequence of names, which repeats after PERIOD turns. Looking up a turn or its inverse is closed form.

    Each slot goes to the name that is furthest behind its share. A share below one slot is raised to one.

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
        self.slot, self.before, self.count = _dealt(tuple(share / share.sum()))

    def __getitem__(self, turn: int) -> tuple[str, int]:
        """The name at this turn, and how many turns it had before."""
        periods, place = divmod(turn, PERIOD)
        index = int(self.slot[place])
        return self.names[index], int(periods * self.count[index] + self.before[place, index])

    def at_turns(self, turns: Int64[np.ndarray, " n"]) -> tuple[Int64[np.ndarray, " n"], Int64[np.ndarray, " n"]]:
        """Looks up many turns at once. Returns the index in `names` of each, and how many turns that name had before."""
        periods, places = np.divmod(turns, PERIOD)
        indices = self.slot[places]
        return indices, periods * self.count[indices] + self.before[places, indices]

    def turn(self, name: str, number: int) -> int:
        """The turn at which `name` has had `number` turns before: the inverse of indexing."""
        index = self.names.index(name)
        periods, nth = divmod(number, int(self.count[index]))
        return periods * PERIOD + int(np.flatnonzero(self.slot == index)[nth])


@lru_cache(maxsize=16)
def _dealt(shares: tuple[float, ...]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """The index of the name in each slot, how many turns each name had before each slot, and how many it has in a period."""
    share = np.array(shares)
    count = np.zeros(len(shares), np.int64)
    slot = np.empty(PERIOD, np.int64)
    before = np.empty((PERIOD, len(shares)), np.int64)
    for place in range(PERIOD):
        before[place] = count
        slot[place] = np.argmax(share * (place + 1) - count)
        count[slot[place]] += 1
    return slot, before, count


def derive_seed(*parts: object) -> int:
    """A 64-bit hash of the parts, the same in every process and on every machine."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest(), "little")


def permute(index: int, size: int, seed: int) -> int:
    """The image of `index` under a pseudorandom permutation of 0..size-1, without a table of `size` entries.

    A Feistel network permutes the next even number of bits. It is applied until the result is below `size`.
    """
    while True:
        index = _apply_feistel(index, size, seed)
        if index < size:
            return index


def permute_all(
    indices: Int64[np.ndarray, " n"], size: int, seeds: UInt64[np.ndarray, " n"]
) -> Int64[np.ndarray, " n"]:
    """Computes `permute` for many indices at once, each with its own seed."""
    images = indices.astype(np.uint64)
    pending = np.arange(len(images))
    while len(pending):
        images[pending] = _apply_feistel(images[pending], size, seeds[pending])
        pending = pending[images[pending] >= size]
    return images.astype(np.int64)


def _apply_feistel(index: Any, size: int, seed: Any) -> Any:
    """Applies the Feistel network once. `index` and `seed` are both integers, or both arrays of uint64."""
    half = max(1, ((size - 1).bit_length() + 1) // 2)
    low = (1 << half) - 1
    left, right = index >> half, index & low
    for turn in range(1, FEISTEL_ROUNDS + 1):
        round_key = turn * 0x9E3779B97F4A7C15 & _MASK_64
        left, right = right, left ^ (_mix(right + seed + round_key) & low)
    return left << half | right


def _mix(x: Any) -> Any:
    """The finalizer of splitmix64 (Steele et al. 2014): every input bit flips about half of the output bits."""
    x &= _MASK_64
    x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 & _MASK_64
    x = (x ^ x >> 27) * 0x94D049BB133111EB & _MASK_64
    return x ^ x >> 31
