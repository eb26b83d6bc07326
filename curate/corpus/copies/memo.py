"""Remembers in OUT what took decoding to find out. The files are a cache: one that is lost or damaged only costs time."""

import itertools
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa
from pyarrow import parquet

from ....shared import config, files
from ....shared.output import record
from ....shared.process import limits

Answer = dict[str, Any]

_ANSWERS_PER_FILE = 1024
"""An interrupted command loses at most so many."""


class Memo:
    """The answers to one kind of question, by keys. `name` has a version, which must change whenever the answers would."""

    def __init__(self, out_uri: str, name: str, *, may_write: bool) -> None:
        self._folder = files.join(out_uri, record.FOLDER, "copies", name)
        self._may_write = may_write

    def answer(
        self, questions: Mapping[str, int], compute: Callable[[int], Answer | None]
    ) -> Iterator[tuple[int, Answer]]:
        """Yields each question with its answer. New ones are computed on all cores; those that give None are left out."""
        unknown = dict(questions)
        for stored in self._read() if unknown else ():
            if stored["key"] in unknown:
                yield unknown.pop(stored["key"]), stored
        keys = iter(unknown)
        with ThreadPoolExecutor(limits.num_cores()) as threads:
            while batch := list(itertools.islice(keys, _ANSWERS_PER_FILE)):
                computed = threads.map(compute, [unknown[key] for key in batch])
                answers = [answer | {"key": key} for key, answer in zip(batch, computed) if answer is not None]
                self._write(answers)
                yield from ((unknown[answer["key"]], answer) for answer in answers)

    def _read(self) -> Iterator[Answer]:
        for name in files.sizes(self._folder):
            content = pa.BufferReader(files.read_bytes(files.join(self._folder, name)))
            try:
                table = parquet.ParquetFile(content, page_checksum_verification=True).read(use_threads=False)
            except (pa.ArrowException, OSError):
                continue
            yield from table.to_pylist()

    def _write(self, answers: list[Answer]) -> None:
        if answers and self._may_write:
            table = pa.Table.from_pylist(answers)
            uri = files.join(self._folder, config.digest([answer["key"] for answer in answers]))
            files.write_whole(uri, lambda file: parquet.write_table(table, file, write_page_checksum=True))
