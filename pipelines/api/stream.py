"""`worldreel.stream_clips`: the kept clips of a run as a `webdataset` pipeline, whose memory does not grow with the run."""

import os
from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
from webdataset.compat import FluidWrapper
from webdataset.utils import pytorch_worker_info

from pipelines.api.items import Items, Split

SHUFFLED_ROWS = 10_000
"""The size of the shuffle buffer. It holds rows of the selection, not clips, so it can be large."""


def stream_clips(
    out: str | os.PathLike[str],
    *,
    split: Split | None = None,
    frames: int | None = None,
    size: tuple[int, int] | None = None,
    labels: Collection[str] | None = None,
    shuffle: bool = False,
) -> Any:  # webdataset has no type annotations
    """A `webdataset.DataPipeline` of the items of `ClipDataset`, which explains the arguments.

    In one pass, each item goes to one worker of one rank. `shuffle` gives another order in each pass.
    """
    items = Items(os.fspath(out), split, frames, size, labels)
    return FluidWrapper(_Share(items, shuffle)).shuffle(SHUFFLED_ROWS if shuffle else 0).map(items.read)


class _Share:
    """Yields the rows of the calling rank and worker. Clips are dealt out, not shards, so ranks differ by at most one item."""

    def __init__(self, items: Items, shuffle: bool) -> None:
        self._items, self._shuffle = items, shuffle
        self._rank, self._num_ranks, _, _ = pytorch_worker_info()

    def __call__(self) -> Iterator[dict[str, Any]]:
        rank, num_ranks, worker, num_workers = pytorch_worker_info()
        if num_ranks == 1:  # a spawned worker is not in the process group of its rank
            rank, num_ranks = self._rank, self._num_ranks
        reader, num_readers = worker * num_ranks + rank, num_workers * num_ranks
        first_item = np.cumsum([0, *self._items.counts])
        groups = np.flatnonzero(self._items.counts)
        if self._shuffle:
            np.random.default_rng().shuffle(groups)
        for group, rows in zip(groups, self._items.rows(groups.tolist())):
            own = np.arange((reader - first_item[group]) % num_readers, len(rows), num_readers)
            for row in rows.take(own).to_pylist():
                yield row | {"__key__": row["clip_id"]}  # webdataset copies it into the item
