"""Lays out an epoch of the training readers: which clip each item shows, and which items form a batch.

The readers shuffle and divide *elements*. An element is one item, or with a `batch_size`, a batch of them. A plan does
no I/O, and is the same on all ranks.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
from jaxtyping import Int64, UInt16

from ....shared.errors import InputError
from ....train.data.mixture import PERIOD, Schedule, derive_seed, permute

MAX_MIXED_ITEMS = 50_000_000
"""Each loader worker holds the order of an epoch, and the plan of its batches."""
_SHARE_TOLERANCE = 0.01


class Pick(NamedTuple):
    """One appearance of a clip in an epoch."""

    clip: int
    repeat: int
    num_repeats: int


class Mixture:
    """Gives folders their shares of the items, in the round-robin of `worldreel train`.

    An epoch lasts until every clip has had a turn, so it repeats the clips of all folders but one.
    """

    def __init__(self, clips_per_folder: Sequence[int], shares: Sequence[float]) -> None:
        names = [f"{number:04d}" for number in range(len(shares))]  # a schedule sorts its names
        self._schedule = Schedule(dict(zip(names, shares)))
        self._num_clips = np.array(clips_per_folder)
        self._first_clips = np.cumsum(self._num_clips) - self._num_clips

        def has_shares(num_items: int) -> bool:
            deviations = np.abs(self._count_turns(num_items) / num_items - shares)
            return bool(deviations.max() <= _SHARE_TOLERANCE) or num_items >= PERIOD

        last_turn = max(self._schedule.turn(name, count - 1) for name, count in zip(names, clips_per_folder))
        self.num_items = next(filter(has_shares, itertools.count(last_turn + 1)))
        self._num_turns = self._count_turns(self.num_items)
        if self.num_items > MAX_MIXED_ITEMS:
            raise InputError(
                f"with these shares, an epoch needs {self.num_items:,} items to show every clip, expected at most "
                f"{MAX_MIXED_ITEMS:,}. Give the largest folder a larger share."
            )

    def pick(self, items: Int64[np.ndarray, " N"]) -> tuple[Int64[np.ndarray, " N"], ...]:
        """Returns the fields of `Pick` for each of these items."""
        folders, turns = self._schedule.at_turns(items)
        num_clips = self._num_clips[folders]
        repeats, places = np.divmod(turns, num_clips)
        num_repeats = (self._num_turns[folders] - places - 1) // num_clips + 1
        return self._first_clips[folders] + places, repeats, num_repeats

    def _count_turns(self, num_items: int) -> Int64[np.ndarray, " F"]:
        periods, rest = divmod(num_items, PERIOD)
        return periods * self._schedule.count + self._schedule.before[rest]


class Plan:
    """Maps the elements of an epoch to clips."""

    def __init__(
        self,
        clips_per_folder: Sequence[int],
        shares: Sequence[float] | None = None,
        batch_size: int | None = None,
        size_of_clip: UInt16[np.ndarray, " C"] | None = None,
    ) -> None:
        """`size_of_clip` says which of several sizes each clip gets. Batches need it."""
        self._mixture = Mixture(clips_per_folder, shares) if shares else None
        self.num_clips = sum(clips_per_folder)
        self.num_items = self._mixture.num_items if self._mixture else self.num_clips
        self.batch_size = batch_size
        self.noun = "batches" if batch_size else "items" if shares else "clips"
        """What a message calls the elements."""
        self.layout = b"" if size_of_clip is None else size_of_clip.tobytes()
        """Changes if the same clips form other elements. It is empty if each element is one clip."""
        if shares or batch_size:
            self.layout += f"{shares} {batch_size}".encode()

        self._size_of_item = np.zeros(0, np.uint16)
        self._items_by_size = dict[int, np.ndarray]()
        self._first_items = np.zeros(0, np.uint32)
        """The first item of each batch in the stored order, which thus keeps the shares of sizes and folders."""
        if batch_size and size_of_clip is not None:
            self._size_of_item = size_of_clip[self.pick(np.arange(self.num_items))[0]]
            for size in np.unique(size_of_clip).tolist():
                self._items_by_size[size] = np.flatnonzero(self._size_of_item == size).astype(np.uint32)
            self._first_items = np.sort(np.concatenate([items[::batch_size] for items in self._items_by_size.values()]))

    def __len__(self) -> int:
        return len(self._first_items) if self.batch_size else self.num_items

    def list_items(self, element: int, division: int | None) -> list[int]:
        """Returns the items of an element. Only the last batch of each size may be smaller.

        Each `division` groups the items of a size anew, and None keeps their stored order. The seed has no part in
        that, because ranks may disagree about it.
        """
        if not self.batch_size:
            return [element]

        first = self._first_items[element]
        size = int(self._size_of_item[first])
        items = self._items_by_size[size]
        start = int(np.searchsorted(items, first))
        places = range(start, min(start + self.batch_size, len(items)))
        if division is not None:
            seed = derive_seed("batches", division, size)
            places = [permute(place, len(items), seed) for place in places]
        return items[list(places)].tolist()

    def list_substitutes(self, item: int, start: int) -> Iterator[int]:
        """Yields all items that could take this one's place, in a cycle whose beginning `start` chooses."""
        items = self._items_by_size[int(self._size_of_item[item])] if self.batch_size else range(self.num_items)
        return (int(items[(start + later) % len(items)]) for later in range(len(items)))

    def pick(self, items: Int64[np.ndarray, " N"]) -> tuple[Int64[np.ndarray, " N"], ...]:
        """Returns the fields of `Pick` for each of these items."""
        return self._mixture.pick(items) if self._mixture else (items, np.zeros_like(items), np.ones_like(items))

    def list_picks(self, items: Sequence[int]) -> list[Pick]:
        return list(map(Pick, *(field.tolist() for field in self.pick(np.array(items, np.int64)))))

    def weigh(self, clip_weight: Any, num_repeats: Any) -> Any:  # numbers or arrays
        """Divides a clip's weight among its items, so that the weights give the same shares as the items' numbers."""
        return clip_weight * (self.num_items / self.num_clips / num_repeats)
