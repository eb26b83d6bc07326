"""The Parquet file of an index. Its metadata has the format, and the sha256 and size of its tar."""

import io
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

import pyarrow as pa

from .. import files
from ..errors import InputError
from ..old_names import former_names, with_both_names
from .index import FORMAT, INDEX, SCORE, check_paths, without_secrets
from .row_types import ColumnValues

if TYPE_CHECKING:
    from pyarrow.parquet import ParquetFile

MANY_ROWS = 5_000
"""The number of rows from which an index is read by several threads. For fewer, starting them takes longer than reading."""

FORMAT_KEY = b"worldreel.format"
SHA256_KEY = b"worldreel.tar_sha256"
BYTES_KEY = b"worldreel.tar_bytes"


def make_table(shard: str, rows: list[ColumnValues]) -> pa.Table:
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
    return with_both_names(pa.table(columns, schema=schema), INDEX)


def to_parquet(table: pa.Table, facts: Mapping[bytes, str]) -> bytes:
    from pyarrow import parquet  # imported late: it takes 0.2 s, which encoding does not need

    sink = io.BytesIO()
    table = table.replace_schema_metadata(facts)
    parquet.write_table(table, sink, compression="zstd", write_page_checksum=True)
    return sink.getvalue()


def read_table(uri: str, columns: Collection[str] | None = None) -> pa.Table:
    file, facts = _open_index(uri)
    try:
        names = None if columns is None else [*dict.fromkeys([*columns, *former_names(columns), "source"])]
        table = file.read(names, use_threads=file.metadata.num_rows > MANY_ROWS).replace_schema_metadata()
    except (pa.ArrowException, OSError) as error:
        raise _damaged(uri, error) from None
    there = set(table.column_names)
    for place, name in enumerate(name for name in INDEX.names if columns is None or name in columns):
        if name not in there:  # the index is older than this column
            table = table.add_column(place, INDEX.field(name), pa.nulls(len(table), INDEX.field(name).type))
    table = without_secrets(with_both_names(table, INDEX))
    if columns is not None:
        table = table.select([name for name in table.column_names if name in columns])
    return check_paths(table, uri, int(facts[BYTES_KEY]))


def read_facts(uri: str) -> dict[bytes, bytes]:
    """Format of an index, and sha256 and size of its tar."""
    return _open_index(uri)[1]


def _open_index(uri: str) -> "tuple[ParquetFile, dict[bytes, bytes]]":
    """The index and its facts. Raises InputError for a newer format, and if the file is no index."""
    from pyarrow.parquet import ParquetFile

    try:
        file = ParquetFile(pa.BufferReader(files.read_bytes(uri)), page_checksum_verification=True)
    except (pa.ArrowException, OSError) as error:
        raise _damaged(uri, error) from None
    facts = file.metadata.metadata or {}
    if not {FORMAT_KEY, SHA256_KEY, BYTES_KEY} <= set(facts):
        raise InputError(f"{uri}: is not the index of a shard. Move other Parquet files out of the folder of shards.")
    if int(facts[FORMAT_KEY]) > FORMAT:
        raise InputError(
            f"{uri}: written in format {int(facts[FORMAT_KEY])}, this worldreel reads up to {FORMAT}: update it"
        )
    return file, facts


def _damaged(uri: str, error: Exception) -> InputError:
    return InputError(f"{uri}: a truncated or corrupt index: {' '.join(str(error).split())}")
