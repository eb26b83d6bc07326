"""Gives each clip one of the sizes that a user of the training readers has asked for."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
from jaxtyping import UInt16

from ....shared.errors import InputError
from ....shared.geometry.resize import Size, compare_shapes

Sizes = Size | Sequence[Size]


def parse_sizes(size: Any, batch_size: Any) -> list[Size]:
    """Validates the readers' arguments, and lists the distinct sizes. The list is empty for the default size."""
    if batch_size is not None and not (isinstance(batch_size, int | np.integer) and batch_size >= 1):
        raise InputError(f"batch_size is {batch_size!r}, expected a whole number above 0")
    if size is None:
        return []

    given = np.array(size, dtype=object, ndmin=2)
    if given.shape[1:] != (2,) or not all(isinstance(side, int | np.integer) and side > 0 for side in given.flat):
        raise InputError(
            f"size is {size}, expected a height and a width above 0, such as (480, 720), or a list of them"
        )
    sizes = list(dict.fromkeys((int(height), int(width)) for height, width in given))
    if len(sizes) > 1 and batch_size is None:
        raise InputError(
            "items of several sizes cannot share a batch, so pass batch_size to this reader, and batch_size=None to "
            "its DataLoader"
        )
    return sizes


def choose_size(stored: Size, sizes: Sequence[Size]) -> Size:
    """Returns the size that is nearest in its aspect ratio, and then in its area, as in training."""
    return min(sizes, key=lambda size: compare_shapes(stored, size))


def index_sizes(rows: pa.RecordBatch, sizes: Sequence[Size]) -> UInt16[np.ndarray, " N"]:
    """Returns the index of the size that each of these clips gets."""
    shapes = np.stack([rows["height"].to_numpy(), rows["width"].to_numpy()], axis=1)
    distinct, inverse = np.unique(shapes, axis=0, return_inverse=True)
    indices = [sizes.index(choose_size((height, width), sizes)) for height, width in distinct.tolist()]
    return np.array(indices, np.uint16)[inverse]
