"""Saves requests to a bucket at the start of a command, which asks the same of its folder many times.

Within `remembered`, one listing answers which files exist, and small files are read once. Writes of this process are noticed, and
those of others are not. So the command must only report, or lock the folder and call `stop` before its workers start.
"""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from .buckets import Uri, resolve, retry

if TYPE_CHECKING:
    from pyarrow.fs import FileInfo

_MAX_BYTES = 16 << 20
"""The most bytes of files that are kept."""

_folders: set[str] = set()
_listings: "dict[str, list[FileInfo]]" = {}
_contents: dict[str, bytes] = {}
_lock = threading.RLock()


@contextlib.contextmanager
def remembered(folder: str, *subfolders: str) -> Iterator[None]:
    """Remembers what is directly in these folders. It does so only on S3: on Google's storage, a listing misses folders."""
    if not folder.startswith("s3://"):
        yield
        return
    folder = folder.rstrip("/")
    added = {folder, *(f"{folder}/{name}" for name in subfolders)} - _folders
    _folders.update(added)
    try:
        yield
    finally:
        _folders.difference_update(added)
        for each in added:
            forget(each)


def stop() -> None:
    _folders.clear()
    forget()


def forget(uri: Uri = "") -> None:
    """Forgets what a change of this file or folder may have outdated; by default everything."""
    changed = os.fspath(uri).rstrip("/")
    with _lock:
        for known in (_listings, _contents):
            for name in list(known):
                if name.startswith(changed) or changed.startswith(f"{name}/"):
                    del known[name]


def listing(folder: Uri) -> "list[FileInfo] | None":
    """What is directly in a folder; None if it is not remembered."""
    from pyarrow import fs

    folder = os.fspath(folder).rstrip("/")
    if folder not in _folders:
        return None
    with _lock:
        if folder not in _folders:  # another thread has ended the block meanwhile
            return None
        if folder not in _listings:
            filesystem, path = resolve(folder)
            selector = fs.FileSelector(path, allow_not_found=True)
            _listings[folder] = retry(folder, "read", lambda: filesystem.get_file_info(selector))
        return _listings[folder]


def stat(uri: Uri) -> "FileInfo | None":
    """The information on a file or folder; None if the bucket must be asked."""
    from pyarrow import fs

    parent, _, name = os.fspath(uri).rstrip("/").rpartition("/")
    if listing(uri):
        return fs.FileInfo(name, fs.FileType.Directory)
    siblings = listing(parent)
    if siblings is None:
        return None
    return next((info for info in siblings if info.base_name == name), fs.FileInfo(name, fs.FileType.NotFound))


def content(uri: Uri, read: Callable[[], bytes]) -> bytes | None:
    """The bytes of a file, for which it calls `read` once; None if the file is not remembered."""
    uri = os.fspath(uri)
    if uri.rpartition("/")[0] not in _folders:
        return None
    with _lock:
        if uri not in _contents:
            info = stat(uri)
            if info is None or not info.is_file or info.size + sum(map(len, _contents.values())) > _MAX_BYTES:
                return None
            _contents[uri] = read()
        return _contents[uri]
