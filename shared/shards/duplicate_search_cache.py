"""Caches the results of the duplicate search in the dataset folder. A lost or damaged cache file only costs time."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import pyarrow as pa

from .. import config, files
from ..output import record

Answer = dict[str, Any]

_FOLDER = f"{record.FOLDER}/copies"
_ANSWERS_PER_FILE = 1024
"""The number of results in one cache file, and so the most that an interrupted command loses."""


class DuplicateSearchCache:
    """A disk cache for the expensive results of the search for duplicate clips, which require decoding videos.

    A key has one word `CLIP_ID:...` for each clip that its result depends on, so that the results of a removed clip can
    be deleted. `name` identifies the computation, and includes a version that must change whenever the results would.
    """

    def __init__(self, dataset_folders: Sequence[str], name: str, *, may_write: bool) -> None:
        """Reads the caches of all these folders. With `may_write`, new results are saved in the first one."""
        self._folders = [files.join(folder, _FOLDER, name) for folder in dict.fromkeys(dataset_folders)]
        self._may_write = may_write

    def answer(
        self, keys: Collection[str], compute: Callable[[list[str]], Iterable[tuple[str, Answer]]]
    ) -> Iterator[tuple[str, Answer]]:
        """Yields the keys with their results. `compute` gets those that are not cached, and may leave some out."""
        uncached = dict.fromkeys(keys)
        for folder in self._folders if uncached else ():
            for stored in (stored for name in files.sizes(folder) for stored in _read(files.join(folder, name))):
                if stored["key"] in uncached:
                    del uncached[stored["key"]]
                    yield stored["key"], stored

        unsaved = {}
        for key, answer in compute(list(uncached)) if uncached else ():
            yield key, answer
            unsaved[key] = answer | {"key": key}
            if len(unsaved) == _ANSWERS_PER_FILE:
                self._save(unsaved)
                unsaved = {}
        self._save(unsaved)

    def _save(self, answers: dict[str, Answer]) -> None:
        if answers and self._may_write:
            keys = sorted(answers)
            _write(files.join(self._folders[0], config.digest(keys)), [answers[key] for key in keys])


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
