"""The selection: the table that says which clips of a dataset folder are kept, how often they are sampled, and why the
others are not.

This module alone knows its file name, and reads and writes it. Parquet is imported where it is used, so that
commands and workers that need no selection start faster.
"""

import functools
import io
import logging
import posixpath
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, BinaryIO, Literal

import numpy as np
import pyarrow as pa
from jaxtyping import Bool

from .. import files, output, shards
from ..config import read_yaml
from ..errors import InputError
from ..labels.exclusions import LABELS as LABELS
from ..labels.exclusions import Frames as Frames
from ..labels.pixel_filter import PixelFilter
from ..output import Output, kinds
from ..process import terminal
from . import absent, current, exclusion_columns, memo
from .index import PARTS, VERSION, WORDS, distinct_texts, without_secrets
from .row_types import SelectionRow

if TYPE_CHECKING:
    from pyarrow.parquet import ParquetFile

log = logging.getLogger(__name__)


FILE_NAME = current.SELECTION_FILE
OPTIONS = "selection.yaml"
"""The name of the file in the dataset folder that holds the recipe of the present selection."""
_WRITER = b"worldreel.writer"
"""A key of the metadata. The footer says `worldreel`, but the schema, which other programs copy, says `other`."""
_CHECKSUM = b"worldreel.crc32"
"""A key of the footer, with the number of the bytes before the footer and their checksum. An edit may keep all metadata."""
_OPTION_OF_MARKED = "keep_list"
"""An option that came with the key `_WRITER`. If `OPTIONS` has it, `curate` has marked the selection."""
DUPLICATE_OF = "duplicates: looks like "
DUPLICATE_OF_REMOVED = "removed: looks like "
"""The beginnings of the reasons that end with the ID of a clip's original."""
MAX_VERIFIED_BYTES = 256 << 20
"""Of a larger selection, consumers check only the footer, because each rank would read all of it."""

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
        ("shard", pa.string()),  # path of the tar, relative to the dataset folder: "shards/x.tar"; or a whole uri
        ("parts", PARTS),
    ]
)
"""The columns that every selection has. With them alone the trainer can read the byte ranges of any kept clip."""

USABILITY = pa.schema(
    [
        ("partial_weight", pa.float32()),  # `weight` of a clip that is not kept only for unreliable labels; otherwise 0
        ("kept_frames", exclusion_columns.FRAMES),  # where it fails no check; none if a filter drops it
        ("quality", pa.float32()),  # from 0 to 1, higher is better
        *exclusion_columns.OF_LABELS,
        *exclusion_columns.OF_REGIONS,
    ]
)
"""What can be used of each clip, and its quality."""

CURATED = pa.schema([*SELECTION, *WORDS, *USABILITY, ("split_key", pa.uint64()), (VERSION, pa.string())])
"""The columns that `curate` writes. Selections of audits, of synthetic rooms and of earlier releases have only `SELECTION`.
`split_key` lets a video keep its split."""


def selection_uri(out: str | Path) -> str:
    return files.join(str(out), FILE_NAME)


def write(out: str | Path) -> AbstractContextManager[Output]:
    """Locks the selection of a folder, with its options, its reviews and its report."""
    return output.write(out, kinds.CURATION, working=(FILE_NAME, OPTIONS, "selection.reviews.json"))


def has_selection(out: str | Path) -> bool:
    return files.exists(selection_uri(out))


def is_edited(out: str | Path, *, is_quick: bool = False) -> bool:
    """Whether another program, such as pandas, pyarrow or DuckDB, has written the selection since `curate` did.

    With `is_quick`, the rows of a large selection are not verified.
    """
    if not files.exists(options := files.join(str(out), OPTIONS)) or not has_selection(out):
        return False
    with _open(out) as selection:
        footer = selection.metadata
    keys = footer.metadata or {}
    # Earlier releases left no mark, but all wrote with Arrow and zstd.
    is_zstd = not footer.num_row_groups or footer.row_group(0).column(0).compression == "ZSTD"
    if not is_zstd or not footer.created_by.startswith("parquet-cpp") or b"pandas" in keys:
        return True
    if _WRITER not in keys:
        is_marked = f"\n{_OPTION_OF_MARKED}:".encode() in files.read_bytes(options)
        return is_marked or _lacks_pixel_filter(str(out))
    if keys[_WRITER] != b"worldreel":
        return True
    if _CHECKSUM not in keys:
        return False
    length, checksum = map(int, keys[_CHECKSUM].split())
    return not (is_quick and length > MAX_VERIFIED_BYTES) and _checksum(selection_uri(out), length) != checksum


