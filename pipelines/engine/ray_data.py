"""Makes a dataset of Ray Data from numbered items, which may differ from epoch to epoch.

The object that reads the items waits in Ray's object store, so each machine gets it once. A task gets only the numbers
of its items, and yields a block for each.
"""

import functools
import secrets
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import ray
from jaxtyping import Integer
from ray.data import DataContext, Dataset, Datasource, ReadTask
from ray.data.block import BlockMetadata
from ray.data.extensions import ArrowTensorArray

from .ray_pool import with_variables

_MAX_TASKS = 4096
"""The driver keeps a record of each task, and Ray warns of 5,000 or more."""

Numbers = Integer[np.ndarray, " N"]


def make_dataset(
    read: Callable[..., Mapping[str, Any]],
    order: Callable[..., Numbers],
    *,
    seed: int | None,
    epoch: int | None,
    first_epoch: int,
    variables: Mapping[str, str],
    block_bytes: int,
) -> Dataset:
    """Returns a dataset with a row for each item.

    Args:
        read: `read(number, seed, epoch)` returns an item of arrays and plain values. It runs in Ray's workers.
        order: `order(seed=, epoch=)` returns the numbers of all items, in the order of an epoch.
        seed: The seed of every iteration. If None, each gets a random one.
        epoch: The epoch of every iteration. If None, they count from `first_epoch`.
        variables: The environment variables that `read` needs.
        block_bytes: A task passes its items on as soon as they exceed this size.
    """
    source = _ItemsDatasource(ray.put((read, variables)), order, seed, epoch, first_epoch)
    num_items = len(order(seed=0, epoch=0))
    dataset = ray.data.read_datasource(source, override_num_blocks=min(num_items, _MAX_TASKS))

    # Each dataset has its own copy of the user's context.
    dataset.context.target_max_block_size = min(dataset.context.target_max_block_size or block_bytes, block_bytes)
    if seed is not None:  # otherwise the items come in the order in which their tasks finish
        dataset.context.execution_options.preserve_order = True
    return dataset


class _ItemsDatasource(Datasource):
    """Divides an epoch into reading tasks. Ray asks for them anew in each iteration."""

    def __init__(
        self, reader: Any, order: Callable[..., Numbers], seed: int | None, epoch: int | None, first_epoch: int
    ) -> None:
        """`reader` is the reference to `read` and `variables` in the object store."""
        super().__init__()
        self._reader = reader
        self._order = order
        self._seed = seed
        self._epoch = epoch
        self._next_epoch = first_epoch

    def get_name(self) -> str:
        return "Items"

    def estimate_inmemory_data_size(self) -> None:
        return None

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: DataContext | None = None
    ) -> list[Any]:  # beartype cannot check the base class of ReadTask
        # Each `streaming_split` iterates over a new copy of this object, so a count alone could repeat one epoch.
        seed = secrets.randbits(63) if self._seed is None else self._seed
        epoch = self._next_epoch if self._epoch is None else self._epoch
        if data_context is not None:  # otherwise Ray only plans
            self._next_epoch += 1

        return [
            ReadTask(
                functools.partial(_read_blocks, self._reader, numbers, seed, epoch),
                BlockMetadata(num_rows=len(numbers), size_bytes=None, exec_stats=None, input_files=None),
                per_task_row_limit=per_task_row_limit,
            )
            for numbers in np.array_split(self._order(seed=seed, epoch=epoch), parallelism)
        ]


def _read_blocks(reader: Any, numbers: Numbers, seed: int, epoch: int) -> Iterator[pa.Table]:
    """Runs in a Ray worker, and yields the items with these numbers."""
    read, variables = ray.get(reader)

    def read_block(number: int) -> pa.Table:
        with with_variables(variables):  # between two items, this process may run the user's own functions
            item = read(number, seed, epoch)
        return pa.table({name: _to_column(value) for name, value in item.items()})

    return map(read_block, numbers.tolist())


def _to_column(value: Any) -> pa.Array:
    """Returns a column of one row. It shares the memory of an array."""
    return ArrowTensorArray.from_numpy(value[None]) if isinstance(value, np.ndarray) else pa.array([value])
