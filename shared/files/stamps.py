"""Detects changes to files without reading them, by their stamps: strings with the size and a time or an ETag."""

import contextlib
import email.utils
import functools
import os
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor

from .. import files
from ..errors import InputError, NotFound, StorageError
from . import buckets, url_secrets

ABSENT = "absent"
"""The stamp of a file that does not exist."""
UNREACHABLE = "unreachable"
"""The stamp of a file that cannot be queried, for example because its signed URL has expired."""

_REQUESTS = 32
"""The number of requests that are sent at once."""
WORTH_A_LISTING = 100
"""If at least this many files of one bucket folder are needed, one listing replaces their individual requests."""
_LISTINGS_KEPT = 8


class Reader:
    """Fetches the stamps of many files with few requests. A stamp (size and time or ETag) reveals changes to a file.

    The reader caches its last folder listings, so use a new one to see later changes.
    """

    def __init__(self) -> None:
        self._list = functools.lru_cache(maxsize=_LISTINGS_KEPT)(_list_or_nothing)

    def read(self, uris: Sequence[str]) -> list[str]:
        """Fetches a string for each URI that changes when the file does: its size, and its time or ETag.

        For a folder, the string covers the files directly in it. Failures give `ABSENT` or `UNREACHABLE`.
        """
        stamps: dict[str, str] = {}

        # For many files of one folder in a bucket, a listing is cheaper than a request for each.
        files_per_folder = Counter(uri.rpartition("/")[0] for uri in uris if uri.startswith(("s3://", "gs://")))
        if files_per_folder:
            for uri in sorted(uris):
                folder, _, name = uri.rpartition("/")
                if files_per_folder[folder] >= WORTH_A_LISTING and name in self._list(folder):
                    stamps[uri] = self._list(folder)[name]

        remaining_remote = list({uri for uri in uris if "://" in uri} - set(stamps))
        with ThreadPoolExecutor(_REQUESTS) as requests:
            stamps |= zip(remaining_remote, requests.map(read, remaining_remote))
        return [stamps.get(uri) or read(uri) for uri in uris]


def read(uri: str, ask: Callable[[str], str] | None = None) -> str:
    """Returns the stamp of a file or folder: its size and its time or ETag, as a string for detecting changes.

    Instead of raising, it returns `ABSENT` or `UNREACHABLE`. A file inside a tar has its own size and the tar's time.
    `ask` replaces the function that queries the storage.
    """
    if ask is None:
        ask_remote = _read_url_stamp if files.is_web(uri) else _read_bucket_stamp
        ask = ask_remote if "://" in uri else _read_local_stamp

    try:
        member = files.split_member(uri)
        if member is None:
            return ask(uri)
        tar, size = member
        return f"{size} {ask(tar).partition(' ')[2]}"
    except (NotFound, FileNotFoundError, NotADirectoryError) as error:
        is_gone = getattr(error, "status", None) in (404, 410)  # of `web.Refused`
        return ABSENT if is_gone or not files.is_web(uri) else UNREACHABLE
    except ValueError, StorageError, OSError:
        return UNREACHABLE


def size(stamp: str) -> int | None:
    """Returns the file size that a stamp holds, or None if it holds none."""
    first = stamp.partition(" ")[0]
    return int(first) if first.isdecimal() else None


def is_older(stamp: str, seconds: float) -> bool:
    """Tells whether a file's stamp shows that it was last changed before the Unix time `seconds`."""
    changed_ns = stamp.partition(" ")[2]
    return changed_ns.isdecimal() and int(changed_ns) < seconds * 1e9


def _read_local_stamp(path: str) -> str:
    """Returns the size and the time of change of a local file as a string, for detecting later changes.

    A folder gets the total size and the latest change of the non-hidden files directly in it. The time is ctime,
    because `cp -p` and `rsync -t` restore the modification time.
    """
    status = os.stat(path)
    if not stat.S_ISDIR(status.st_mode):
        return buckets.stamp(status.st_size, status.st_ctime_ns)
    with os.scandir(path) as entries:
        children = [entry.stat() for entry in entries if entry.is_file() and not entry.name.startswith(".")]
    total_size = sum(child.st_size for child in children)
    changed_ns = max(entry.st_ctime_ns for entry in (status, *children))
    return buckets.stamp(total_size, changed_ns)


def _read_bucket_stamp(uri: str) -> str:
    """Returns the size and the modification time of a bucket's object as a string, for detecting later changes.

    A folder gets the total size and the latest time of the objects directly in it.
    """
    filesystem, path = files.resolve(uri)
    info = buckets.retry(uri, "read", lambda: filesystem.get_file_info(path))
    if info.type.name == "NotFound":
        raise FileNotFoundError(uri)
    if info.type.name == "File":
        return buckets.stamp_of_object(info)
    return combine(files.list_stamps(uri).values())


def combine(stamps: Iterable[str]) -> str:
    """Merges the stamps of several files on a disk or in a bucket into their total size and their latest change."""
    split_stamps = [stamp.split() for stamp in stamps if size(stamp) is not None]
    changed_ns = max((int(words[1]) for words in split_stamps), default=0)
    return buckets.stamp(sum(int(words[0]) for words in split_stamps), changed_ns)


def _read_url_stamp(uri: str) -> str:
    """Returns the size and the ETag or modification time of the file at a URL, as a string for detecting changes.

    It requests one byte with GET, because a signed URL refuses HEAD. It never retries, so a busy server stalls nothing.
    """
    from . import web  # imported late: few commands need an HTTP client

    with web.get(url_secrets.signed(uri), "bytes=0-0") as response:
        headers = response.headers

    total = headers.get("Content-Range", "").rpartition("/")[2] or headers.get("Content-Length", "unknown")
    if etag := headers.get("ETag"):
        return f"{total} etag:{etag}"
    with contextlib.suppress(ValueError):
        modified = email.utils.parsedate_to_datetime(headers.get("Last-Modified", ""))
        return buckets.stamp(int(total), int(modified.timestamp()) * 10**9)
    return total


def _list_or_nothing(folder: str) -> dict[str, str]:
    """Lists the stamps in a folder, or none if that fails. A bucket may allow reading but deny listing."""
    try:
        return files.list_stamps(folder)
    except InputError, StorageError:
        return {}
