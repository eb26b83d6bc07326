"""The selection: the table that says which clips of an OUT are kept, how often they are drawn, and why the others are not.

This module alone knows its file name and its columns, and reads and writes it. Parquet is imported where it is used, so that
commands and workers that need no selection start faster.
"""

import functools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, NamedTuple

import pyarrow as pa

from .. import files, output, shards
from ..errors import InputError
from ..output import Output, kinds
from ..process import terminal
from . import current, memo
from .index import PARTS, VERSION, WORDS, without_secrets

if TYPE_CHECKING:
    from pyarrow.parquet import ParquetFile

log = logging.getLogger(__name__)


FILE_NAME = "selection.parquet"

SELECTION = pa.schema(
    [
        ("clip_id", pa.string()),
        ("source", pa.string()),
        ("dataset", pa.string()),
        ("keep", pa.bool_()),
        ("weight", pa.float32()),  # how often, relative to the other clips of its dataset; 0 where not kept
        ("outcome", pa.string()),  # pass, flag or fail: the worst verdict
        ("reasons", pa.list_(pa.string())),
        ("split", pa.string()),  # train, validation or test
        ("num_frames", pa.int32()),
        ("height", pa.int32()),
        ("width", pa.int32()),
        ("fps", pa.float32()),
        ("caption", pa.string()),
        ("work_key", pa.string()),
        ("shard", pa.string()),  # path of the tar, relative to OUT: "shards/x.tar"; or a whole uri
        ("parts", PARTS),
    ]
)
"""The columns that every selection has. With them alone the trainer can read the byte ranges of any kept clip."""

LABELS = ("video", "flow", "cameras", "depth", "dynamic", "scene_flow")
"""The labels that get a verdict of their own."""

FRAMES = pa.list_(pa.struct([("first", pa.int32()), ("last", pa.int32())]))
"""Stretches of a clip's frames, counted from 0 and in order. Both ends belong to a stretch."""

TRUST = pa.schema(
    [
        ("trusted", pa.list_(pa.string())),  # the clip's LABELS that are neither rejected nor withheld
        ("partial_weight", pa.float32()),  # `weight` of a clip that is not kept only for doubtful labels; otherwise 0
        ("quality", pa.float32()),  # from 0 to 1, higher is better
        ("trusted_frames", pa.struct([(label, FRAMES) for label in LABELS])),  # null for a label that the clip lacks
        ("kept_frames", FRAMES),  # where it fails no check; none if it is rejected for another reason
        ("doubted_instances", pa.list_(pa.int32())),  # their scene flow along the viewing ray is not trusted
        ("across_frames", FRAMES),  # where scene flow is trusted at least across the viewing ray
        ("doubted_depth", pa.bool_()),  # whether depth of a low confidence is not valid for readers without weights
    ]
)
"""The verdict for each label, and the quality score."""

CURATED = pa.schema([*SELECTION, *WORDS, *TRUST, ("split_key", pa.uint64()), (VERSION, pa.string())])
"""The columns that `curate` writes. Selections of audits, of synthetic rooms and of earlier releases have only `SELECTION`."""


class Frames(NamedTuple):
    """A stretch of a clip's frames, with both ends."""

    first: int
    last: int

    @property
    def length(self) -> int:
        return self.last - self.first + 1


def selection_uri(out: str | Path) -> str:
    return files.join(str(out), FILE_NAME)


def write(out: str | Path) -> AbstractContextManager[Output]:
    """Locks the selection of a folder, with its options, its reviews and its report."""
    return output.write(out, kinds.CURATION, working=(FILE_NAME, "selection.yaml", "selection.reviews.json"))


def has_selection(out: str | Path) -> bool:
    return files.exists(selection_uri(out))


def check_current(out: str | Path) -> None:
    """Raises InputError if the selection has judged labels that the folder no longer has. Clips that were added do not count.

    Every consumer of a selection calls it first, or `is_current` if it can do without one.
    """
    read_schema(str(out))
    now = current.list_current(files.join(str(out), "shards"))
    stale = [
        row["clip_id_count"]
        for rows in iter_row_groups(str(out), ["clip_id", "work_key", "shard", VERSION])
        for row in _count_by_shard(rows)
        if row["shard"].startswith("shards/") and not current.is_unchanged(row["shard"], row.get(VERSION), now)
    ]
    if stale:
        clips = "1 clip" if sum(stale) == 1 else f"{sum(stale):,} clips"
        raise InputError(
            f"{selection_uri(out)}: is out of date, because the shards of {clips} have changed since they were judged; "
            f"run `{terminal.command('worldreel', 'curate', str(out))}`"
        )


def is_current(out: str | Path, *, warn: bool = True) -> bool:
    """Whether the folder has a selection that is up to date. With `warn`, the user is told if it has an outdated one."""
    if not has_selection(out):
        return False
    try:
        check_current(out)
    except InputError as error:
        if warn:
            log.warning(terminal.plain(str(error)))
        return False
    return True


def _count_by_shard(rows: pa.RecordBatch) -> list[dict[str, Any]]:
    """The number of clips with labels in each version of a shard."""
    labeled = pa.Table.from_batches([rows.filter(rows["work_key"].is_valid())])
    keys = [name for name in ("shard", VERSION) if name in rows.schema.names]
    return labeled.group_by(keys, use_threads=False).aggregate([("clip_id", "count")]).to_pylist()


