"""Remembers which files a folder has, so that checking millions of them takes few requests and little memory."""

import bisect
import os
import threading
from array import array
from collections.abc import Sequence

from .. import files

_NUM_LOCKS = 256


class Listings:
    """A thread-safe cache that tells whether files exist below a folder.

    It lists each subfolder once, and keeps only hashes of the names to save memory.
    """

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._sorted_hashes: dict[str, Sequence[int]] = {}
        self._removed_hashes: set[int] = set()
        self._locks = [threading.Lock() for _ in range(_NUM_LOCKS)]

    def read(self, parent: str) -> list[str]:
        """Lists a subfolder now. Returns the sorted paths of its files, relative to the folder."""
        names = sorted(os.path.join(parent, entry) for entry in files.sizes(files.join(self._folder, parent)))
        self._sorted_hashes[parent] = array("q", sorted(map(hash, names)))
        return names

    def has(self, name: str) -> bool:
        """Returns whether a file existed when its subfolder was listed, and has not been removed since."""
        parent = os.path.dirname(name)
        with self._locks[hash(parent) % _NUM_LOCKS]:
            if parent not in self._sorted_hashes:
                self.read(parent)

        hashes = self._sorted_hashes[parent]
        position = bisect.bisect_left(hashes, hash(name))
        return hash(name) in hashes[position : position + 1] and hash(name) not in self._removed_hashes

    def mark_removed(self, name: str) -> None:
        self._removed_hashes.add(hash(name))
