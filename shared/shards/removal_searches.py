"""Records what `worldreel remove` found when it searched a dataset for copies, while it still had the removed frames.

Frames prove more than the fingerprints that outlast them, which judge only the clips that no such search has seen.
The record only says which clips show the same footage. What is removed is decided by removed.jsonl.

The searches of a folder are numbered. A row says that a clip was in all searches from `first` to `last`, so a further
removal adds rows only for its copies and for new clips.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from jaxtyping import Int64, UInt64

from .. import files
from ..errors import InputError
from ..output import kinds

_ROWS = pa.schema(
    [
        ("content", pa.uint64()),  # a hash of a clip's video and frame range
        ("first", pa.int32()),
        ("last", pa.int32()),
        ("copy_of", pa.string()),  # the ID of a removed clip, or null if it shows none of those of the searches
    ]
)
_REMOVED = b"worldreel.removed"
"""The metadata key with the IDs of the clips that each search was for."""
_OWN_FILE = "own.parquet"
"""A merged folder has the files of its original folders instead."""


class Search(NamedTuple):
    """What one `remove` has found out about the clips whose frames were at hand."""

    removed_ids: list[str]
    copies: dict[int, str]
    """The ID of a removed clip for the content of each copy."""
    others: UInt64[np.ndarray, " N"]
    """The contents that show none of the removed clips."""

    @classmethod
    def of(cls, removed_ids: Collection[str], copies: Mapping[str, str], contents: Mapping[str, int]) -> "Search":
        """Takes {ID of a copy: ID of a removed clip}, and the content of each clip whose frames were at hand.

        A copy is not among the `others` of any removed clip, because the search may stop at its first match.
        """
        confirmed = {contents[copy]: clip for copy, clip in copies.items() if copy in contents and clip in contents}
        others = [contents[clip_id] for clip_id in contents.keys() - copies.keys() - set(removed_ids)]
        return cls(sorted(contents.keys() & removed_ids), confirmed, np.array(others, np.uint64))


def folder_of(dataset_folder: str) -> str:
    return files.join(dataset_folder, kinds.FOLDER, "searched")


def list_files(dataset_folder: str) -> list[str]:
    folder = folder_of(dataset_folder)
    return [files.join(folder, name) for name in sorted(files.sizes(folder))]


def add(dataset_folder: str, search: Search) -> None:
    """Adds a search to a dataset's record, unless it repeats the last one. The caller must hold the folder's lock."""
    from pyarrow import parquet

    uri = files.join(folder_of(dataset_folder), _OWN_FILE)
    rows, removed = _read(uri) if files.exists(uri) else (_ROWS.empty_table(), [])
    number = len(removed)
    contents, last = rows["content"].to_numpy(), rows["last"].to_numpy()
    was_in_last = last == number - 1
    is_repeat = bool(removed) and set(search.removed_ids) <= set(removed[-1])
    searched = np.r_[search.others, np.array(list(search.copies), np.uint64)]
    if not search.removed_ids or (is_repeat and np.isin(searched, contents[was_in_last]).all()):
        return

    continues = was_in_last & rows["copy_of"].is_null().to_numpy() & np.isin(contents, search.others)
    rows = rows.set_column(_ROWS.names.index("last"), _ROWS.field("last"), [np.where(continues, number, last)])
    arrived = np.setdiff1d(search.others, contents[continues]).tolist()
    new = dict.fromkeys(arrived) | dict(sorted(search.copies.items()))
    numbers = [number] * len(new)
    rows = pa.concat_tables([rows, pa.table([list(new), numbers, numbers, list(new.values())], schema=_ROWS)])

    rows = rows.replace_schema_metadata({_REMOVED: json.dumps([*removed, search.removed_ids])})
    files.sweep(folder_of(dataset_folder))
    files.write_whole(uri, lambda file: parquet.write_table(rows, file, compression="zstd", write_page_checksum=True))


def inherit(derived_folder: str, parent_folder: str) -> None:
    """Copies a dataset's record to a dataset that was made from it, and that has its removed fingerprints."""
    for uri in list_files(parent_folder):
        files.write_whole(files.join(folder_of(derived_folder), uri.rpartition("/")[2]), files.read_bytes(uri))


class Findings:
    """The recorded searches of some dataset folders."""

    def __init__(self, dataset_folders: Iterable[str]) -> None:
        self._copies = defaultdict[str, list[int]](list)
        """The contents of the copies of each removed clip, by its ID."""
        self._searches = defaultdict[str, list[tuple[dict[str, np.ndarray], int]]](list)
        """For each removed clip, the numbers of its searches, each with the rows of its file, sorted by content."""
        for uri in (uri for folder in set(dataset_folders) for uri in list_files(folder)):
            rows, removed = _read(uri)
            for row in rows.filter(rows["copy_of"].is_valid()).to_pylist():
                self._copies[row["copy_of"]].append(row["content"])

            others = rows.filter(rows["copy_of"].is_null()).sort_by("content")
            columns = {name: others[name].to_numpy() for name in ("content", "first", "last")}
            for number, removed_ids in enumerate(removed):
                for removed_id in removed_ids:
                    self._searches[removed_id].append((columns, number))

    def find_copies(
        self, contents: UInt64[np.ndarray, " N"], removed_ids: Mapping[int, str]
    ) -> Int64[np.ndarray, "P 2"]:
        """Pairs the position of each copy among the `contents` with the key of its original in `removed_ids`."""
        pairs = [
            (copy, original)
            for original, clip_id in removed_ids.items()
            if clip_id in self._copies
            for copy in np.flatnonzero(np.isin(contents, np.array(self._copies[clip_id], np.uint64)))
        ]
        return np.array(pairs, np.int64).reshape(-1, 2)

    def rules_out(self, content: np.uint64, removed_id: str) -> bool:
        """Tells whether a search has seen this content, and found that it does not show this removed clip."""
        for columns, number in self._searches.get(removed_id, ()):
            rows = slice(*(np.searchsorted(columns["content"], content, side) for side in ("left", "right")))
            if ((columns["first"][rows] <= number) & (number <= columns["last"][rows])).any():
                return True
        return False


def _read(uri: str) -> tuple[pa.Table, list[list[str]]]:
    """Returns the rows of a file, and the IDs of the removed clips of each of its searches."""
    from pyarrow import parquet

    content = pa.BufferReader(files.read_bytes(uri))
    try:
        rows = parquet.ParquetFile(content, page_checksum_verification=True).read(use_threads=False)
        return rows.cast(_ROWS), json.loads(rows.schema.metadata[_REMOVED])
    except pa.ArrowException, OSError, ValueError, TypeError, KeyError:
        raise InputError(
            f"{uri}: is damaged, expected the clips that `worldreel remove` has searched for copies. Restore it, or "
            "delete it to have fingerprints decide which clips show removed footage."
        ) from None
