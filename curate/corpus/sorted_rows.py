"""Sorts any number of rows by the hash of their clip, on disk if they are too many for memory.

So the order of a selection does not depend on how its index was cut into files. Hashes are evenly spread: rows are
divided into parts by the first bits of their hash, each part is sorted by itself, and the parts follow one another.
"""

import hashlib
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import UInt64

from ...shared.files import explain_scratch_errors
from ...shared.shards.index import distinct_texts

IN_MEMORY = 200_000
"""The number of rows that are buffered before they are written to disk."""
PARTS_BITS = 6
"""The number of leading bits of a hash that choose its part on disk."""

Hashes = UInt64[np.ndarray, " N"]


def hash_texts(texts: pa.ChunkedArray | pa.Array, salt: str = "") -> Hashes:
    """Hashes each text to 64 bits with BLAKE2, which gives the same result on every machine."""
    distinct, indices = distinct_texts(texts)
    digests = b"".join(hashlib.blake2b(f"{salt}{text}".encode(), digest_size=8).digest() for text in distinct)
    return np.frombuffer(digests, ">u8").astype(np.uint64)[indices]


class SortedRows:
    """Sorts table rows by hash, spilling to temporary files that are removed when it is closed."""

    def __init__(self) -> None:
        self._held: list[tuple[Hashes, pa.Table]] = []
        self._num_held = 0
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._writers: dict[int, pa.ipc.RecordBatchStreamWriter] = {}

    def close(self) -> None:
        for writer in self._writers.values():
            with suppress(OSError):  # it would repeat a write that has failed
                writer.close()
        if self._folder is not None:
            self._folder.cleanup()

    def add(self, hashes: Hashes, table: pa.Table) -> None:
        self._held.append((hashes, table))
        self._num_held += len(table)
        if self._num_held > IN_MEMORY:
            self._spill()

    def parts(self) -> Iterator[tuple[Hashes, pa.Table]]:
        """Yields the added rows sorted by hash, as chunks of (hashes, table). A repeated hash keeps only one row.

        Call it once, after the last `add`.
        """
        if not self._writers:
            if self._held:
                yield _sort_and_deduplicate(*self._take_held())
            return

        self._spill()
        for part in sorted(self._writers):
            self._writers.pop(part).close()
            path = self._path(part)
            with pa.memory_map(str(path)) as source:
                table = pa.ipc.open_stream(source).read_all()
            path.unlink()
            hashes = table["hash"].to_numpy()
            yield _sort_and_deduplicate(hashes, table.drop_columns(["hash"]))

    def _take_held(self) -> tuple[Hashes, pa.Table]:
        held = self._held
        self._held = []
        self._num_held = 0
        return np.concatenate([hashes for hashes, _ in held]), pa.concat_tables([table for _, table in held])

    @explain_scratch_errors()
    def _spill(self) -> None:
        """Moves the buffered rows into temporary files, partitioned by the leading bits of their hashes."""
        if not self._held:
            return

        hashes, table = self._take_held()
        table = table.append_column("hash", pa.array(hashes))
        part_of = (hashes >> np.uint64(64 - PARTS_BITS)).astype(np.int64)
        order = np.argsort(part_of, kind="stable")
        by_part = table.take(pa.array(order))

        options = pa.ipc.IpcWriteOptions(compression="lz4")
        parts, begins, counts = np.unique(part_of[order], return_index=True, return_counts=True)
        for part, begin, count in zip(parts.tolist(), begins.tolist(), counts.tolist()):
            if part not in self._writers:
                self._writers[part] = pa.ipc.new_stream(str(self._path(part)), table.schema, options=options)
            self._writers[part].write_table(by_part.slice(begin, count))

    def _path(self, part: int) -> Path:
        self._folder = self._folder or tempfile.TemporaryDirectory(prefix="worldreel-curate-")
        return Path(self._folder.name) / f"{part:03d}.arrow"


def _sort_and_deduplicate(hashes: Hashes, table: pa.Table) -> tuple[UInt64[np.ndarray, " M"], pa.Table]:
    """Sorts a table of clips by the hashes of their IDs, and keeps one row per clip.

    If a clip is stored in several shards, the copy with the lowest `copy_rank` stays. Ties go to the first shard.
    """
    order = np.argsort(hashes, kind="stable")
    if (hashes[order[1:]] == hashes[order[:-1]]).any():
        keyed = table.select(["copy_rank", "shard"]).append_column("hash", pa.array(hashes))
        keys = [(name, "ascending") for name in ("hash", "copy_rank", "shard")]
        order = pc.sort_indices(keyed, keys).to_numpy()  # pyright: ignore[reportAttributeAccessIssue]
        order = order[np.r_[True, hashes[order[1:]] != hashes[order[:-1]]]]
    return hashes[order], table.take(pa.array(order))
