"""Divides the clips of `stream_clips` among ranks and loader workers, and remembers how far each of them has read.

A *pass* has each clip once, at one of its numbered *places*. A *reader* is a loader worker, or a rank's main process.
The readers take the places in turns, and a reader's *position* counts only its own places. An *epoch* is one iteration
over the stream. It is one pass, unless `with_epoch` or `repeat` gives it another length.
"""

import logging
import math
import os
import random
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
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
MAX_WORKERS = 1024
"""The largest number of workers of one loader."""
MAX_LOCAL_RANKS = 64
"""The largest number of ranks that one process starts, and that therefore share its memory."""

Rows = Iterator[tuple[SelectionRow, int]]
"""Rows of the selection, each with the number of its pass."""


@dataclass(frozen=True)
class _Share:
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

    def owns(self, places: Int64[np.ndarray, " N"]) -> Bool[np.ndarray, " N"]:
        return places // self.block % self.num_readers == self.number

    def count(self, num_places: int) -> int:
        """Returns how many of the first `num_places` places belong to this reader."""
        turns, rest = divmod(num_places, self.num_readers * self.block)
        return turns * self.block + min(max(rest - self.number * self.block, 0), self.block)

    def find_pass(self, position: int) -> int:
        turns, rest = divmod(position, self.block)
        return ((turns * self.num_readers + self.number) * self.block + rest) // self.period


