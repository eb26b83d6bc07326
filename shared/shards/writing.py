"""Writes shards, and corrects their indexes."""

import hashlib
import tarfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from types import MappingProxyType
from typing import Any, BinaryIO

import pyarrow as pa

from .. import files, output
from ..errors import InputError
from ..output import Output, RecordEntry, kinds
from . import absent, current
from .current import folder_of, uris_of
from .index import FORMAT, INDEX, SCORE
from .index_file import BYTES_KEY, FORMAT_KEY, SHA256_KEY, make_table, read_index_metadata, read_table, to_parquet
from .members import Members, sort_members
from .row_types import ColumnValues
from .tars import add_member, open_tar


def write_shard(
    folder: files.Uri,
    name: str,
    items: Iterable[tuple[str, Members, ColumnValues]],
    *,
    names: Mapping[str, str] = MappingProxyType({}),
) -> None:
    """Writes clips into the WebDataset shard `name`.tar, and then its index `name`.parquet, each atomically.

    Args:
        items: The ID, the encoded files and the index row of each clip. A skipped or failed clip has no files.
        names: Replacements for file suffixes, which apply in the tar but not in the index.

    Raises:
        InputError: If a clip ID is repeated or contains a dot, or if a row does not fit the schema of the index.
    """
    tar_uri, index_uri = uris_of(folder, name)
    files.remove(index_uri)  # otherwise a crash could leave the new tar with the old index
    rows: list[ColumnValues] = []
    metadata: dict[bytes, str] = {}

    def write_tar(file: BinaryIO) -> None:
        hashing = _HashingFile(file)
        with open_tar(hashing) as tar:
            rows.extend(_add_clips(tar, name, items, names))
        metadata.update(
            {FORMAT_KEY: str(FORMAT), SHA256_KEY: hashing.digest.hexdigest(), BYTES_KEY: str(hashing.tell())}
        )

    files.write_whole(tar_uri, write_tar)
    files.write_whole(index_uri, to_parquet(make_table(name, rows), metadata))


def add_shard(
    target: Output,
    name: str,
    items: Iterable[tuple[str, Members, ColumnValues]],
    fingerprint: str,
    *,
    names: Mapping[str, str] = MappingProxyType({}),
) -> RecordEntry:
    """Writes a new shard into a dataset folder. Readers ignore it until the result is passed to `target.commit`.

    `fingerprint` is a hash of the shard's inputs. Include its first characters in `name`: finished shards are never
    overwritten, so new content needs a new name. For `items` and `names`, see `write_shard`.
    """
    target.reserve(current.files_of(name))
    write_shard(target.uri("shards"), name, items, names=names)
    return current.result_of(name, fingerprint)


def amend(uri: files.Uri) -> AbstractContextManager[Output]:
    """Returns a context manager that locks a dataset folder for editing the Parquet indexes of its shards.

    Raises InputError if the folder is not a dataset, has no shards, or lacks some of their files.
    """
    folder = folder_of(uri)
    dataset_folder = current.locate(folder)[0]
    output.check(dataset_folder, kinds.CURATION)

    listing = current.list_shards(folder)
    absent.check_whole(listing)
    if not listing.present:
        raise InputError(f"{dataset_folder}: has no shards, expected a folder with clips")
    return output.write(dataset_folder, output.kind_of(dataset_folder) or kinds.CLIPS)


def edit_index(
    folder: files.Uri, name: str, changes: Mapping[str, Mapping[str, Any]], dropped: Collection[str] = ()
) -> bytes:
    """Returns the bytes of an edited copy of a shard's Parquet index, without writing it.

    `changes` sets values or adds scores (clip ID -> column -> value), and the clips in `dropped` are removed. A
    `caption` without a `caption_source` is the user's: it replaces a model's caption unless it is empty.
    """
    index_uri = uris_of(folder, name)[1]
    table = read_table(index_uri)
    metadata = read_index_metadata(index_uri)
    table = table.filter(pa.array([clip_id not in dropped for clip_id in table["clip_id"].to_pylist()], pa.bool_()))

    ids = table["clip_id"].to_pylist()
    auto_captioned = {clip_id for clip_id, model in zip(ids, table["caption_source"].to_pylist()) if model}
    changes = {clip: _override_model_caption(new) if clip in auto_captioned else new for clip, new in changes.items()}

    for column in sorted({column for clip_changes in changes.values() for column in clip_changes}):
        old_values = table[column].to_pylist() if column in table.column_names else [None] * len(ids)
        values = [changes.get(clip_id, {}).get(column, old) for clip_id, old in zip(ids, old_values)]
        if column in table.column_names:
            table = table.drop_columns([column])
        column_type = pa.float32() if column.startswith(SCORE) else INDEX.field(column).type
        table = table.append_column(column, pa.array(values, column_type))

    table = table.select([*INDEX.names, *sorted(set(table.column_names) - set(INDEX.names))])
    return to_parquet(table, {key: metadata[key].decode() for key in (FORMAT_KEY, SHA256_KEY, BYTES_KEY)})


def _override_model_caption(changes: ColumnValues) -> ColumnValues:
    """Adjusts the changes to a clip that a model has captioned, so that only a non-empty caption replaces its own."""
    if changes.get("caption"):
        return {"caption_source": "", **changes}
    return {column: value for column, value in changes.items() if column != "caption"}


class _HashingFile:
    """Computes the sha256 of everything that is written to a file."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.digest = hashlib.sha256()

    def write(self, data: bytes) -> int:
        self.digest.update(data)
        return self._file.write(data)

    def tell(self) -> int:
        return self._file.tell()


def _add_clips(
    tar: tarfile.TarFile, shard: str, items: Iterable[tuple[str, Members, ColumnValues]], names: Mapping[str, str]
) -> Iterator[ColumnValues]:
    """Writes each clip's files into the tar, and yields its index row with the shard name and byte ranges added."""
    clip_ids: set[str] = set()
    for clip_id, members, row in items:
        if clip_id in clip_ids or "." in clip_id:
            raise InputError(
                f"{shard}: clip id {clip_id!r} appears twice or contains a dot. IDs must be unique, and have no dots."
            )
        clip_ids.add(clip_id)

        parts = []
        for suffix in sort_members(members):
            offset = add_member(tar, f"{clip_id}.{names.get(suffix, suffix)}", members[suffix])
            parts.append({"name": suffix, "offset": offset, "size": len(members[suffix])})
        yield {**row, "clip_id": clip_id, "format": FORMAT, "shard": f"{shard}.tar", "parts": parts}
