"""Applies a Python function to the rows of a large table in which most rows are alike."""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import pyarrow as pa


def map_rows[T](batch: pa.RecordBatch, columns: Iterable[str], function: Callable[[Any], T]) -> list[T]:
    """Applies `function` to each row of an Arrow batch, but calls it only once for rows that are equal.

    The function gets a dictionary of those `columns` that the batch has. Rows are compared as unescaped text, so the
    columns may hold numbers and single words, also inside lists and structs, but no free text.
    """
    names = [name for name in columns if name in batch.schema.names]
    if not names or not len(batch):
        return [function({}) for _ in range(len(batch))]

    rows = batch.select(names).to_struct_array()
    group_of_row = _to_text(rows).dictionary_encode().indices.to_numpy()
    _, first_of_each_group = np.unique(group_of_row, return_index=True)
    results = [function(row) for row in rows.take(first_of_each_group).to_pylist()]
    return [results[group] for group in group_of_row.tolist()]


def _to_text(values: Any) -> Any:
    """Converts an Arrow array of any nesting to strings, because Arrow cannot group by lists or structs."""
    import pyarrow.compute

    compute: Any = pyarrow.compute
    if pa.types.is_struct(values.type):
        texts = compute.binary_join_element_wise("{", *map(_to_text, values.flatten()), "}", " ")
    elif pa.types.is_list(values.type) or pa.types.is_large_list(values.type):
        lists = type(values).from_arrays(values.offsets, _to_text(values.values))
        texts = compute.binary_join_element_wise("[", compute.binary_join(lists, " "), "]", "")
    else:
        texts = values.cast(pa.string())
    return compute.if_else(values.is_valid(), texts, "?")
