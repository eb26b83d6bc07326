"""Divides the clips of `stream_clips` among ranks and loader workers. It remembers nothing of what they have read.

A *pass* has each clip once, at one of its numbered *places*. A *reader* is a loader worker, or a rank's main process.
The readers take the places in turns, and a reader's *position* counts only its own places. Each reader keeps its
clips from pass to pass, so readers get different clips even if a preview has taken one of them to a later pass.
"""

import logging
import math
import os
import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

import numpy as np
from jaxtyping import Bool, Int64
from torch.utils.data import get_worker_info
from webdataset import filters

from ...shared.errors import InputError
from ...shared.shards.row_types import SelectionRow
from .items import ItemReader
from .ranks import RankInfo, detect_rank

log = logging.getLogger(__name__)

SHUFFLED_ROWS = 10_000
"""The size of the shuffle buffer. It holds rows of the selection, not clips, so it can be large."""


@dataclass(frozen=True)
class Share:
    """The places that one reader gets when all workers of all ranks take turns at the clips of consecutive passes.

    The reader is number `number` of `num_readers`, and takes `block` consecutive places in each turn.
    """

    number: int
    num_readers: int
    num_ranks: int
    block: int
    num_filled: int
    """The places of a pass that have a clip. They include the clips that are repeated to give all ranks equal steps."""
    period: int
    """The places from the start of one pass to the next. If each epoch is a pass, empty ones complete the last turn."""

    @property
    def pass_length(self) -> int:
        """The largest number of places that a reader has in one pass."""
        return math.ceil(self.period / self.num_readers)

    def owns(self, places: Int64[np.ndarray, " N"]) -> Bool[np.ndarray, " N"]:
        return places // self.block % self.num_readers == self.number

    def count(self, num_places: int) -> int:
        """Returns how many of the first `num_places` places belong to this reader."""
        turns, rest = divmod(num_places, self.num_readers * self.block)
        return turns * self.block + min(max(rest - self.number * self.block, 0), self.block)

    def find_pass(self, position: int) -> int:
        turns, rest = divmod(position, self.block)
        return ((turns * self.num_readers + self.number) * self.block + rest) // self.period

    def find_end_of_pass(self, position: int) -> int:
        """Returns this reader's first position after the pass in which `position` lies."""
        return self.count((self.find_pass(position) + 1) * self.period)


@dataclass(frozen=True, kw_only=True)
class Reader:
    """A process that reads the stream."""

    rank_info: RankInfo
    worker: int
    """The loader worker, counted from 1. The main process has 0."""
    share: Share
    seed: int | None
    """The seed of its orders and windows, or None if that is the seed of torch."""
    division: str
    """What is divided among whom. Positions mean other clips if that changes."""
    split: str


