"""Finds the clips whose embeddings are nearest to a query. It is exact, and holds one index at a time in memory."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Float32, Int64

from ...shared import shards
from ...shared.errors import InputError


@dataclass(frozen=True)
class Matches:
    """The result of a search for clips by their embeddings."""

    rows: pa.Table
    """`clip_id`, `source`, `caption` and `similarity` (the cosine), the most similar clip first."""
    num_without: int
    """Annotated clips that could not be compared, because they have no embedding."""


def embeddings(table: pa.Table) -> tuple[Int64[np.ndarray, " M"], Float32[np.ndarray, "M E"]]:
    """Returns the indices of the table's rows that have an embedding, and those embeddings as a matrix.

    Raises InputError if the embeddings differ in size.
    """
    column = table["embedding"].combine_chunks()
    sizes = pc.list_value_length(column).fill_null(0).to_numpy()  # pyright: ignore[reportAttributeAccessIssue]
    rows = np.flatnonzero(sizes)
    size = int(sizes.max(initial=0))
    check_size(int(sizes[rows].min(initial=size)), size)
    return rows, column.flatten().to_numpy().reshape(len(rows), size)


def check_size(size: int, expected: int) -> None:
    if size != expected:
        raise InputError(
            f"embeddings have {size} and {expected} dimensions, so they come from different models. "
            "Run `worldreel annotate --redo` with a single `embedding.model` to replace them."
        )


def nearest(
    dataset_folder: str,
    query: Float32[np.ndarray, " E"],
    count: int,
    is_wanted: Callable[[pa.ChunkedArray], Bool[np.ndarray, " N"]],
) -> Matches:
    """Finds the `count` clips whose embeddings have the highest cosine similarity to the query.

    `is_wanted` takes clip IDs, and returns a mask of those that may be among the results.
    """
    columns = ["clip_id", "source", "caption"]
    best = pa.schema([*((name, pa.string()) for name in columns), ("similarity", pa.float32())]).empty_table()
    num_without = 0
    for table in shards.iter_index(dataset_folder, [*columns, "status", "embedding"]):
        rows, vectors = embeddings(table)
        num_without += table["status"].to_pylist().count("annotated") - len(rows)
        if len(rows):
            check_size(vectors.shape[1], len(query))
            scored = table.select(columns).take(rows).append_column("similarity", pa.array(vectors @ query))
            scored = pa.concat_tables([best, scored.filter(is_wanted(scored["clip_id"]))])
            order = pc.sort_indices(scored, [("similarity", "descending"), ("clip_id", "ascending")])  # pyright: ignore[reportAttributeAccessIssue]
            best = scored.take(order[:count])
    return Matches(best, num_without)
