"""A cache on a local disk for the bytes that training reads from shards, so that later epochs need no download."""

import os
from collections.abc import Mapping
from pathlib import Path

from ...shared import shards
from ...shared.errors import InputError


class ShardCache:
    """Members of clips on a local disk, one file a clip. The least recently used files go when there are more than `max_bytes`."""

    def __init__(self, folder: Path, max_bytes: int) -> None:
        self.folder = folder
        self.max_bytes = max_bytes
        self._written_bytes = max_bytes  # since the last eviction; the first `put` looks at what is there already
        folder.mkdir(parents=True, exist_ok=True)

    def get(self, name: str) -> dict[str, bytes] | None:
        """The cached members; None if their file is missing or damaged."""
        path = self.folder / name
        try:
            members = shards.read_artifact(path)[1]
            os.utime(path)
        except (InputError, OSError):
            return None
        return members

    def put(self, name: str, clip_id: str, members: Mapping[str, bytes]) -> None:
        shards.write_artifact(self.folder / name, clip_id, members, {})
        self._written_bytes += sum(map(len, members.values()))
        if self._written_bytes > self.max_bytes // 16:
            self._written_bytes = 0
            self._evict()

    def _evict(self) -> None:
        files = []
        for path in self.folder.glob("*.clip"):
            try:
                stat = path.stat()
            except FileNotFoundError:
                continue  # another process evicts, too
            files.append((stat.st_mtime_ns, stat.st_size, path))
        total = 0
        for _, num_bytes, path in sorted(files, reverse=True):
            total += num_bytes
            if total > self.max_bytes:
                path.unlink(missing_ok=True)
