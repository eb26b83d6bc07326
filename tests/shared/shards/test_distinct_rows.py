"""Grouping equal rows must give the results of converting every row to Python."""

import random

import pyarrow as pa
import pytest

from worldreel.shared.shards.distinct_rows import map_rows


@pytest.mark.parametrize("seed", range(3))
def test_map_rows_returns_a_result_per_row_but_calls_the_function_once_per_distinct_row(seed):
    rng = random.Random(seed)
    lists = None, [], [1], [1, 2], [12], [None]
    structs = None, *({"a": a, "b": b} for a in lists for b in lists)
    rows = [{"id": index, "keep": rng.choice([True, None]), "frames": rng.choice(structs)} for index in range(500)]
    batch = pa.RecordBatch.from_pylist(rows).slice(seed)
    calls = []

    results = map_rows(batch, ["keep", "frames", "absent"], lambda row: calls.append(row) or repr(row))

    assert results == [repr({"keep": row["keep"], "frames": row["frames"]}) for row in rows[seed:]]
    assert len(calls) == len(set(results))
