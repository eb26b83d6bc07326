"""Caches listings and small files of a bucket at the start of a command, which repeats many requests.

Within `remembered`, one listing answers which files exist, and small files are read once. Writes of this process
invalidate the cache, but those of others do not. So the command must only report, or lock the folder and call `stop`
before its workers start.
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
"""The maximum total size of the cached files."""

_folders: set[str] = set()
_listings: "dict[str, list[FileInfo]]" = {}
_contents: dict[str, bytes] = {}
_lock = threading.RLock()


@contextlib.contextmanager
def remembered(folder: str, *subfolders: str) -> Iterator[None]:
    """Caches the listings and small files of an S3 folder and its `subfolders` in a `with` block, to save requests.

    It does nothing for other storage.
    """
    # Google Cloud Storage is not cached, because its listings would miss folders.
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
        for added_folder in added:
            forget(added_folder)


def stop() -> None:
    """Turns caching off for all folders, and empties the cache."""
    _folders.clear()
    forget()


def forget(uri: Uri = "") -> None:
    """Invalidates the cached listings and contents that a change to `uri` may affect; by default, all of them."""
    changed = os.fspath(uri).rstrip("/")
    with _lock:
        for cache in (_listings, _contents):
            for name in list(cache):
                if name.startswith(changed) or changed.startswith(f"{name}/"):
                    del cache[name]


def listing(folder: Uri) -> "list[FileInfo] | None":
    """Returns the cached listing of a folder, fetched on first use. Returns None if caching is off for the folder."""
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
    """Looks up a file or folder in the cached S3 listings, which are fetched on first use.

    Returns None if they do not cover the path, so that the caller must ask S3 itself.
    """
    from pyarrow import fs

    parent, _, name = os.fspath(uri).rstrip("/").rpartition("/")
    if listing(uri):
        return fs.FileInfo(name, fs.FileType.Directory)
    siblings = listing(parent)
    if siblings is None:
        return None
    return next((info for info in siblings if info.base_name == name), fs.FileInfo(name, fs.FileType.NotFound))


def content(uri: Uri, read: Callable[[], bytes]) -> bytes | None:
    """Returns a file's bytes from the in-memory cache, and calls `read` to fetch them on first use.

    Returns None if caching is off for the file's folder, or if the file is missing or does not fit into the cache.
    """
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
