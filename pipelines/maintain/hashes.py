"""Hashes the videos that may be copies of others, each only once as long as its stamp stays the same."""

import contextlib
import json
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

from ...shared import files
from ...shared.errors import InputError
from ..sources import Entry

READERS = 8
"""The number of videos that are read at once."""


class Hashes:
    """The hashes of files in the source. Those of files that are left out are kept in the dataset, because no index has them."""

    def __init__(self, out: str) -> None:
        self._uri = files.join(out, "manifest", "left_out.json")
        self._saved: dict[str, list] = json.loads(files.read_bytes(self._uri)) if files.exists(self._uri) else {}
        """Stamp and hash by URI."""
        self._known = dict(self._saved)

    def read(self, entry: Entry) -> str | None:
        """The hash of a video; None if it cannot be read, or is a scene of a dataset."""
        stamp, sha256 = self._known.get(entry.uri, (None, None))
        if stamp == entry.stamp:
            return sha256
        if entry.followed:
            with contextlib.suppress(InputError):
                self._known[entry.uri] = [entry.stamp, sha256 := entry.hash_content()]
                return sha256
        return None

    def read_all(self, entries: Iterable[Entry]) -> list[str | None]:
        with ThreadPoolExecutor(READERS) as readers:
            return list(readers.map(self.read, entries))

    def was_left_out(self, entry: Entry) -> bool:
        return entry.uri in self._saved

    def save(self, left_out: Iterable[Entry]) -> None:
        known = {entry.uri: self._known[entry.uri] for entry in left_out if entry.uri in self._known}
        if known != self._saved:
            files.write_whole(self._uri, json.dumps(known).encode())
