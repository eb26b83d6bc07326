"""Implements `worldreel.stream_clips`, which streams a dataset's kept clips as a `webdataset` pipeline."""

import logging
import math
import os
import random
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from jaxtyping import Int64
from torch.utils.data import get_worker_info
from webdataset import filters
from webdataset.compat import FluidWrapper
from webdataset.utils import pytorch_worker_info

from ...shared.errors import InputError
from ...shared.shards.row_types import SelectionRow, with_columns
from .items import ItemReader, Split, WindowChoice
from .ranks import RankInfo, detect_rank

log = logging.getLogger(__name__)

SHUFFLED_ROWS = 10_000
"""The size of the shuffle buffer. It holds rows of the selection, not clips, so it can be large."""
MAX_WORKERS = 1024
"""The largest number of workers of one loader."""
MAX_LOCAL_RANKS = 64
"""The largest number of ranks that one process starts, and that therefore share its memory."""


def stream_clips(
    out: str | os.PathLike[str],
    *,
    split: Split | None = None,
    frames: int | None = None,
    size: tuple[int, int] | None = None,
    labels: Collection[str] | None = None,
    weights: bool = False,
    window: WindowChoice = "first",
    shuffle: bool = False,
    seed: int | None = None,
) -> Any:  # webdataset has no type annotations
    """Streams the clips that `worldreel curate` kept, for datasets that are too large for `ClipDataset`.

    The result is a `webdataset` pipeline whose memory use does not grow with the number of clips. It takes the
    arguments of `ClipDataset` and yields the same items, but it ignores the clips' sampling weights.

    * `shuffle=True` gives a different order in each epoch.
    * `seed` determines these orders and the random windows, and must be the same on all ranks. By default, it is the
      seed of `torch.manual_seed`, or 0 under Accelerate.

    The stream divides the clips among all ranks and loader workers. If the clips do not divide evenly among the
    ranks, a few are repeated, so that every rank takes the same number of steps. To resume training at epoch `n`,
    call `set_epoch(n)` on the stream, or on the loader that Accelerate prepared.
    """
    items = ItemReader(os.fspath(out), split, frames, size, labels, weights, window)
    return _ClipPipeline(_DistributedRowSource(items, shuffle, seed)).map(items.read)


