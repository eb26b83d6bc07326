"""Remembers in the dataset folder what the search for duplicates had to decode. It is a cache: a lost or damaged file
only costs time."""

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
"""An interrupted command loses at most so many."""


class Memo:
    """The answers to one kind of question, by keys that name each of their clips as `ID:…`, with spaces between.

    `name` has a version, which must change whenever the answers would.
    """

    def __init__(self, out_uri: str, name: str, *, may_write: bool) -> None:
        self._folder = files.join(out_uri, _FOLDER, name)
        self._may_write = may_write

    def answer(
        self, questions: Mapping[str, int], compute: Callable[[int], Answer | None]
    ) -> Iterator[tuple[int, Answer]]:
        """Yields each question with its answer. New ones are computed on all cores; those that give None are left out."""
        unknown = dict(questions)
        for name in files.sizes(self._folder) if unknown else ():
            for stored in _read(files.join(self._folder, name)):
                if stored["key"] in unknown:
                    yield unknown.pop(stored["key"]), stored
        keys = iter(unknown)
        with ThreadPoolExecutor(limits.num_cores()) as threads:
            while batch := list(itertools.islice(keys, _ANSWERS_PER_FILE)):
                computed = threads.map(compute, [unknown[key] for key in batch])
                answers = [answer | {"key": key} for key, answer in zip(batch, computed) if answer is not None]
                if answers and self._may_write:
                    _write(files.join(self._folder, config.digest([answer["key"] for answer in answers])), answers)
                yield from ((unknown[answer["key"]], answer) for answer in answers)


def forget(out_uri: str, clip_ids: Collection[str]) -> None:
    """Deletes all answers about these clips."""
    root = files.join(out_uri, _FOLDER)
    gone = set(clip_ids)
    for kind in files.list_folder(root) if files.is_folder(root) else ():
        folder = files.join(root, kind.rstrip("/"))
        for uri in [files.join(folder, name) for name in files.sizes(folder)]:
            answers = _read(uri)
            rest = [answer for answer in answers if gone.isdisjoint(_clips_in(answer["key"]))]
            if not rest:
                files.remove(uri)
            elif len(rest) < len(answers):
                _write(uri, rest)


def _clips_in(key: str) -> list[str]:
    return [word.rpartition(":")[0] for word in key.split()]


def _read(uri: str) -> list[Answer]:
    from pyarrow import parquet

    content = pa.BufferReader(files.read_bytes(uri))
    try:
        return parquet.ParquetFile(content, page_checksum_verification=True).read(use_threads=False).to_pylist()
    except (pa.ArrowException, OSError):
        return []


def _write(uri: str, answers: list[Answer]) -> None:
    from pyarrow import parquet

    table = pa.Table.from_pylist(answers)
    files.write_whole(uri, lambda file: parquet.write_table(table, file, write_page_checksum=True))
