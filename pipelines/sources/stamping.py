"""Stamps label files, so that `annotate` notices a change without reading them, and finds the absent videos of a list.

ViPE has six files for each video, of which some may not exist, and a list may have millions of rows. In a bucket,
their folders are therefore listed once, instead of asking for each file. A listing is kept as two arrays of hashes,
which take 16 bytes for each file.
"""

import functools
import hashlib
import itertools
import os
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np

from ...shared import files
from ...shared.errors import InputError
from ...shared.files import stamps
from .entry import Entry

_LISTINGS_KEPT = 128
_NOT_READABLE = (stamps.ABSENT, stamps.UNREACHABLE)


class _FolderStamps:
    """A compact lookup from the file names in a folder to a hash of each file's size and change time."""

    def __init__(self, stamps_by_name: dict[str, str]) -> None:
        name_hashes = np.fromiter((hash(name.rstrip("/")) for name in stamps_by_name), np.int64)
        order = np.argsort(name_hashes, kind="stable")  # a file stays ahead of a subfolder of the same name
        self._name_hashes = name_hashes[order]
        self._stamps = np.fromiter(map(_hash_stamp, stamps_by_name.values()), np.int64)[order]

    def find(self, name: str) -> str:
        index = self._name_hashes.searchsorted(hash(name))
        if index == len(self._name_hashes) or self._name_hashes[index] != hash(name):
            return stamps.ABSENT
        return f"{self._stamps[index]:x}"


class Stamper:
    """Fingerprints many files by size and change time, to detect changes and absent files without reading them.

    It caches the listings of bucket folders, so use a new instance to see later changes.
    """

    def __init__(self) -> None:
        self._list = functools.lru_cache(maxsize=_LISTINGS_KEPT)(_list_folder)

    def read_labels(self, entries: Sequence[Entry]) -> list[list[str]]:
        """Returns, for each video, a hash of the size and change time of each of its label files.

        A missing or unreachable file gets `stamps.ABSENT` or `stamps.UNREACHABLE` instead.
        """
        uris_of_entries = [entry.label_uris for entry in entries]
        stamp_by_uri = self._read(itertools.chain.from_iterable(uris_of_entries))
        return [[stamp_by_uri[uri] for uri in uris] for uris in uris_of_entries]

    def find_absent(self, uris: Iterable[str]) -> set[str]:
        """Returns the URIs whose files certainly do not exist.

        Web URLs and files inside tars are not checked, and a broken symlink counts as existing.
        """
        checked = {uri for uri in uris if not files.is_web(uri) and not files.split_member(uri)}
        remote_stamps = self._read(uri for uri in checked if "://" in uri)
        absent = {uri for uri, stamp in remote_stamps.items() if stamp == stamps.ABSENT}
        return absent | set(filter(_is_absent_from_disk, checked - remote_stamps.keys()))

    def _read(self, all_uris: Iterable[str]) -> dict[str, str]:
        by_folder = defaultdict(list)
        unlisted = []
        for uri in all_uris:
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
        return stamp_by_uri


def find_lost_file(uris: Sequence[str], earlier_stamps: Sequence[str], current_stamps: Sequence[str]) -> str | None:
    """Returns the first of these files that could be read earlier, but cannot be read now."""
    for uri, earlier, current in zip(uris, earlier_stamps, current_stamps):
        if current in _NOT_READABLE and earlier not in _NOT_READABLE:
            return uri
    return None


def _is_absent_from_disk(path: str) -> bool:
    """Checks whether a local path certainly does not exist.

    A broken symlink or an unreadable path counts as existing.
    """
    try:
        os.lstat(path)
    except FileNotFoundError, NotADirectoryError, ValueError:
        return True
    except OSError:  # reading the video will report the cause, such as a missing permission
        return False
    return False


def _list_folder(folder: str) -> _FolderStamps | None:
    """Fingerprints the files of a bucket folder by size and change time. Returns None if it cannot be listed."""
    try:
        return _FolderStamps(files.list_stamps(folder))
    except files.NotFound:
        return _FolderStamps({})
    except InputError, files.StorageError:
        return None


def _hash_stamp(stamp: str) -> int:
    return int.from_bytes(hashlib.blake2b(stamp.encode(), digest_size=6).digest())