def _lacks_pixel_filter(out: str) -> bool:
    """Whether the selection has lost the pixel filter that it was curated with."""
    options = read_yaml(files.join(out, OPTIONS))
    return PixelFilter.of(read_schema(out).metadata) != PixelFilter.model_validate(options.get("pixels", {}))


def _checksum(uri: str, length: int) -> int:
    """The CRC-32 of the first bytes of a file."""
    checksum = 0
    with files.open_input(uri) as file:
        while block := file.read(min(length - file.tell(), 1 << 20)):
            checksum = zlib.crc32(block, checksum)
    return checksum


class _ChecksummedFile(io.RawIOBase):
    """Counts the bytes that are written to a file, and computes their CRC-32."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.length = 0
        self.checksum = 0

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self.length += len(data)
        self.checksum = zlib.crc32(data, self.checksum)
        return self._file.write(data)


@functools.lru_cache(maxsize=16)
def _warn_of_edit(out: str) -> None:
    """Warns once, though a command may check its selection several times."""
    is_lost = _lacks_pixel_filter(out)
    message = (
        f"{selection_uri(out)}: was edited by another program{', which dropped its pixel filter' if is_lost else ''}. "
        "Setting `keep` to false drops a clip only if its `partial_weight` is 0 too. To make your edit permanent, save the "
        f"table under another name and run `{terminal.command('worldreel', 'curate', out, '--set', 'keep_list=FILE')}`."
    )
    log.warning(terminal.plain(message))


def check_current(out: str | Path) -> frozenset[str]:
    """Raises InputError if the selection has judged labels that the folder no longer has. Clips that were added do not count.

    Every consumer of a selection calls it first, or `is_current` if it can do without one. It warns of what a partial copy lacks,
    and returns the values of the column `shard` whose tars are absent; see `in_shards`.
    """
    read_schema(str(out))
    if is_edited(out, is_quick=True):
        _warn_of_edit(str(out))
    listing = current.list_shards(current.folder_of(out))
    stale = []
    missing = Counter[str]()
    for rows in iter_row_groups(str(out), ["clip_id", "work_key", "shard", VERSION]):
        for row in _count_by_shard(rows):
            if posixpath.dirname(row["shard"]) not in ("shards", ""):  # a whole URI
                continue
            if listing.is_absent(row["shard"]):
                missing[row["shard"]] += row["clip_id_count"]
            elif not listing.is_unchanged(row["shard"], row.get(VERSION)):
                stale.append(row["clip_id_count"])
    if stale:
        clips = "1 clip" if sum(stale) == 1 else f"{sum(stale):,} clips"
        raise InputError(
            f"{selection_uri(out)}: is out of date, because the shards of {clips} have changed since they were curated; "
            f"run `{terminal.command('worldreel', 'curate', str(out))}`"
        )
    absent.announce(listing, {PurePosixPath(tar).stem: count for tar, count in missing.items()})
    return frozenset(missing)


def in_shards(rows: pa.RecordBatch | pa.Table, shards: Collection[str]) -> Bool[np.ndarray, " N"]:
    """True for the rows whose column `shard` has one of these values."""
    names, of_row = distinct_texts(rows["shard"])
    return np.array([name in shards for name in names], bool)[of_row]


def is_current(out: str | Path, *, warn: bool = True) -> bool:
    """Whether the folder has a selection that is up to date. With `warn`, it warns about an outdated one."""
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
        try:
            selection = parquet.ParquetFile(file)
        except pa.ArrowInvalid as error:
            raise InputError(
                f"{selection_uri(out)}: is damaged ({error}). Restore it, or delete it and run `worldreel curate` again."
            ) from None
        yield selection


def read_selection(out: str | Path, columns: list[str] | None = None) -> pa.Table | None:
    """Reads these columns of the selection, by default those of `SELECTION`. Returns None if there is no selection yet."""
    if not has_selection(out):
        return None
    with _open(out) as selection:
        return without_secrets(selection.read(columns or SELECTION.names))


def read_split_keys(out: str) -> pa.Table:
    """The ID, the stored source, the split and, if the selection has it, the `split_key` of each clip; no rows without one."""
    if not has_selection(out):
        return SELECTION.empty_table()
    with _open(out) as selection:
        return selection.read(["clip_id", "source", "split", "split_key"])


def iter_selection(out: str, columns: Sequence[str]) -> Iterator[list[SelectionRow]]:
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


def find_selected(out: str, clip_id: str) -> SelectionRow | None:
    """Reads the verdict of one clip. Returns None without a selection, or if the clip is newer than it."""
    columns = ["clip_id", "keep", "outcome", "reasons", "weight", "split", "shard", "num_frames"]
    columns += ["object_motion", *USABILITY.names]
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
    as_edited: bool = False,
) -> None:
    """Writes the columns of `schema` of all tables as the selection, whole or not at all. One table at a time is in memory."""
    from pyarrow import parquet

    def write(file: BinaryIO) -> None:
        metadata = {key: value for key, value in (schema.metadata or {}).items() if key != _CHECKSUM}
        marked = schema.with_metadata(metadata | {_WRITER: b"other"})
        sink = _ChecksummedFile(file)
        with parquet.ParquetWriter(sink, marked, compression=compression) as writer:
            for table in tables:
                writer.write_table(table.select(schema.names).cast(schema), row_group_size=row_group)
            if not as_edited:
                writer.add_key_value_metadata({_WRITER: b"worldreel", _CHECKSUM: f"{sink.length} {sink.checksum}"})

    files.write_whole(selection_uri(out), write)


def drop_clips(out: str, clip_ids: Collection[str]) -> None:
    """Removes these clips from the selection, if the folder has one, and from the cache of the search for
    duplicates.

    Their duplicates get a reason that keeps them dropped. If a removed clip is itself a duplicate, its original
    stays and is reported.
    """
    import pyarrow.compute as pc

    memo.forget(out, clip_ids)
    is_dropped = pc.field("clip_id").isin(pa.array(list(clip_ids), pa.string()))
    new_reasons = {DUPLICATE_OF + clip_id: DUPLICATE_OF_REMOVED + clip_id for clip_id in clip_ids}
    originals = set[str]()

    def drop(table: pa.Table) -> pa.Table:
        for reasons in table.filter(is_dropped)["reasons"].to_pylist():
            originals.update(
                reason.removeprefix(DUPLICATE_OF) for reason in reasons or () if reason.startswith(DUPLICATE_OF)
            )
        table = table.filter(~is_dropped)
        renewed = [[new_reasons.get(one, one) for one in reasons or ()] for reasons in table["reasons"].to_pylist()]
        field = table.field("reasons")
        return table.set_column(table.column_names.index("reasons"), field, pa.array(renewed, field.type))

    _rewrite(out, drop)
    if staying := sorted(originals.difference(clip_ids)):
        found = f"the removed footage is also in {terminal.number(len(staying), 'clip')} of other videos"
        log.warning(
            terminal.plain(
                f"{out}: {found}, such as {staying[0]}. To delete the footage completely, remove those clips too."
            )
        )


def follow_clips(out: str) -> None:
    """Gives the selection the names and offsets of the tars that were written again without some other clips."""
    listing = current.list_shards(folder := files.join(out, "shards"))
    now = listing.present
    by_stem = {name.partition(".")[0]: name for name in now}

    @functools.lru_cache(maxsize=64)  # the rows of a shard follow each other
    def read_parts(name: str) -> dict[str, Any]:
        (index,) = shards.iter_index(files.join(folder, f"{name}.tar"), ("clip_id", "parts"))
        return dict(zip(index["clip_id"].to_pylist(), index["parts"].to_pylist()))

    def follow(row: dict[str, Any]) -> dict[str, Any]:
        name = by_stem.get(row["shard"].removeprefix("shards/").partition(".")[0], "")
        if row["shard"] == f"shards/{name}.tar" or not listing.is_unchanged(f"{name}.tar", row.get(VERSION)):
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
        write_selection(out, filter(len, tables), read_schema(out), as_edited=is_edited(out))