class RowSource:
    """The first stage of the stream, which yields the selection's rows for the calling rank and loader worker.

    It divides clips, not shards, so that all ranks get equally many.
    """

    def __init__(self, items: ItemReader, shuffle: bool, seed: int | None, ranks: tuple[int, int] | None) -> None:
        """`ranks` holds the rank and the number of ranks, if the user has chosen them."""
        self._items = items
        self._first_items = np.cumsum([0, *items.counts])
        self.num_items = sum(items.counts)
        self._shuffle = shuffle
        self._seed = seed
        self._ranks = ranks
        self._senders: dict[int, RankInfo] = {}
        """The rank of the process that pickled this object, by the ID of the process that unpickled it."""

    def __getstate__(self) -> tuple[dict[str, Any], RankInfo]:
        return vars(self), detect_rank()

    def __setstate__(self, state: tuple[dict[str, Any], RankInfo]) -> None:
        attributes, rank_info = state
        vars(self).update(attributes, _senders={os.getpid(): rank_info})

    def find_reader(self, *, has_length: bool) -> Reader:
        """Describes the calling process. `has_length` says whether `with_epoch` has set the length of an epoch."""
        worker_info = get_worker_info()
        is_spawned_worker = worker_info is not None and os.getpid() in self._senders
        rank_info = self._senders[os.getpid()] if is_spawned_worker else detect_rank()
        share = self._divide(rank_info, has_length=has_length)

        # Ranks that read the same clips need the same seed, and the seeds of torch often differ between them.
        default_seed = 0 if rank_info.prepared or self._ranks else None
        return Reader(
            rank_info=rank_info,
            worker=worker_info.id + 1 if worker_info else 0,
            share=share,
            seed=default_seed if self._seed is None else self._seed,
            division=f"{self.num_items} clips, {share.num_readers} readers and seed={self._seed}",
            split=self._items.split,
        )

    def _divide(self, rank_info: RankInfo, *, has_length: bool) -> Share:
        """Gives the calling reader its round-robin share of the clips, among all workers of all ranks.

        Under Accelerate, which splits the data among the ranks itself, only the workers of one rank take turns. Ranks
        without a process group do not wait for each other, so they repeat no clip, unless the user has chosen them.
        """
        rank, num_ranks = self._ranks or ((0, 1) if rank_info.prepared else (rank_info.rank, rank_info.num_ranks))
        worker, num_workers = (info.id, info.num_workers) if (info := get_worker_info()) else (0, 1)
        block = rank_info.prepared.items_per_step if rank_info.prepared else 1
        num_readers = num_workers * num_ranks

        num_filled = period = self.num_items
        if not has_length:
            period += -period % (num_readers * block)
            if rank_info.is_in_group or self._ranks:
                num_filled += -num_filled % num_ranks
            elif num_ranks > self.num_items:
                raise InputError(
                    f"there are more readers than clips, {num_ranks} ranks for {self.num_items} clips, "
                    "so some ranks would get no data; "
                    "use `.with_epoch(n)`, which repeats clips, or fewer ranks"
                )
        number = worker * num_ranks + rank
        return Share(number, num_readers, num_ranks, block, num_filled, period)

    def iterate(
        self, share: Share, seed: int, position: int, end: int, *, moves_clips: bool
    ) -> Iterator[tuple[int, SelectionRow]]:
        """Yields a reader's positions from `position` to before `end`, each with its row of the selection.

        With `moves_clips`, each pass of a shuffled stream divides the clips anew among the readers.
        """
        if share.num_filled > self.num_items and share.number == 0 and not position:
            log.warning(
                f"{self.num_items} clips do not divide among {share.num_ranks} ranks, "
                f"so each pass repeats {share.num_filled - self.num_items} of the clips. "
                "This gives every rank the same number of steps, so that distributed training does not hang."
            )

        while position < end:
            pass_number = share.find_pass(position)
            num_read = position - share.count(pass_number * share.period)
            rows = self._iterate_pass(share, seed, pass_number, moves_clips)
            yield from enumerate(islice(rows, num_read, num_read + end - position), position)
            position = share.find_end_of_pass(position)

    def _iterate_pass(self, share: Share, seed: int, pass_number: int, moves_clips: bool) -> Iterator[SelectionRow]:
        """Yields the rows of the clips that one reader gets in one pass over the dataset, without reading any clip."""
        first = pass_number * share.period
        rng = random.Random(f"{seed} {share.number} {pass_number}")
        groups = np.flatnonzero(self._items.counts).tolist()
        if self._shuffle:
            rng.shuffle(groups)

        own_rows = chain.from_iterable(
            rows.filter(share.owns(first + self._place_clips(share, pass_number, group, moves_clips))).to_pylist()
            for group, rows in zip(groups, self._items.rows(groups))
        )
        yield from filters.shuffle(SHUFFLED_ROWS, SHUFFLED_ROWS, rng=rng)(own_rows) if self._shuffle else own_rows

        if share.count(first + share.num_filled) > share.count(first + self.num_items):
            yield self.read_row((pass_number + share.number) % self.num_items)  # another clip in each pass

    def _place_clips(self, share: Share, pass_number: int, group: int, moves_clips: bool) -> Int64[np.ndarray, " N"]:
        """Returns the place in a pass of each clip of a row group, which decides the clip's reader."""
        places = np.arange(self._first_items[group], self._first_items[group + 1])
        if moves_clips:
            return self._mix(places, pass_number, group)

        # With `with_epoch`, a pass may begin in the middle of a turn. The clips move by as much, so that they keep
        # their readers. Only those of the last, incomplete turn go round, which makes all clips equally frequent.
        num_in_turns = self.num_items - self.num_items % (share.num_readers * share.block)
        is_in_turn = places < num_in_turns
        places[is_in_turn] = (places[is_in_turn] - pass_number * share.period) % num_in_turns
        return places

    def _mix(self, places: Int64[np.ndarray, " N"], pass_number: int, group: int) -> Int64[np.ndarray, " N"]:
        """Moves the clips of a row group if the stream shuffles. It uses no seed, because ranks may differ in it."""
        if not self._shuffle:
            return places
        rng = random.Random(pass_number)
        shift = rng.randrange(self.num_items)  # the same for all groups, so that even a group of one clip moves
        return (np.random.default_rng([rng.getrandbits(64), group]).permutation(places) + shift) % self.num_items

    def read_row(self, item: int) -> SelectionRow:
        group = int(np.searchsorted(self._first_items, item, "right")) - 1
        (rows,) = self._items.rows([group])
        return rows.slice(item - self._first_items[group], 1).to_pylist()[0]
