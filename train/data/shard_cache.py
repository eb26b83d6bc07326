"""A cache on a local disk for the bytes that training reads from shards, so that later epochs need no download."""

import os
from collections.abc import Collection, Mapping
from pathlib import Path

from ...shared import shards
from ...shared.errors import InputError
from . import cache_entries


class ShardCache:
    """An LRU cache on a local disk for the clip data that training reads from shards, to save repeated downloads.

    It may exceed `max_bytes` by about a sixteenth for each process, which evicts files only after writing that much.
    """

    def __init__(self, folder: Path, max_bytes: int) -> None:
        self.folder = folder
        self.max_bytes = max_bytes
        self._written_bytes = max_bytes  # since the last eviction; the first `put` looks at what is there already
        folder.mkdir(parents=True, exist_ok=True)

    def get(self, name: str) -> dict[str, bytes] | None:
        """Returns a clip's cached tar members and marks them as used, or None if their file is missing or damaged."""
        path = self.folder / name
        try:
            members = shards.read_artifact(path)[1]
            os.utime(path)
        except InputError, OSError:
            return None
        return members

    def put(self, name: str, clip_id: str, members: Mapping[str, bytes]) -> None:
        shards.write_artifact(self.folder / name, clip_id, members, {})
        self._written_bytes += sum(map(len, members.values()))
        if self._written_bytes > self.max_bytes // 16:
            self._written_bytes = 0
            self._evict()

    def _evict(self) -> None:
        """Deletes the least recently used files, until the others fit into `max_bytes`."""
        files = []
        for path in self.folder.glob(f"*{cache_entries.SUFFIX}"):
            try:
                stat = path.stat()
            except FileNotFoundError:
                continue  # another process evicts, too
            files.append((stat.st_mtime_ns, stat.st_size, path))

        total_bytes = 0
        for _, num_bytes, path in sorted(files, reverse=True):
            total_bytes += num_bytes
            if total_bytes > self.max_bytes:
                path.unlink(missing_ok=True)


def delete_clips(folder: str, clip_ids: Collection[str]) -> int:
    """Deletes the files of these clips from a cache, and returns their number."""
    return cache_entries.delete(Path(folder).glob(f"*{cache_entries.SUFFIX}"), clip_ids)
