"""Stamps label files, so that `annotate` notices a change without reading them.

ViPE has six files for each video, of which some may not exist. In a bucket, their folders are therefore listed once,
instead of asking for each file. A listing is kept as two arrays of hashes, which take 16 bytes for each file.
"""

import functools
import hashlib
import itertools
from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from ....shared import files
from ....shared.errors import InputError
from ....shared.files import stamps
from ..entry import Entry

_LISTINGS_KEPT = 64
_NOT_READABLE = (stamps.ABSENT, stamps.UNREACHABLE)


class _FolderStamps:
    """A compact lookup from the file names in a folder to a hash of each file's size and change time."""

    def __init__(self, stamps_by_name: dict[str, str]) -> None:
        name_hashes = np.fromiter(map(hash, stamps_by_name), np.int64)
        order = np.argsort(name_hashes)
        self._name_hashes = name_hashes[order]
        self._stamps = np.fromiter(map(_hash_stamp, stamps_by_name.values()), np.int64)[order]

    def find(self, name: str) -> str:
        index = self._name_hashes.searchsorted(hash(name))
        if index == len(self._name_hashes) or self._name_hashes[index] != hash(name):
            return stamps.ABSENT
        return f"{self._stamps[index]:x}"


class LabelStamper:
    """Fingerprints imported label files by size and change time, to detect changes without reading the files.

    It caches the listings of bucket folders, so use a new instance to see later changes.
    """

    def __init__(self) -> None:
        self._list = functools.lru_cache(maxsize=_LISTINGS_KEPT)(_list_folder)

    def read(self, entries: Sequence[Entry]) -> list[list[str]]:
        """Returns, for each video, a hash of the size and change time of each of its label files.

        A missing or unreachable file gets `stamps.ABSENT` or `stamps.UNREACHABLE` instead.
        """
        uris_of_entries = [entry.label_uris for entry in entries]
        by_folder = defaultdict(list)
        unlisted = []
        for uri in itertools.chain.from_iterable(uris_of_entries):
            folder, _, name = uri.rpartition("/")
            if name.startswith("."):  # a listing leaves out hidden names
                unlisted.append(uri)
            else:
                by_folder[folder].append(uri)

        # For many files in one folder of a bucket, a listing is cheaper than a request for each.
        stamp_by_uri = {}
        for folder, uris in by_folder.items():
            is_in_bucket = folder.startswith(("s3://", "gs://")) and not files.split_member(uris[0])
            listing = self._list(folder) if is_in_bucket and len(uris) >= stamps.WORTH_A_LISTING else None
            if listing is None:
                unlisted += uris
            else:
                stamp_by_uri |= {uri: listing.find(uri.rpartition("/")[2]) for uri in uris}

        for uri, stamp in zip(unlisted, stamps.Reader().read(unlisted)):
            stamp_by_uri[uri] = stamp if stamp in _NOT_READABLE else f"{_hash_stamp(stamp):x}"
        return [[stamp_by_uri[uri] for uri in uris] for uris in uris_of_entries]


def find_lost_file(uris: Sequence[str], earlier_stamps: Sequence[str], current_stamps: Sequence[str]) -> str | None:
    """Returns the first of these files that could be read earlier, but cannot be read now."""
    for uri, earlier, current in zip(uris, earlier_stamps, current_stamps):
        if current in _NOT_READABLE and earlier not in _NOT_READABLE:
            return uri
    return None


def _list_folder(folder: str) -> _FolderStamps | None:
    """Fingerprints the files of a bucket folder by size and change time. Returns None if it cannot be listed."""
    try:
        return _FolderStamps(files.list_stamps(folder))
    except files.NotFound:
        return _FolderStamps({})
    except (InputError, files.StorageError):
        return None


def _hash_stamp(stamp: str) -> int:
    return int.from_bytes(hashlib.blake2b(stamp.encode(), digest_size=6).digest())
