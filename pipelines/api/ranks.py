"""Detects how a user's training loop is distributed: the process's rank, and which framework reads the data."""

import inspect
import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import default_collate
from webdataset.pipeline import DataPipeline
from webdataset.utils import pytorch_worker_info

_TORCHDATA = "stateful_dataloader.stateful_dataloader"


@dataclass(frozen=True, kw_only=True)
class AccelerateLoaderInfo:
    """Describes a data loader from `Accelerator.prepare`, which reads all items and splits them among the ranks."""

    items_per_step: int
    """How many consecutive items the loader takes from one worker. If it gets fewer, it repeats or drops items."""
    needs_tensors: bool
    """Whether the items of a pipeline are sent to other ranks as they are, which fails for text."""
    num_shards: int
    """The number of ranks that each read the dataset themselves, and keep their part. It is 1 if only one reads."""


@dataclass(frozen=True, kw_only=True)
class RankInfo:
    """The rank of a process in distributed training, and the Accelerate loader that it reads through, if any."""

    rank: int
    num_ranks: int
    is_in_group: bool
    """Whether the ranks have a process group, so that one which takes more steps would wait for the others forever."""
    prepared: AccelerateLoaderInfo | None
    lacks_position: bool
    """Whether a loader is starting the process or its iterator from a state that has no position of the stream."""


def detect_rank() -> RankInfo:
    """Detects this process's rank. A forked loader worker inherits it, but a spawned worker cannot detect it."""
    rank, num_ranks, _, _ = pytorch_worker_info()
    is_in_group = torch.distributed.is_available() and torch.distributed.is_initialized()
    loader = _find_prepared_loader()
    prepared = None if loader is None else _inspect_accelerate_loader(loader)
    return RankInfo(
        rank=rank,
        num_ranks=num_ranks,
        is_in_group=is_in_group,
        prepared=prepared,
        lacks_position=_is_resuming_without_position(),
    )


def find_starting_loader() -> AccelerateLoaderInfo | None:
    """Describes the Accelerate loader that is beginning a pass, or returns None if the caller is the user's program.

    Such a loader calls `set_epoch` with its own count of finished passes, which knows nothing of the user's epoch, and
    stands still in a loop that ends its passes early. So that count is no epoch.
    """
    loader = _find_prepared_loader(method="__iter__")
    return None if loader is None else _inspect_accelerate_loader(loader)


def is_lightning_fetching_ahead() -> bool:
    """Whether Lightning is starting a plain StatefulDataLoader of unknown length, which it reads one batch ahead."""
    for fetcher in _find_callers("loops.fetchers", method="__iter__"):
        for loader, limit in zip(fetcher.combined_loader.flattened, fetcher.combined_loader.limits or ()):
            if type(loader).__name__ == "StatefulDataLoader" and limit == math.inf:
                return True
    return False


def find_saving_iterator() -> Iterator[Any] | None:
    """Returns the dataset's iterator in the StatefulDataLoader without workers that is saving its state, if any."""
    for caller in _find_callers(_TORCHDATA, method="state_dict"):
        if fetcher := getattr(caller, "_dataset_fetcher", None):
            return fetcher.dataset_iter
    return None


def _is_resuming_without_position() -> bool:
    """Whether a calling StatefulDataLoader resumes within an epoch, from a state that lacks that of its dataset.

    The stream of earlier releases had no state. torchdata does not tell the dataset, which would begin the epoch again.
    """
    for variables in _find_calls(_TORCHDATA, method="__init__"):
        loader, state = variables.get("loader"), variables.get("next_iter_state")
        if loader is None or not state or not hasattr(loader.dataset, "state_dict"):
            continue

        if snapshot := state.get("_snapshot"):
            dataset_states = [worker["dataset_state"] for worker in snapshot["_worker_snapshots"].values() if worker]
            num_batches = snapshot["_snapshot_step"] + state["_steps_since_snapshot"]
        else:
            dataset_states = [state["dataset_state"]]
            num_batches = state["_num_yielded"]
        return None in dataset_states and num_batches > 0 and not state["_iterator_finished"]
    return False


def _find_prepared_loader(method: str | None = None) -> Any:
    """Returns the Accelerate data loader that is calling, from this method or from any, or None.

    There is no other way to know: Accelerate does not mark a dataset, and a program with an `Accelerator` may leave a
    loader unprepared.
    """
    callers = _find_callers("accelerate.data_loader", method)
    return next((caller for caller in callers if hasattr(caller, "base_dataloader")), None)


def _find_callers(module_suffix: str, method: str | None) -> Iterator[Any]:
    """Yields the objects of a module whose methods are on the call stack."""
    return (variables.get("self") for variables in _find_calls(module_suffix, method))


def _find_calls(module_suffix: str, method: str | None) -> Iterator[Mapping[str, Any]]:
    """Yields the local variables of a module's functions on the call stack, which a forked worker inherits."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").endswith(module_suffix) and method in (None, frame.f_code.co_name):
            yield frame.f_locals
        frame = frame.f_back


def _inspect_accelerate_loader(loader: Any) -> AccelerateLoaderInfo:
    """Finds out how many items an Accelerate data loader reads per step, and whether it can only handle tensors."""
    from accelerate.data_loader import DataLoaderDispatcher, IterableDatasetShard

    dataset = loader.dataset
    items_per_step = loader.batch_size or 1
    if isinstance(dataset, IterableDatasetShard):
        items_per_step = (dataset.batch_size or 1) * (1 if dataset.split_batches else dataset.num_processes)

    is_unchanged = isinstance(dataset, DataPipeline) and loader.collate_fn is default_collate
    needs_tensors = is_unchanged and isinstance(loader, DataLoaderDispatcher)
    skipped_sampler = getattr(loader.batch_sampler, "batch_sampler", None)  # `skip_first_batches` wraps it
    num_shards = max(getattr(part, "num_processes", 1) for part in (dataset, loader.batch_sampler, skipped_sampler))
    return AccelerateLoaderInfo(items_per_step=items_per_step, needs_tensors=needs_tensors, num_shards=num_shards)
