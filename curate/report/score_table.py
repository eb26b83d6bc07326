"""Writes report/scores.parquet, the scores of all clips in one file.

An index has columns only for the scores of its own clips. Given several indexes, pandas and DuckDB keep the columns of
the first, and polars refuses them.
"""

from collections.abc import Collection
from typing import BinaryIO

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import parquet

from ...shared import files, shards
from ...shared.config import digest
from ...shared.output import Output
from ...shared.shards import current, removals, undecided
from ...shared.shards.index import SCORE

PATH = "report/scores.parquet"


def write(target: Output) -> None:
    """Collects the scores of a dataset folder's indexes, unless the table was made from the same indexes."""
    listed = current.list_current(current.folder_of(target.folder))
    versions = {name: shard.version for name, shard in listed.items()}
    left_out = sorted({*removals.clip_ids(target.folder), *undecided.clip_ids(target.folder)})
    fingerprint = digest([versions, left_out])
    if all(versions.values()) and target.is_up_to_date(PATH, fingerprint):
        return
    _put(target, _without(_read_scores(target.folder), left_out), fingerprint)


def exists(dataset_folder: str) -> bool:
    return files.exists(files.join(dataset_folder, PATH))


def drop_clips(target: Output, clip_ids: Collection[str]) -> None:
    """Rewrites the table without the rows of these clips."""
    if PATH not in target.results or not exists(target.folder):
        return
    data = files.read_bytes(target.uri(PATH))
    try:
        scores = parquet.read_table(pa.BufferReader(data))
        others = _without(scores, clip_ids)
    except pa.ArrowException, OSError:  # a damaged table must not stop a removal
        target.commit({PATH: None})
        return
    if len(others) < len(scores):
        _put(target, others, fingerprint="")


def _without(scores: pa.Table, clip_ids: Collection[str]) -> pa.Table:
    if not clip_ids:
        return scores  # filtering would copy the table
    return scores.filter(~pc.field("clip_id").isin(pa.array(clip_ids, pa.string())))


def _put(target: Output, scores: pa.Table, fingerprint: str) -> None:
    def write_table(file: BinaryIO) -> None:
        parquet.write_table(scores, file, compression="zstd")

    target.put(PATH, fingerprint, {PATH: write_table})


def _read_scores(dataset_folder: str) -> pa.Table:
    """Returns each clip's ID, and a column for every score of any clip. It is null where a clip lacks that score."""
    tables = [
        index.select([name for name in index.column_names if name == "clip_id" or name.startswith(SCORE)])
        for index in shards.iter_index(dataset_folder)
    ]
    scores = pa.concat_tables(tables, promote_options="default")
    return scores.select(sorted(scores.column_names))
