"""Makes a clip partly usable if time jumps within it, so that no consumer takes the jump for an ordinary step."""

from contextlib import suppress
from functools import partial

import numpy as np
import pyarrow as pa

from ...shared import shards
from ...shared.errors import InputError
from ...shared.shards.index import SCORE, TIMES
from ...shared.shards.read_ahead import map_ahead
from ...shared.shards.row_types import IndexRow, with_columns
from ...shared.shards.rows import time_columns
from ...shared.video import timing
from .reviews import MarksByClip
from .rules import Finding, JudgedTable, column

COLUMNS = ("shard", "parts", SCORE + "uneven_steps")


def prepare(dataset_folder: str, index: pa.Table, marks: MarksByClip, *, split: bool) -> pa.Table:
    """Returns index rows whose `jumps` are those to split at, and whose `fps` is the rate between these jumps.

    No clip is split without `split`, or if its review in `marks` says `keep`.
    """
    is_unlisted = index["jumps"].is_null().to_numpy() & (column(index, "uneven_steps") > 0)
    positions = np.flatnonzero(is_unlisted | index["seconds"].is_valid().to_numpy())
    if not len(positions):
        return index

    folder = shards.folder_of(dataset_folder)
    rows = map_ahead(partial(_with_times, folder), index.take(positions).to_pylist(), folder)
    columns = {name: index[name].to_pylist() for name in ("fps", *TIMES.names)}
    for position, row in zip(positions, rows):
        jumps = row["jumps"] if split and "keep" not in marks.get(row["clip_id"], ()) else []
        columns["seconds"][position] = row["seconds"]
        columns["jumps"][position] = jumps
        if jumps and row["seconds"]:
            other_steps = np.delete(np.diff(row["seconds"]), np.subtract(jumps, 1))
            columns["fps"][position] = timing.mean_fps(np.r_[0, other_steps.cumsum()], row["fps"])

    for name, values in columns.items():
        index = index.set_column(index.column_names.index(name), name, pa.array(values, index[name].type))
    return index


def _with_times(folder: str, row: IndexRow) -> IndexRow:
    """Reads a clip's timestamps from its shard, if an earlier release left them out of the index."""
    if row["jumps"] is None and row["status"] == "annotated":
        with suppress(InputError):  # whoever reads the labels of a damaged clip gets the same error, and reports it
            return with_columns(row, time_columns(shards.read_clip(folder, row, ())))
    return row


def reject(judged: JudgedTable) -> None:
    """Records that the clips with jumps are not kept whole. None of their labels is excluded."""
    jumps_by_row = {row: jumps for row, jumps in enumerate(judged.table["jumps"].to_pylist()) if jumps}
    reasons = [f"split_at_jumps: time jumps before frame {jumps[0]}" for jumps in jumps_by_row.values()]
    if reasons:
        judged.findings.append(Finding("split_at_jumps", np.array(list(jumps_by_row)), reasons))
