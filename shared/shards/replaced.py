"""Remembers the clips whose IDs a dataset lost when `annotate` replaced them, as after a corrected calibration.

Reviews and lists may still name such a clip. Its fingerprint lets `curate` find the clips that show its frames now.
"""

from collections.abc import Collection, Sequence

import pyarrow as pa

from .. import files, shards
from ..config import digest
from ..errors import InputError
from ..output import kinds
from .fingerprints import FINGERPRINTS
from .index import INDEX

REPLACED = FINGERPRINTS.append(INDEX.field("source"))
"""`source` identifies a video that has no hash, and is null for all others."""


def _folder_of(dataset_folder: str) -> str:
    return files.join(dataset_folder, kinds.FOLDER, "replaced")


def has_any(dataset_folder: str) -> bool:
    return files.is_folder(_folder_of(dataset_folder))


def sweep(dataset_folder: str) -> None:
    """Deletes the unfinished files of a command that was killed."""
    files.sweep(_folder_of(dataset_folder))


def record(dataset_folder: str, tar_uri: str, clip_ids: Collection[str]) -> None:
    """Saves the fingerprints of these clips of a shard. Call it before they are deleted; it may be repeated."""
    from pyarrow import parquet

    rows = [
        row | {"source": None if row["source_sha256"] else row["source"]}
        for row in shards.read_stored_index(tar_uri, REPLACED.names).to_pylist()
        if row["clip_id"] in clip_ids
    ]
    table = pa.Table.from_pylist(rows, REPLACED)
    uri = files.join(_folder_of(dataset_folder), f"{digest(sorted(clip_ids))}.parquet")
    files.write_whole(uri, lambda file: parquet.write_table(table, file, compression="zstd"))


def read(dataset_folder: str, clip_ids: Collection[str], columns: Sequence[str] = REPLACED.names) -> pa.Table:
    """Reads these columns of the replaced clips among `clip_ids`. An ID may be in use again, or have several rows."""
    from pyarrow import parquet

    wanted = set(clip_ids)

    def read_file(uri: str) -> pa.Table:
        with files.open_input(uri) as file:
            try:
                table = parquet.ParquetFile(file).read(columns, use_threads=False)
            except pa.ArrowInvalid as error:
                raise InputError(
                    f"{uri}: is damaged ({error}). Restore it, or delete it and drop your unwanted clips again by "
                    "their present IDs."
                ) from None
        return table.filter(pa.array([clip_id in wanted for clip_id in table["clip_id"].to_pylist()], pa.bool_()))

    uris = []
    if wanted and has_any(dataset_folder):
        uris = sorted(files.list_files(_folder_of(dataset_folder), (".parquet",)))
    return pa.concat_tables([REPLACED.empty_table().select(columns), *files.for_each(read_file, uris)])


def find_ids(dataset_folder: str, names: Collection[str]) -> set[str]:
    """Returns those of these names that are IDs of replaced clips."""
    return set(read(dataset_folder, names, ["clip_id"])["clip_id"].to_pylist())