class _ClipPipeline(FluidWrapper):
    """A `webdataset` pipeline of clips that shuffles reproducibly, resumes at any epoch, and supports Accelerate."""

    def set_epoch(self, epoch: int) -> None:
        """Makes the next iteration start at this epoch, also in a new process. Accelerate calls it for each epoch."""
        self.pipeline[0].set_epoch(epoch, has_epochs=self.nsamples > 0)

    def invoke(self, f: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(f, _DistributedRowSource):
            return f(self._count_epoch_rows())
        if _is_filter(f, filters.shuffle) and f.kw.get("rng") is None and f.kw.get("seed") is None:
            return self._shuffle(f, *args)
        return super().invoke(f, *args, **kwargs)

    def _count_epoch_rows(self) -> int | None:
        """Returns how many clips a loader worker reads per epoch, or None if `with_epoch` has set no length.

        After a `batched` stage, that length counts batches. The result assumes that no stage drops clips.
        """
        if self.nsamples <= 0:
            return None

        batch_sizes = []
        for stage in self.pipeline:
            if _is_filter(stage, filters.batched):
                batch_sizes.append(stage.args[0] if stage.args else stage.kw.get("batchsize", 1))
            elif _is_filter(stage, filters.unbatched) or _is_filter(stage, filters.unlisted):
                batch_sizes = batch_sizes[:-1]
        return self.nsamples * math.prod(batch_sizes)

    def _shuffle(self, stage: Any, items: Iterator[Any]) -> Iterator[Any]:
        """Runs a shuffle stage with a reproducible seed, where webdataset would seed it by the clock.

        Under Accelerate, all ranks must see the same order, because each takes its own part of it.
        """
        items = iter(items)
        first = list(islice(items, 1))  # reading one item makes the first stage set `start`, which is the seed
        rng = random.Random(self.pipeline[0].start)
        yield from stage.f(chain(first, items), *stage.args, **stage.kw | {"rng": rng})

    def iterator1(self) -> Iterator[Any]:
        prepared = self.pipeline[0].find_rank_info().prepared
        items = super().iterator1()
        return map(_refuse_text, items) if prepared and prepared.needs_tensors else items


def _is_filter(stage: Any, kind: Any) -> bool:
    """Whether a stage of a pipeline was made by this filter of webdataset."""
    return isinstance(stage, filters.FilterFunction) and stage.f is kind().f


def _refuse_text(item: Any) -> Any:
    """Returns the sample unchanged, or raises InputError if it has strings, which Accelerate cannot send to ranks."""
    if isinstance(item, Mapping) and (texts := [name for name, value in item.items() if isinstance(value, str)]):
        raise InputError(
            f"an item has text ({', '.join(texts)}), which accelerate cannot send to other ranks; give the Accelerator "
            "`dataloader_config=DataLoaderConfiguration(dispatch_batches=False)`, "
            "or the loader a `collate_fn` that returns tensors"
        )
    return item


@dataclass(frozen=True, kw_only=True)
class _RoundRobinSlice:
    """The items that one loader worker gets when all workers of all ranks take turns.

    The worker is number `number` of `num_readers`, and takes `block` consecutive items in each turn.
    """

    number: int
    num_readers: int
    block: int = 1

    def positions(self, first: int, count: int) -> Int64[np.ndarray, " N"]:
        """Returns this worker's items among the `count` that begin at index `first`, as offsets from `first`."""
        return np.flatnonzero(np.arange(first, first + count) // self.block % self.num_readers == self.number)

    def count(self, num_items: int) -> int:
        """Returns how many of the first `num_items` items belong to this worker."""
        rounds, rest = divmod(num_items, self.num_readers * self.block)
        return rounds * self.block + min(max(rest - self.number * self.block, 0), self.block)


class _DistributedRowSource:
    """The first stage of the stream, which yields the selection's rows for the calling rank and loader worker.

    It divides clips, not shards, so that all ranks get equally many.
    """

    def __init__(self, items: ItemReader, shuffle: bool, seed: int | None) -> None:
        """Prepares to divide clips among ranks and data loader workers, whose read positions persist across epochs."""
        self._items = items
        self._first_items = np.cumsum([0, *items.counts])
        self._num_items = sum(items.counts)
        self._shuffle = shuffle
        self._seed = seed
        self._torch_seed = torch.initial_seed()

        self._num_read = torch.zeros(MAX_LOCAL_RANKS, MAX_WORKERS, dtype=torch.int64).share_memory_()
        """The rows that each worker has read in all epochs. The memory is shared, because a loader ends its workers
        after each."""
        self._pending_epoch = torch.full((MAX_LOCAL_RANKS, MAX_WORKERS), -1).share_memory_()
        """The epoch that each worker goes to when it next begins; -1 if it continues."""
        self._epoch: int | None = None
        """The epoch that was last set."""
        self.start = ""
        """Identifies the seed, the reader and the position at which the last iteration of this process began."""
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

    def set_epoch(self, epoch: int, *, has_epochs: bool) -> None:
        """Tells this rank's data loader workers to start their next iteration at `epoch`, as when training resumes.

        Where that could repeat clips that were just read, the workers read on from where they are instead. `has_epochs`
        says whether webdataset's `with_epoch` has set an epoch length.
        """
        rank_info = detect_rank()
        is_next = has_epochs and self._epoch == epoch - 1  # a filter may have read further than the epoch's length
        is_after_break = rank_info.prepared is not None and self._epoch == epoch  # accelerate counts only whole epochs
        is_pending = bool(self._pending_epoch[rank_info.rank % MAX_LOCAL_RANKS, 0] >= 0)
        if is_pending or not (is_next or is_after_break):
            self._pending_epoch[rank_info.rank % MAX_LOCAL_RANKS] = epoch
        self._epoch = epoch

    def __call__(self, epoch_rows: int | None) -> Iterator[SelectionRow]:
        """Yields the metadata rows of the clips that this data loader worker gets in one pass over the dataset.

        `epoch_rows` is the epoch length from `with_epoch`. With it, the worker continues where it stopped, and without
        it, the worker begins a new pass. A preceding `set_epoch` overrides both.
        """
        has_epochs = epoch_rows is not None
        rank_info = self.find_rank_info()
        _, _, worker, num_workers = pytorch_worker_info()
        reader = self._assign_slice(rank_info, worker, num_workers, has_epochs)
        num_repeated = 0 if has_epochs or rank_info.prepared else self._count_repeated(rank_info)
        length = reader.count(self._num_items + num_repeated)
        if not length:
            return

        num_read = self._num_read[rank_info.rank % MAX_LOCAL_RANKS, worker]
        if num_repeated and reader.number == 0 and not num_read:
            log.warning(
                f"{self._num_items} clips do not divide among {rank_info.num_ranks} ranks, "
                f"so each pass repeats {num_repeated} of the clips. "
                "This gives every rank the same number of steps, so that distributed training does not hang."
            )

        # Both counters are views of shared memory, so they are changed in place.
        pending_epoch = self._pending_epoch[rank_info.rank % MAX_LOCAL_RANKS, worker]
        if pending_epoch >= 0:
            num_read.fill_(int(pending_epoch) * (epoch_rows or length))
            pending_epoch.fill_(-1)
        if not has_epochs:
            num_read += -num_read % length
        self.start = f"{self._seed_of(rank_info)} {reader.number} from {int(num_read)}"

        # A worker that starts in the middle of a pass continues into the next one.
        pass_number, skipped = divmod(int(num_read), length)
        rows = chain.from_iterable(
            self._iterate_pass(rank_info, reader, pass_number + later, length) for later in (0, 1)
        )
        for row in islice(rows, skipped, skipped + length):
            chosen = self._items.choose_window(row, self._seed_of(rank_info), epoch=int(num_read) // length)
            num_read += 1
            yield with_columns(chosen, {"__key__": row["clip_id"]})  # webdataset copies it into the item

    def _assign_slice(self, rank_info: RankInfo, worker: int, num_workers: int, has_epochs: bool) -> _RoundRobinSlice:
        """Gives a data loader worker its round-robin share of the clips, among all workers of all ranks.

        Under Accelerate, which splits the data among the ranks itself, only the workers of one rank take turns.
        """
        rank, num_ranks = (0, 1) if rank_info.prepared else (rank_info.rank, rank_info.num_ranks)
        block = rank_info.prepared.items_per_step if rank_info.prepared else 1
        number = worker * num_ranks + rank
        if has_epochs:  # a reader without a clip repeats that of another, or the other ranks would wait for its steps
            number %= math.ceil(self._num_items / block)
        return _RoundRobinSlice(number=number, num_readers=num_workers * num_ranks, block=block)

    def _count_repeated(self, rank_info: RankInfo) -> int:
        """Returns how many clips must be repeated per pass over the dataset, so that all ranks take equally many steps.

        Ranks without a process group do not wait for each other, so they repeat nothing. Raises InputError if such a
        rank would get no clip.
        """
        if rank_info.is_in_group:
            return -self._num_items % rank_info.num_ranks
        if rank_info.num_ranks > self._num_items:
            raise InputError(
                f"there are more readers than clips, {rank_info.num_ranks} ranks for {self._num_items} clips, "
                "so some ranks would get no data; "
                "use `.with_epoch(n)`, which repeats clips, or fewer ranks"
            )
        return 0

    def _seed_of(self, rank_info: RankInfo) -> int:
        if self._seed is not None:
            return self._seed
        # accelerate needs the same order on all ranks, and the seeds of torch often differ between them
        return 0 if rank_info.prepared else self._torch_seed

    def _iterate_pass(
        self, rank_info: RankInfo, reader: _RoundRobinSlice, pass_number: int, length: int
    ) -> Iterator[SelectionRow]:
        """Yields the metadata of the clips that one data loader worker reads in one pass over the dataset.

        With shuffling, each pass has its own order. If the worker's share has fewer than `length` clips, one clip is
        repeated as padding, so that all ranks take equally many steps.
        """
        rng = random.Random(f"{self._seed_of(rank_info)} {reader.number} {pass_number}")
        groups = np.flatnonzero(self._items.counts).tolist()
        if self._shuffle:
            rng.shuffle(groups)

        worker_rows = chain.from_iterable(
            rows.take(reader.positions(int(self._first_items[group]), len(rows))).to_pylist()
            for group, rows in zip(groups, self._items.rows(groups))
        )
        yield from filters.shuffle(SHUFFLED_ROWS, SHUFFLED_ROWS, rng=rng)(worker_rows) if self._shuffle else worker_rows

        if length > reader.count(self._num_items):
            yield self._read_row((pass_number + rank_info.rank) % self._num_items)  # another clip in each pass

    def _read_row(self, item: int) -> SelectionRow:
        group = int(np.searchsorted(self._first_items, item, "right")) - 1
        (rows,) = self._items.rows([group])
        return rows.slice(item - self._first_items[group], 1).to_pylist()[0]