def stored_schema(found: pa.Schema, uri: str) -> pa.Schema:
    """The columns of `CURATED` that a file with the schema `found` has. Raises InputError if the file is no selection."""
    if missing := set(SELECTION.names) - set(found.names):
        raise InputError(f"{uri}: no column {', '.join(sorted(missing))}, expected a selection written by curate")
    return pa.schema([field for field in CURATED if field.name in found.names])


@contextmanager
def _open(out: str | Path) -> Iterator["ParquetFile"]:
    from pyarrow import parquet

    with files.open_input(selection_uri(out)) as file:
        yield parquet.ParquetFile(file)


def read_selection(out: str | Path, columns: list[str] | None = None) -> pa.Table | None:
    """Reads these columns of the selection, by default those of `SELECTION`. Returns None if there is no selection yet."""
    if not has_selection(out):
        return None
    with _open(out) as selection:
        return without_secrets(selection.read(columns or SELECTION.names))


def read_split_keys(out: str) -> pa.Table:
    """The ID, the source as it is stored, and the `split_key` of each clip if the selection has it; no rows without a selection."""
    if not has_selection(out):
        return SELECTION.empty_table()
    with _open(out) as selection:
        return selection.read(["clip_id", "source", "split_key"])


def iter_selection(out: str, columns: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
    """Yields the rows of the selection, 1000 at a time, with those of these columns that it has."""
    with _open(out) as selection:
        for batch in selection.iter_batches(1000, columns=columns):
            yield without_secrets(pa.Table.from_batches([batch])).to_pylist()


def iter_row_groups(
    out: str, columns: Sequence[str] | None = None, groups: Iterable[int] | None = None
) -> Iterator[pa.RecordBatch]:
    """Yields these row groups of the selection, with those of these columns that it has. None stands for all."""
    with _open(out) as selection:
        for group in range(selection.num_row_groups) if groups is None else groups:
            # Threads do not survive a fork, and one that still reads when Python ends aborts the process.
            table = selection.read_row_group(group, columns, use_threads=False)
            yield pa.record_batch([column.combine_chunks() for column in table.columns], schema=table.schema)


def read_schema(out: str) -> pa.Schema:
    """Reads the schema of the selection, whose metadata holds the pixel filter. Raises InputError if there is none."""
    if not has_selection(out):
        raise InputError(f"{out}: has no selection, run `{terminal.command('worldreel', 'curate', out)}` first")
    with _open(out) as selection:
        return selection.schema_arrow


def find_selected(out: str, clip_id: str) -> dict[str, Any] | None:
    """Reads the verdict of one clip. Returns None without a selection, or if the clip is newer than it."""
    columns = ["clip_id", "keep", "outcome", "reasons", "weight", "split", "shard", *TRUST.names]
    for group, ids in enumerate(iter_row_groups(out, ["clip_id"]) if has_selection(out) else ()):
        if (row := ids["clip_id"].index(clip_id).as_py()) >= 0:
            (rows,) = iter_row_groups(out, columns, [group])
            return rows.slice(row, 1).to_pylist()[0]
    return None


def write_selection(
    out: str | Path,
    tables: Iterable[pa.Table],
    schema: pa.Schema = SELECTION,
    *,
    row_group: int | None = None,
    compression: Literal["zstd", "snappy"] = "zstd",
) -> None:
    """Writes the columns of `schema` of all tables as the selection, whole or not at all. One table at a time is in memory."""
    from pyarrow import parquet

    def write(file: BinaryIO) -> None:
        with parquet.ParquetWriter(file, schema, compression=compression) as writer:
            for table in tables:
                writer.write_table(table.select(schema.names).cast(schema), row_group_size=row_group)

    files.write_whole(selection_uri(out), write)


def drop_clips(out: str, clip_ids: Collection[str]) -> None:
    """Takes these clips out of the selection, if the folder has one, and out of what `curate` remembers."""
    import pyarrow.compute as pc

    memo.forget(out, clip_ids)
    dropped = pa.array(list(clip_ids), pa.string())
    _rewrite(out, lambda table: table.filter(~pc.field("clip_id").isin(dropped)))


def follow_clips(out: str) -> None:
    """Gives the selection the names and offsets of the tars that were written again without some other clips."""
    now = current.list_current(folder := files.join(out, "shards"))
    by_stem = {name.partition(".")[0]: name for name in now}

    @functools.cache
    def read_parts(name: str) -> dict[str, Any]:
        (index,) = shards.iter_index(files.join(folder, f"{name}.tar"), ("clip_id", "parts"))
        return dict(zip(index["clip_id"].to_pylist(), index["parts"].to_pylist()))

    def follow(row: dict[str, Any]) -> dict[str, Any]:
        name = by_stem.get(row["shard"].removeprefix("shards/").partition(".")[0], "")
        if row["shard"] == f"shards/{name}.tar" or not current.is_unchanged(f"{name}.tar", row.get(VERSION), now):
            return row
        parts = read_parts(name).get(row["clip_id"])
        return row if parts is None else row | {"shard": f"shards/{name}.tar", "parts": parts}

    def update(table: pa.Table) -> pa.Table:
        is_same = all(
            tar.removeprefix("shards/").removesuffix(".tar") in now for tar in table["shard"].unique().to_pylist()
        )
        return table if is_same else pa.Table.from_pylist(list(map(follow, table.to_pylist())), table.schema)

    _rewrite(out, update)


def _rewrite(out: str, change: Callable[[pa.Table], pa.Table]) -> None:
    """Changes each row group of the selection, and keeps its columns and metadata."""
    if has_selection(out):
        tables = (change(pa.Table.from_batches([rows])) for rows in iter_row_groups(out))
        write_selection(out, filter(len, tables), read_schema(out))
