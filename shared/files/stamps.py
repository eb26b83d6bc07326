"""A stamp shows that a file may have changed, without reading it. It is a text: the size, then a time or an ETag."""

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
"""The stamp of a file whose storage or server does not tell, for example because its address has expired."""

_REQUESTS = 32
"""The number of requests that are sent at once."""
_WORTH_A_LISTING = 100
"""The number of requested files in a folder of a bucket from which the whole folder is listed instead."""
_LISTINGS_KEPT = 8


class Reader:
    """Reads stamps with few requests. It keeps its last listings, so use a new one to see later changes."""

    def __init__(self) -> None:
        self._list = functools.lru_cache(maxsize=_LISTINGS_KEPT)(_list_or_nothing)

    def read(self, uris: Sequence[str]) -> list[str]:
        """The stamp of each file, or of each folder with the files directly in it."""
        in_buckets = Counter(uri.rpartition("/")[0] for uri in uris if uri.startswith(("s3://", "gs://")))
        found: dict[str, str] = {}
        for uri in sorted(uris) if in_buckets else ():
            folder, _, name = uri.rpartition("/")
            if in_buckets[folder] >= _WORTH_A_LISTING and name in self._list(folder):
                found[uri] = self._list(folder)[name]
        remote = list({uri for uri in uris if "://" in uri} - set(found))
        with ThreadPoolExecutor(_REQUESTS) as requests:
            found |= zip(remote, requests.map(read, remote))
        return [found.get(uri) or read(uri) for uri in uris]


def read(uri: str, ask: Callable[[str], str] | None = None) -> str:
    """The stamp of one file or folder, or `ABSENT` or `UNREACHABLE`. `ask` replaces the usual way to find it."""
    ask = ask or (_ask_server if files.is_web(uri) else _ask_bucket if "://" in uri else _ask_disk)
    try:
        if (within := files.split_member(uri)) is None:
            return ask(uri)
        tar, size = within
        return f"{size} {ask(tar).partition(' ')[2]}"
    except (NotFound, FileNotFoundError, NotADirectoryError) as error:
        status = getattr(error.__context__, "code", None)
        return ABSENT if not files.is_web(uri) or status in (404, 410) else UNREACHABLE
    except (ValueError, StorageError, OSError):
        return UNREACHABLE


def size(stamp: str) -> int | None:
    """The bytes of the file; None if the stamp does not say."""
    first = stamp.partition(" ")[0]
    return int(first) if first.isdecimal() else None


def is_older(stamp: str, seconds: float) -> bool:
    """Whether the file is known to be unchanged since this Unix time."""
    changed_ns = stamp.partition(" ")[2]
    return changed_ns.isdecimal() and int(changed_ns) < seconds * 1e9


def _ask_disk(path: str) -> str:
    """The stamp of a local path. It uses ctime, because `cp -p` and `rsync -t` restore the modification time."""
    facts = os.stat(path)
    if not stat.S_ISDIR(facts.st_mode):
        return buckets.stamp(facts.st_size, facts.st_ctime_ns)
    with os.scandir(path) as entries:
        within = [entry.stat() for entry in entries if entry.is_file() and not entry.name.startswith(".")]
    return buckets.stamp(sum(each.st_size for each in within), max(each.st_ctime_ns for each in (facts, *within)))


def _ask_bucket(uri: str) -> str:
    filesystem, path = files.resolve(uri)
    info = buckets.retry(uri, "read", lambda: filesystem.get_file_info(path))
    if info.type.name == "NotFound":
        raise FileNotFoundError(uri)
    if info.type.name == "File":
        return buckets.stamp_of_object(info)
    return combine(files.list_stamps(uri).values())


def combine(stamps: Iterable[str]) -> str:
    """One stamp for several files on a disk or in a bucket: their total size, and the last change."""
    within = [stamp.split() for stamp in stamps if size(stamp) is not None]
    changed_ns = max((int(words[1]) for words in within), default=0)
    return buckets.stamp(sum(int(words[0]) for words in within), changed_ns)


def _ask_server(uri: str) -> str:
    """The stamp of a URL, by one GET of one byte: a signed URL refuses HEAD. It never retries, so a busy server stalls nothing."""
    from . import web  # imported late: few commands need an HTTP client

    with web.request(url_secrets.signed(uri), "bytes=0-0") as response:
        headers = response.headers
    total = headers.get("Content-Range", "").rpartition("/")[2] or headers.get("Content-Length", "unknown")
    if etag := headers.get("ETag"):
        return f"{total} etag:{etag}"
    with contextlib.suppress(ValueError):
        modified = email.utils.parsedate_to_datetime(headers.get("Last-Modified", ""))
        return buckets.stamp(int(total), int(modified.timestamp()) * 10**9)
    return total


def _list_or_nothing(folder: str) -> dict[str, str]:
    """The stamps in a folder; empty if listing fails, because a bucket may let its objects be read but not listed."""
    try:
        return files.list_stamps(folder)
    except (InputError, StorageError):
        return {}
