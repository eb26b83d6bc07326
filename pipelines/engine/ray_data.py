"""Makes a dataset of Ray Data from numbered rows, which may differ from epoch to epoch.

A datasource gives only the numbers of an epoch, in blocks. One task reads the rows of each block. The object that reads
them waits in Ray's object store, so each machine gets it once.
"""

import functools
import itertools
import math
import secrets
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import ray
from jaxtyping import Integer
from ray.data import DataContext, Dataset, Datasource, ReadTask
from ray.data.block import BlockMetadata
from ray.data.extensions import ArrowTensorArray, ArrowVariableShapedTensorArray

from .ray_pool import with_variables

_MAX_TASKS = 4096
"""Ray creates all tasks of a datasource before it starts one, and warns of 5,000 or more."""

Order = Callable[..., Integer[np.ndarray, " N"]]


def make_dataset(
    read: Callable[..., Mapping[str, Any]],
    order: Order,
    *,
    seed: int | None,
    epoch: int | None,
    first_epoch: int,
    variables: Mapping[str, str],
    block_bytes: int,
    rows_per_ordered_task: int,
    has_fixed_shapes: bool,
    collate: Callable[..., Any],
) -> Dataset:
    """Returns a dataset with a row for each number.

    Args:
        read: `read(number, seed, epoch)` returns a row of arrays and plain values. It runs in Ray's workers.
        order: `order(seed=, epoch=)` returns the numbers of all rows, in the order of an epoch.
        seed: The seed of every iteration. If None, each gets a random one, and Ray need not keep the order.
        epoch: The epoch of every iteration. If None, they count from `first_epoch`.
        variables: The environment variables that `read` needs.
        block_bytes: A task passes its rows on as soon as they exceed this size.
        rows_per_ordered_task: The most rows that a task may read if the order is kept. While the consumer waits for the
            first task, Ray lifts its memory limit, and all other running tasks read to their end.
        has_fixed_shapes: Whether the arrays have the same shapes in all rows.
        collate: The default `collate_fn` of the dataset's `iter_torch_batches`.
    """
    num_rows = len(order(seed=0, epoch=0))
    num_blocks = min(num_rows, _MAX_TASKS)
    if seed is not None:
        num_blocks = max(num_blocks, math.ceil(num_rows / rows_per_ordered_task))

    # Up to the limit, each task makes its own block of numbers. Beyond it, Ray splits the block of a single task while
    # the epoch runs. That task must not hold a CPU for so long.
    is_split = num_blocks > _MAX_TASKS
    source = _NumbersDatasource(order, num_rows, 1 if is_split else num_blocks, seed, epoch, first_epoch)
    numbers = ray.data.read_datasource(source, override_num_blocks=num_blocks, num_cpus=0 if is_split else None)
    read_rows = functools.partial(_read_rows, ray.put((read, variables)), has_fixed_shapes)
    dataset = numbers.map_batches(read_rows, batch_size=None, batch_format="pyarrow", udf_modifying_row_count=False)

    # Each dataset has its own copy of the user's context.
    dataset.context.target_max_block_size = min(dataset.context.target_max_block_size or block_bytes, block_bytes)
    if seed is not None:  # otherwise the rows come in the order in which their tasks finish
        dataset.context.execution_options.preserve_order = True
    dataset.iter_torch_batches = functools.partial(dataset.iter_torch_batches, collate_fn=collate)
    return dataset


class _NumbersDatasource(Datasource):
    """Gives the numbers of an epoch's rows. Ray asks for its tasks anew in each iteration."""

    def __init__(
        self, order: Order, num_rows: int, num_tasks: int, seed: int | None, epoch: int | None, first_epoch: int
    ) -> None:
        super().__init__()
        self._order = order
        self._bounds = np.linspace(0, num_rows, num_tasks + 1).round().astype(int).tolist()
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
                functools.partial(_list_numbers, self._order, slice(first, stop), seed, epoch),
                BlockMetadata(num_rows=stop - first, size_bytes=None, exec_stats=None, input_files=None),
                per_task_row_limit=per_task_row_limit,
            )
            for first, stop in itertools.pairwise(self._bounds)
        ]


def _list_numbers(order: Order, places: slice, seed: int, epoch: int) -> list[pa.Table]:
    numbers = order(seed=seed, epoch=epoch)[places]
    seeds = pa.repeat(str(seed), len(numbers))  # a seed may not fit into 64 bits
    return [pa.table({"number": numbers, "seed": seeds, "epoch": pa.repeat(epoch, len(numbers))})]


def _read_rows(reader: Any, has_fixed_shapes: bool, numbers: pa.Table) -> Iterator[pa.Table]:
    """Runs in a Ray worker, and yields a block for each number. `reader` refers to `read` and `variables`."""
    read, variables = ray.get(reader)
    for request in numbers.to_pylist():
        with with_variables(variables):  # between two rows, this process may run the user's own functions
            row = read(request["number"], int(request["seed"]), request["epoch"])
        yield pa.table({name: _to_column(value, has_fixed_shapes) for name, value in row.items()})


def _to_column(value: Any, has_fixed_shape: bool) -> pa.Array:
    """Returns a column of one row. It shares the memory of an array."""
    if not isinstance(value, np.ndarray):
        return pa.array([value])
    if has_fixed_shape:
        return ArrowTensorArray.from_numpy(value[None])
    return ArrowVariableShapedTensorArray.from_numpy([value])
