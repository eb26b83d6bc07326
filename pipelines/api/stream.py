"""`worldreel.stream_clips`: the kept clips of an OUT as a `webdataset` pipeline, whose memory does not grow with their number."""

import os
import random
from collections.abc import Collection, Iterator
from itertools import chain, islice
from typing import Any

import numpy as np
import torch
from webdataset import filters
from webdataset.compat import FluidWrapper
from webdataset.utils import pytorch_worker_info

from ...shared.errors import InputError
from .items import Items, Split

SHUFFLED_ROWS = 10_000
"""The size of the shuffle buffer. It holds rows of the selection, not clips, so it can be large."""
MAX_WORKERS = 1024
"""The largest number of workers of one loader."""


def stream_clips(
    out: str | os.PathLike[str],
    *,
    split: Split | None = None,
    frames: int | None = None,
    size: tuple[int, int] | None = None,
    labels: Collection[str] | None = None,
    weights: bool = False,
    shuffle: bool = False,
    seed: int | None = None,
) -> Any:  # webdataset has no type annotations
    """A `webdataset.DataPipeline` of the items of `ClipDataset`, which explains the arguments.

    In one pass, each item goes to one worker of one rank. `shuffle` gives another order in each pass. The orders follow from
    `seed`, by default that of `torch.manual_seed`.
    """
    items = Items(os.fspath(out), split, frames, size, labels, weights)
    seed = torch.initial_seed() if seed is None else seed
    return _Pipeline(_Share(items, seed if shuffle else None)).map(items.read)


class _Pipeline(FluidWrapper):
    """Tells its source whether `with_epoch` has set the length of an epoch."""

    def invoke(self, f: Any, *args: Any, **kwargs: Any) -> Any:
        return f(self.nsamples > 0) if isinstance(f, _Share) else super().invoke(f, *args, **kwargs)


class _Share:
    """Yields the rows of the calling rank and worker. Clips are dealt out, not shards, so ranks differ by at most one item."""

    def __init__(self, items: Items, seed: int | None) -> None:
        self._items = items
        self._seed = seed
        self._rank, self._num_ranks, _, _ = pytorch_worker_info()
        self._num_read = torch.zeros(MAX_WORKERS, dtype=torch.int64).share_memory_()
        """The rows that each worker has read in all epochs. The memory is shared, because a loader ends its workers after each."""

    def __call__(self, has_epochs: bool) -> Iterator[dict[str, Any]]:
        """Yields as many rows as one pass has. With epochs it continues where it stopped; without, it begins a new pass."""
        rank, num_ranks, worker, num_workers = pytorch_worker_info()
        if num_ranks == 1:  # a spawned worker is not in the process group of its rank
            rank = self._rank
            num_ranks = self._num_ranks
        reader = worker * num_ranks + rank
        num_readers = num_workers * num_ranks
        num_items = sum(self._items.counts)
        if has_epochs:  # a reader without a clip repeats that of another, or the other ranks would wait for its steps
            reader %= num_items
        elif num_ranks > num_items:
            raise InputError(
                f"there are more readers than clips, {num_ranks} ranks for {num_items}, so some would take no step; "
                "use `.with_epoch(n)`, which repeats clips, or fewer ranks"
            )
        if not (length := len(range(reader, num_items, num_readers))):
            return
        if not has_epochs:
            self._num_read[worker] += -self._num_read[worker] % length
        number, skipped = divmod(int(self._num_read[worker]), length)
        rows = chain.from_iterable(self._pass(reader, num_readers, number + later) for later in (0, 1))
        for row in islice(rows, skipped, skipped + length):
            self._num_read[worker] += 1
            yield row | {"__key__": row["clip_id"]}  # webdataset copies it into the item

    def _pass(self, reader: int, num_readers: int, number: int) -> Iterator[dict[str, Any]]:
        """The rows of a reader, in the order of the pass with this number."""
        first_item = np.cumsum([0, *self._items.counts])
        groups = np.flatnonzero(self._items.counts).tolist()
        rng = random.Random(f"{self._seed} {reader} {number}")
        if self._seed is not None:
            rng.shuffle(groups)
        own = chain.from_iterable(
            rows.take(np.arange((reader - first_item[group]) % num_readers, len(rows), num_readers)).to_pylist()
            for group, rows in zip(groups, self._items.rows(groups))
        )
        return own if self._seed is None else filters.shuffle(SHUFFLED_ROWS, SHUFFLED_ROWS, rng=rng)(own)
