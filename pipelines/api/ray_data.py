"""`worldreel.ray_dataset`: the kept clips of dataset folders as a dataset of Ray Data."""

import functools
import importlib.util
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import torch

from ...shared import files
from ...shared.errors import InputError
from ..engine import keys, ray_pool
from .folders import MixedFolders
from .items import Item, ItemReader, Sizes, WindowChoice
from .order import order_clips
from .splits import Split

_ROWS_PER_BATCH = 250
"""A task decompresses this many rows of the selection to look up one."""
_PIXELS_PER_ORDERED_TASK = 40_000_000
"""What a task reads at most if its results must wait for those of earlier tasks: two items of 49x480x720."""


def ray_dataset(
    out: MixedFolders,
    *,
    split: Split = "train",
    frames: int | None = None,
    size: Sizes | None = None,
    fps: tuple[float, float] | None = None,
    labels: Collection[str] | None = None,
    weights: bool = False,
    normalize: bool = False,
    partial_clips: bool = False,
    batch_size: int | None = None,
    window: WindowChoice | None = None,
    shuffle: bool = False,
    seed: int | None = None,
    epoch: int | None = None,
    first_epoch: int = 0,
) -> Any:  # Ray Data is an extra
    """Returns the clips that `worldreel curate` kept as a `ray.data.Dataset`, for Ray Train or a pipeline of your own.

    It takes the arguments of `ClipDataset`. Its rows are the same items, with NumPy arrays in place of tensors. Each
    iteration has every item once, so use an item's `weight` in your loss. It needs `pip install 'ray[data,train]'`.
    Ray Train gives its workers equal shares, and drops the few items that remain.

    Its `iter_torch_batches` uses `worldreel.collate`, and so takes no `dtypes` or `device`. Pass that function as the
    `collate_fn` of a derived dataset or a shard of Ray Train. With `batch_size`, each row is a whole batch, so use
    `map(worldreel.collate, dataset.iter_rows())`.

    * `shuffle=True` gives each iteration another order. Prefer it to Ray's `random_shuffle`, which holds all items.
    * `seed` determines these orders and the random windows. The iterations are then the epochs 0, 1, 2 and so on.
      Without `seed` and `epoch`, every iteration is random. Ray Train keeps the order only with its `preserve_order`.
    * `epoch` makes every iteration give the items that the other readers give after `set_epoch(epoch)`.
    * `first_epoch` resumes a run that has a `seed`: the iterations begin at that epoch instead of 0. A preview with
      `take` or `schema` counts as an iteration.

    Like Ray's own readers, it starts Ray unless you have called `ray.init`. Every machine needs worldreel, and access
    to the folder. For a bucket, the reading tasks get this process's settings and keys.

    You can curate the dataset again while it is read. It stops with an error if you remove or relabel clips.
    """
    if importlib.util.find_spec("pandas") is None:
        raise InputError("ray_dataset needs Ray Data and pandas: pip install 'ray[data,train]'")
    if first_epoch and (seed is None or epoch is not None):
        raise InputError(f"first_epoch={first_epoch} would have no effect; pass it with a `seed` and without `epoch`")
    from ..engine import ray_data

    items = ItemReader(out, split, frames, size, labels, weights, window, partial_clips, fps, normalize, batch_size)
    buckets = list(filter(files.is_remote, items.folders))
    pixels = items.frames * max(height * width for height, width in items.sizes)
    return ray_data.make_dataset(
        functools.partial(_read_element, items, _compress_rows(items), _ROWS_PER_BATCH, shuffle),
        functools.partial(order_clips, len(items.plan), shuffle=shuffle),
        seed=torch.initial_seed() if seed is None and epoch is not None else seed,
        epoch=epoch,
        first_epoch=first_epoch,
        variables=ray_pool.collect_variables(keys.for_storage(*buckets)) if buckets else {},
        block_bytes=pixels * 3,  # an item with frames or depth is larger
        rows_per_ordered_task=max(_PIXELS_PER_ORDERED_TASK // (pixels * (batch_size or 1)), 1),
        has_fixed_shapes=batch_size is None,
        collate=collate,
    )


def collate(batch: Mapping[str, Any]) -> Item:
    """Converts a batch of `ray_dataset` as a `DataLoader` would: numbers become tensors, and texts become lists.

    Ray's own conversion fails on text. The tensors are on the CPU.
    """

    def convert(name: str, values: np.ndarray) -> torch.Tensor | list[str]:
        if values.dtype.kind not in "OU":
            return torch.tensor(values)
        if not all(isinstance(value, str) for value in values):
            raise InputError(
                f"{name}: has several shapes in one batch. A ray_dataset with a batch_size has a batch in each row, "
                "so iterate over `map(worldreel.collate, dataset.iter_rows())`."
            )
        return values.tolist()

    return {name: convert(name, np.asarray(values)) for name, values in batch.items()}


def _compress_rows(items: ItemReader) -> pa.Buffer:
    """Writes the rows of all items into an Arrow file in memory. Only its last batch has fewer rows than the others."""
    file = pa.BufferOutputStream()
    schema = next(items.rows()).schema
    pending = schema.empty_table()
    with pa.ipc.new_file(file, schema, options=pa.ipc.IpcWriteOptions(compression="zstd")) as writer:
        for rows in items.rows():
            pending = pa.concat_tables([pending, pa.table(rows)]).combine_chunks()
            num_complete = len(pending) - len(pending) % _ROWS_PER_BATCH
            writer.write_table(pending.slice(0, num_complete), _ROWS_PER_BATCH)
            pending = pending.slice(num_complete)
        writer.write_table(pending)
    return file.getvalue()


def _read_element(
    items: ItemReader, all_rows: pa.Buffer, rows_per_batch: int, shuffle: bool, number: int, seed: int, epoch: int
) -> Item:
    """Reads the item or the batch with this number, with arrays in place of its tensors."""
    items.check_removals()
    rows = pa.ipc.open_file(all_rows, options=pa.ipc.IpcReadOptions(use_threads=False))

    members = []
    for pick in items.plan.list_picks(items.plan.list_items(number, epoch if shuffle else None)):
        batch, place = divmod(pick.clip, rows_per_batch)
        (row,) = rows.get_batch(batch).slice(place, 1).to_pylist()
        members.append(items.read_pick(row, pick, seed, epoch))

    element = items.collate(members)
    return {name: value.numpy() if isinstance(value, torch.Tensor) else value for name, value in element.items()}
