"""The Parquet file of an index. Its metadata has the format, and the sha256 and size of its tar."""

import io
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import pyarrow as pa

from .. import files
from ..errors import InputError
from . import upgrade
from .index import FORMAT, INDEX, SCORE, check_paths
from .row_types import ColumnValues

if TYPE_CHECKING:
    from pyarrow.parquet import ParquetFile

MANY_ROWS = 5_000
"""An index with more rows is read by several threads. For a smaller one, starting them takes longer than reading."""

FORMAT_KEY = b"worldreel.format"
SHA256_KEY = b"worldreel.tar_sha256"
BYTES_KEY = b"worldreel.tar_bytes"


def make_table(shard: str, rows: list[ColumnValues]) -> pa.Table:
    """Builds the Arrow table of a shard's index from one row for each clip, with a float32 column for each score.

    Raises InputError for an unknown column, or a value of the wrong type.
    """
    names = {name for row in rows for name, value in row.items() if value is not None}
    scores = sorted(name for name in names if name.startswith(SCORE))
    if unknown := names - set(INDEX.names) - set(scores):
        raise InputError(f"{shard}: unknown index columns {', '.join(sorted(unknown))}")

    schema = pa.schema([*INDEX, *(pa.field(name, pa.float32()) for name in scores)])
    columns = {}
    for field in schema:
        try:
            columns[field.name] = pa.array([row.get(field.name) for row in rows], field.type)
        except (pa.ArrowInvalid, pa.ArrowTypeError, OverflowError) as error:
            raise InputError(f"{shard}: index column {field.name}: {error}") from None
    return pa.table(columns, schema=schema)


def to_parquet(table: pa.Table, metadata: Mapping[bytes, str]) -> bytes:
    from pyarrow import parquet  # imported late: it takes 0.2 s, which encoding does not need

    sink = io.BytesIO()
    table = table.replace_schema_metadata(metadata)
    parquet.write_table(table, sink, compression="zstd", write_page_checksum=True)
    return sink.getvalue()


def read_table(uri: str, columns: Collection[str] | None = None) -> pa.Table:
    """Reads and validates the Parquet index of a shard, or only the given columns of it.

    The index of an earlier release is converted to today's format.
    """
    file, metadata = _open_index(uri)
    try:
        names = None if columns is None else upgrade.list_needed_columns(columns)
        table = file.read(names, use_threads=file.metadata.num_rows > MANY_ROWS).replace_schema_metadata()
    except (pa.ArrowException, OSError) as error:
        raise _damaged_index_error(uri, error) from None

    table = upgrade.upgrade_index(table, columns)
    if columns is not None:
        table = table.select([name for name in table.column_names if name in columns])
    return check_paths(table, uri, int(metadata[BYTES_KEY]))


def read_index_metadata(uri: str) -> dict[bytes, bytes]:
    """Reads the format version of a shard's index, and the sha256 and size of its tar."""
    return _open_index(uri)[1]


def _open_index(uri: str) -> "tuple[ParquetFile, dict[bytes, bytes]]":
    """Opens the Parquet index of a shard, and returns the file and its key-value metadata.

    Raises InputError if the file is damaged, is not a shard index, or has a newer format.
    """
    from pyarrow.parquet import ParquetFile

    try:
        file = ParquetFile(pa.BufferReader(files.read_bytes(uri)), page_checksum_verification=True)
    except (pa.ArrowException, OSError) as error:
        raise _damaged_index_error(uri, error) from None

    metadata = file.metadata.metadata or {}
    if not {FORMAT_KEY, SHA256_KEY, BYTES_KEY} <= set(metadata):
        raise InputError(f"{uri}: is not the index of a shard. Move other Parquet files out of the folder of shards.")
    if int(metadata[FORMAT_KEY]) > FORMAT:
        raise InputError(
            f"{uri}: written in format {int(metadata[FORMAT_KEY])}, this worldreel reads up to {FORMAT}: update it"
        )
    return file, metadata


def _damaged_index_error(uri: str, error: Exception) -> InputError:
    return InputError(f"{uri}: a truncated or corrupt index: {' '.join(str(error).split())}")
