"""Detects how a user's training loop is distributed: the process's rank, and whether Accelerate divides the data."""

import sys
from dataclasses import dataclass, replace
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
from torch.utils.data import IterableDataset, default_collate, get_worker_info
from webdataset.utils import pytorch_worker_info


@dataclass(frozen=True, kw_only=True)
class RankInfo:
    """The rank of a process in distributed training."""

    rank: int
    num_ranks: int
    is_in_group: bool
    """Whether the ranks have a process group, so that one which takes more steps would wait for the others forever."""


@dataclass(frozen=True, kw_only=True)
class PreparedLoader:
    """Describes a loader from `Accelerator.prepare`, which reads all items and divides them among the ranks itself."""

    num_ranks: int
    items_per_step: int
    """How many consecutive items the loader takes from one worker. If it gets fewer, it repeats or drops items."""
    needs_tensors: bool = False
    """Whether the items are sent to other ranks as they are, which fails for text."""
    workers: tuple[int, str] | None = None
    """The number of its workers and the type of their dataset, if it has any. No other process then reads for it."""

    def may_read_in(self, worker: Any) -> bool:
        """Whether the loader may read in this loader worker, or with None, in the main process."""
        return self.workers in (None, worker and _identify_workers(worker))


class LoaderCalls:
    """Tells the calls of `set_epoch` that a loader of Accelerate makes when it starts from those of the user."""

    def __init__(self) -> None:
        self._last_starts = WeakKeyDictionary[Any, tuple[int, int]]()

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return LoaderCalls, ()

    def is_from(self, loader: Any, epoch: int) -> bool:
        """Records a call, and returns whether this running loader, which may be None, has made it.

        A loader passes its number of finished passes. One that was left early still counts as running, and Accelerate
        lists it once more for each start.
        """
        if loader is None or loader.iteration != epoch:
            return False
        start = epoch, loader.gradient_state.dataloader_references.count(loader)
        is_new, self._last_starts[loader] = self._last_starts.get(loader) != start, start
        return is_new


def detect_rank() -> RankInfo:
    """Detects this process's rank. A forked loader worker inherits it, but a spawned worker cannot detect it."""
    rank, num_ranks, _, _ = pytorch_worker_info()
    is_in_group = torch.distributed.is_available() and torch.distributed.is_initialized()
    return RankInfo(rank=rank, num_ranks=num_ranks, is_in_group=is_in_group)


def find_running_loader() -> tuple[Any, Any]:
    """Returns the loader that Accelerate is iterating, and the user's iterable dataset in it, or twice None."""
    loader = _find_active_loader()
    dataset: Any = None if loader is None else loader.dataset
    if not isinstance(dataset, IterableDataset):
        return None, None
    return loader, cast(Any, dataset).dataset if _is_shard(dataset) else dataset


def find_loader_of(dataset: object) -> Any:
    """Returns the loader that Accelerate is iterating over this map-style dataset, or None."""
    loader = _find_active_loader()
    return loader if loader is not None and loader.dataset is dataset else None


def describe_loader(loader: Any, *, is_direct: bool) -> PreparedLoader:
    """Describes a loader that Accelerate has prepared for an iterable dataset.

    `is_direct` says that this dataset is the stream itself, so that nothing changes its items on their way.
    """
    from accelerate.data_loader import DataLoaderDispatcher

    workers = _identify_workers(loader) if loader.num_workers else None
    if _is_shard(loader.dataset):
        return replace(_describe_shard(loader.dataset), workers=workers)
    return PreparedLoader(
        num_ranks=detect_rank().num_ranks,
        items_per_step=loader.batch_size or 1,
        needs_tensors=is_direct and isinstance(loader, DataLoaderDispatcher) and loader.collate_fn is default_collate,
        workers=workers,
    )


def describe_workers_loader() -> PreparedLoader | None:
    """Describes the loader of this worker, if Accelerate has wrapped its dataset to keep one rank's part."""
    worker = get_worker_info()
    return _describe_shard(worker.dataset) if worker and _is_shard(worker.dataset) else None


def is_lightning_loaded() -> bool:
    return "lightning.pytorch" in sys.modules or "pytorch_lightning" in sys.modules


def _find_active_loader() -> Any:
    if "accelerate" not in sys.modules:
        return None
    from accelerate.state import GradientState

    return GradientState().active_dataloader


def _identify_workers(loader_or_worker: Any) -> tuple[int, str]:
    return loader_or_worker.num_workers, type(loader_or_worker.dataset).__qualname__


def _is_shard(dataset: object) -> bool:
    module = sys.modules.get("accelerate.data_loader")
    return module is not None and isinstance(dataset, module.IterableDatasetShard)


def _describe_shard(shard: Any) -> PreparedLoader:
    items_per_step = (shard.batch_size or 1) * (1 if shard.split_batches else shard.num_processes)
    return PreparedLoader(num_ranks=shard.num_processes, items_per_step=items_per_step)
