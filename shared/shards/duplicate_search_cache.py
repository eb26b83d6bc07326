"""Caches the results of the duplicate search in the dataset folder. A lost or damaged cache file only costs time."""

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa

from .. import config, files
from ..output import record
from ..process import limits

Answer = dict[str, Any]

_FOLDER = f"{record.FOLDER}/copies"
_ANSWERS_PER_FILE = 1024
"""The number of results in one cache file, and so the most that an interrupted command loses."""


class DuplicateSearchCache:
    """A disk cache for the expensive results of the search for duplicate clips, which require decoding videos.

    A key has one word `CLIP_ID:...` for each clip that its result depends on, so that the results of a removed clip can
    be deleted. `name` identifies the computation, and includes a version that must change whenever the results would.
    """

    def __init__(self, dataset_folder: str, name: str, *, may_write: bool) -> None:
        self._folder = files.join(dataset_folder, _FOLDER, name)
        self._may_write = may_write

    def answer(
        self, arguments_by_key: Mapping[str, int], compute: Callable[[int], Answer | None]
    ) -> Iterator[tuple[int, Answer]]:
        """Maps `compute` over the arguments, memoized on disk under their keys, and yields (argument, result) pairs.

        Cached results come first. The others are computed in threads, and saved unless the cache is read-only. Results
        that are None are left out.
        """
        if not arguments_by_key:
            return

        uncached = dict(arguments_by_key)
        for name in files.sizes(self._folder):
            for stored in _read(files.join(self._folder, name)):
                if stored["key"] in uncached:
                    yield uncached.pop(stored["key"]), stored

        keys = iter(uncached)
        with ThreadPoolExecutor(limits.num_cores()) as threads:
            while batch := list(itertools.islice(keys, _ANSWERS_PER_FILE)):
                computed = threads.map(compute, [uncached[key] for key in batch])
                answers = [answer | {"key": key} for key, answer in zip(batch, computed) if answer is not None]
                if answers and self._may_write:
                    _write(files.join(self._folder, config.digest([answer["key"] for answer in answers])), answers)
                yield from ((uncached[answer["key"]], answer) for answer in answers)


def forget(dataset_folder: str, clip_ids: Collection[str]) -> None:
    """Deletes all cached results of the duplicate search that involve any of these clips."""
    root = files.join(dataset_folder, _FOLDER)
    if not files.is_folder(root):
        return

    removed_ids = set(clip_ids)
    for cache_name in files.list_folder(root):
        folder = files.join(root, cache_name.rstrip("/"))
        files.sweep(folder)
        for uri in [files.join(folder, name) for name in files.sizes(folder)]:
            answers = _read(uri)
            remaining = [answer for answer in answers if removed_ids.isdisjoint(_clips_in(answer["key"]))]
            if not remaining:
                files.remove(uri)
            elif len(remaining) < len(answers):
                _write(uri, remaining)


def _clips_in(key: str) -> list[str]:
    return [word.rpartition(":")[0] for word in key.split()]


def _read(uri: str) -> list[Answer]:
    """Reads the rows of one Parquet cache file. A damaged file counts as empty."""
    from pyarrow import parquet

    content = pa.BufferReader(files.read_bytes(uri))
    try:
        return parquet.ParquetFile(content, page_checksum_verification=True).read(use_threads=False).to_pylist()
    except pa.ArrowException, OSError:
        return []


def _write(uri: str, answers: list[Answer]) -> None:
    from pyarrow import parquet

    table = pa.Table.from_pylist(answers)
    files.write_whole(uri, lambda file: parquet.write_table(table, file, write_page_checksum=True))