@dataclass(kw_only=True)
class Progress:
    """How far one reader has come in its epoch. Ranks that take equal steps have equal positions."""

    start: int
    """The position at which the epoch began."""
    position: int
    steps: int = 0
    """The items or batches that the whole pipeline has yielded in this epoch."""
    seed: int
    rank: int
    worker: int
    """The loader worker, counted from 1. The main process has 0."""
    num_readers: int
    division: str
    """What was divided among whom. The positions mean other clips if that changes."""
    is_finished: bool = False
    """Whether the epoch is over, so that a resumed reader begins the next one."""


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

        self._positions = torch.zeros(MAX_LOCAL_RANKS, 1 + MAX_WORKERS, dtype=torch.int64).share_memory_()
        """Where each reader has stopped. The memory is shared, because a loader ends its workers after each epoch."""
        self._pending_epochs = torch.full_like(self._positions, -1).share_memory_()
        """The epoch that each reader goes to when it next begins; -1 if it continues."""
        self._torch_seeds = torch.full_like(self._positions, torch.initial_seed() % 2**63).share_memory_()
        """The seed that each reader uses if none was given. A resumed reader takes that of the interrupted run."""
        self._epoch: int | None = None
        """The epoch that was last set."""
        self.progress: Progress | None = None
        """That of this process's latest epoch. It is kept here, because each new stage makes a copy of the pipeline."""
        self.loaded: Progress | None = None
        """The saved progress from which the next iteration continues."""
        self._senders: dict[int, RankInfo] = {}
        """The rank of the process that pickled this object, by the ID of the process that unpickled it."""

    def __getstate__(self) -> tuple[dict[str, Any], RankInfo]:
        return vars(self), detect_rank()

    def __setstate__(self, state: tuple[dict[str, Any], RankInfo]) -> None:
        attributes, rank_info = state
        vars(self).update(attributes, _senders={os.getpid(): rank_info})

    def find_rank_info(self) -> RankInfo:
        """Returns the rank of the calling process. A spawned worker has that of the process which started it."""
        is_spawned_worker = get_worker_info() is not None and os.getpid() in self._senders
        return self._senders[os.getpid()] if is_spawned_worker else detect_rank()

    def set_epoch(self, epoch: int, *, has_length: bool) -> None:
        """Tells this rank's readers to begin their next iteration at `epoch`, as when training resumes.

        `has_length` says whether `with_epoch` has set the length of an epoch. The readers then continue into the next
        epoch from where they are, because a stage that drops clips may have read further than that length.
        """
        pending = self._pending_epochs[detect_rank().rank % MAX_LOCAL_RANKS]
        if has_length and self._epoch == epoch - 1:
            pending[pending >= 0] = epoch  # only the readers that have not begun the previous epoch
        else:
            pending[:] = epoch
        self._epoch = epoch

    @property
    def has_workers(self) -> bool:
        """Whether loader workers have read from this source."""
        return bool(self._positions[:, 1:].any())

    def has_pending_epoch(self, progress: Progress) -> bool:
        return bool(self._pending_epochs[progress.rank % MAX_LOCAL_RANKS, progress.worker] >= 0)

    def begin(
        self, epoch_rows: int | None, repetitions: int, *, multiple_of: int, rewinds: bool
    ) -> tuple[Progress, Iterator[Rows]]:
        """Begins an epoch of the calling reader, or continues the loaded one.

        Args:
            epoch_rows: The epoch length from `with_epoch`. With it, the reader continues where it stopped, and without
                it, the reader begins a new pass. A preceding `set_epoch` overrides both.
            repetitions: How often webdataset would run the stages in this epoch, each time on a pass's worth of rows.
            multiple_of: The number of rows of a repetition is rounded up to a multiple of this.
            rewinds: Whether to include the rows that the loaded epoch has read already.

        Returns:
            The epoch's progress, and the rows of each repetition.
        """
        rank_info = self.find_rank_info()
        worker = info.id + 1 if (info := get_worker_info()) else 0
        share = self._divide(rank_info, has_length=epoch_rows is not None)
        pass_length = math.ceil(share.period / share.num_readers)

        slot = rank_info.rank % MAX_LOCAL_RANKS, worker
        division = f"{self.num_items} clips, {share.num_readers} readers and seed={self._seed}"
        saved, self.loaded = self.loaded, None
        if saved:
            _check_state(saved, worker, division)
            self._positions[slot] = saved.position
            self._pending_epochs[slot] = -1
            if saved.rank == rank_info.rank:
                self._torch_seeds[slot] = saved.seed % 2**63

        start = int(self._positions[slot])
        if self._pending_epochs[slot] >= 0:
            epoch_passes = repetitions if repetitions < sys.maxsize else 1  # an endless `repeat` has only its passes
            start = int(self._pending_epochs[slot]) * (epoch_rows or epoch_passes * pass_length)
        elif epoch_rows is None:
            start += -start % pass_length

        # Ranks that read the same clips need the same seed, and the seeds of torch often differ between them.
        default_seed = 0 if rank_info.prepared or self._ranks else int(self._torch_seeds[slot])
        seed = default_seed if self._seed is None else self._seed
        reader = {"rank": rank_info.rank, "worker": worker, "num_readers": share.num_readers}
        progress = Progress(start=start, position=start, seed=seed, division=division, is_finished=False, **reader)
        if saved and not saved.is_finished:
            progress = replace(progress, start=saved.start, position=saved.position, steps=saved.steps)
        self.progress = progress
        self._positions[slot] = progress.position
        self._pending_epochs[slot] = -1

        length = pass_length + -pass_length % multiple_of
        first = progress.start if rewinds else progress.position
        starts = range(first - (first - progress.start) % length, progress.start + repetitions * length, length)
        return progress, (self._iterate(share, progress, max(start, first), start + length) for start in starts)

    def _divide(self, rank_info: RankInfo, *, has_length: bool) -> _Share:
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
        return _Share(number, num_readers, num_ranks, block, num_filled, period)

    def _iterate(self, share: _Share, progress: Progress, position: int, end: int) -> Rows:
        """Yields the rows of a reader's positions from `position` to before `end`, and updates `progress`."""
        if share.num_filled > self.num_items and share.number == 0 and not position:
            log.warning(
                f"{self.num_items} clips do not divide among {share.num_ranks} ranks, "
                f"so each pass repeats {share.num_filled - self.num_items} of the clips. "
                "This gives every rank the same number of steps, so that distributed training does not hang."
            )

        while position < end:
            pass_number = share.find_pass(position)
            num_read = position - share.count(pass_number * share.period)
            rows = self._iterate_pass(share, progress.seed, pass_number)
            for row in islice(rows, num_read, num_read + end - position):
                position += 1
                if position > progress.position:
                    progress.position = self._positions[progress.rank % MAX_LOCAL_RANKS, progress.worker] = position
                yield row, pass_number
            position = share.count((pass_number + 1) * share.period)

    def _iterate_pass(self, share: _Share, seed: int, pass_number: int) -> Iterator[SelectionRow]:
        """Yields the rows of the clips that one reader gets in one pass over the dataset, without reading any clip."""
        first = pass_number * share.period
        rng = random.Random(f"{seed} {share.number} {pass_number}")
        groups = np.flatnonzero(self._items.counts).tolist()
        if self._shuffle:
            rng.shuffle(groups)

        own_rows = chain.from_iterable(
            rows.filter(share.owns(first + self._place_clips(group, pass_number))).to_pylist()
            for group, rows in zip(groups, self._items.rows(groups))
        )
        yield from filters.shuffle(SHUFFLED_ROWS, SHUFFLED_ROWS, rng=rng)(own_rows) if self._shuffle else own_rows

        if share.count(first + share.num_filled) > share.count(first + self.num_items):
            yield self.read_row((pass_number + share.number) % self.num_items)  # another clip in each pass

    def _place_clips(self, group: int, pass_number: int) -> Int64[np.ndarray, " N"]:
        """Returns the place in a pass of each clip of a row group, which decides the clip's reader.

        All ranks must agree on these places, so they depend on no seed.
        """
        places = np.arange(self._first_items[group], self._first_items[group + 1])
        if not self._shuffle:
            return places
        rng = random.Random(pass_number)
        shift = rng.randrange(self.num_items)  # the same for all groups, so that even a group of one clip moves
        return (np.random.default_rng([rng.getrandbits(64), group]).permutation(places) + shift) % self.num_items

    def read_row(self, item: int) -> SelectionRow:
        group = int(np.searchsorted(self._first_items, item, "right")) - 1
        (rows,) = self._items.rows([group])
        return rows.slice(item - self._first_items[group], 1).to_pylist()[0]


def _check_state(saved: Progress, worker: int, division: str) -> None:
    """Checks that a saved state suits a reader. It may be that of another rank: Lightning saves only the first's."""
    if saved.worker != worker:
        raise InputError(
            "the stream's state was not saved by this loader worker; "
            "to resume with workers, save and load the state of torchdata's StatefulDataLoader"
        )
    if saved.division != division:
        log.warning(
            f"The stream's state was saved with {saved.division}, but the stream has {division}. "
            "The present pass may therefore repeat some clips, and miss others."
        )
