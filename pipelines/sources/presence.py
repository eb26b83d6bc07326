"""Finds out which videos of a list are absent, with few requests even if the list has millions of rows."""

import functools
import os
from collections import defaultdict
from collections.abc import Iterable

from ...shared import files
from ...shared.errors import InputError
from ...shared.files import stamps

_LISTINGS_KEPT = 128


class MissingFileFinder:
    """Checks many files for existence with few requests, by caching the listings of bucket folders."""

    def __init__(self) -> None:
        self._list_names = functools.lru_cache(maxsize=_LISTINGS_KEPT)(_list_names)

    def find_absent(self, uris: Iterable[str]) -> set[str]:
        """Returns the URIs whose files certainly do not exist.

        Web URLs and files inside tars are not checked, and a broken symlink counts as existing.
        """
        absent = set()
        unlisted = []
        bucket_folders = defaultdict(list)
        for uri in set(uris):
            if files.is_web(uri) or files.split_member(uri):
                continue
            folder, _, name = uri.rpartition("/")
            if "://" in uri and name.startswith("."):  # a listing leaves out hidden names
                unlisted.append(uri)
            elif "://" in uri:
                bucket_folders[folder].append(uri)
            elif _is_absent_from_disk(uri):
                absent.add(uri)

        # For many files in one folder, a listing is cheaper than a request for each.
        for folder, wanted in bucket_folders.items():
            names = self._list_names(folder) if len(wanted) >= stamps.WORTH_A_LISTING else None
            if names is None:
                unlisted += wanted
            else:
                absent.update(uri for uri in wanted if uri.rpartition("/")[2] not in names)
        unlisted_stamps = zip(unlisted, stamps.Reader().read(unlisted))
        return absent | {uri for uri, stamp in unlisted_stamps if stamp == stamps.ABSENT}


def _is_absent_from_disk(path: str) -> bool:
    """Checks whether a local path certainly does not exist.

    A broken symlink or an unreadable path counts as existing.
    """
    try:
        os.lstat(path)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return True
    except OSError:  # reading the video will report the cause, such as a missing permission
        return False
    return False


def _list_names(folder: str) -> set[str] | None:
    """Returns the non-hidden names in a bucket folder, or None if listing fails. A missing folder counts as empty."""
    try:
        return {name.rstrip("/") for name in files.list_folder(folder)}
    except files.NotFound:
        return set()
    except (InputError, files.StorageError):
        return None
