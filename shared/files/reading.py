"""Reads files, their sizes and ranges of them: on disks, in buckets, on servers and within tars."""

import contextlib
import errno
import functools
import hashlib
import io
import os
import weakref
from typing import TYPE_CHECKING, Any

from ..errors import InputError, NotFound
from ..process import system
from . import memo, url_secrets
from .buckets import Settings, Uri, connect, explain_errors, is_web, resolve, retry, settings, split
from .uris import MEMBER, has_path, is_remote

if TYPE_CHECKING:
    from pyarrow.fs import FileInfo

READ_AHEAD_BYTES = 1 << 20
"""`open_input` reads this much at once from a bucket, and doubles the amount as long as reads are sequential."""
MAX_READ_AHEAD_BYTES = 16 << 20
OPEN_HANDLES = 128
"""The number of handles that each process keeps open for range reads."""


def exists(uri: Uri) -> bool:
    """Tells whether a file or folder exists on a disk, in a bucket or at a URL."""
    with contextlib.suppress(NotFound):
        return size(uri) >= 0 if is_web(uri) else stat(uri).type.name != "NotFound"
    return False


def is_folder(uri: Uri) -> bool:
    with contextlib.suppress(NotFound):
        return not is_web(uri) and stat(uri).type.name == "Directory"
    return False


def size(uri: Uri) -> int:
    """Returns a file's size in bytes, or raises NotFound.

    For a file inside a tar, it is the size of the whole tar. If the tar is on a web server, it is the file's own size,
    as its URI states it.
    """
    if is_web(uri):
        return _RangeStream(uri).seek(0, os.SEEK_END)
    info = stat(uri)
    if info.type.name != "File":
        raise NotFound(f"{os.fspath(uri)}: no such file" + (", but a folder" if info.type.name == "Directory" else ""))
    return info.size


def identity(uri: Uri) -> str:
    """Returns a cheap fingerprint of a file: its size, plus its ETag in a bucket.

    It includes no path and no time, so a local file keeps its fingerprint when it is copied.
    """
    if not is_remote(uri) or is_web(uri):
        return str(size(uri))
    handle = _open_remote(uri)
    etag = {name.lower(): value for name, value in handle.metadata().items()}.get("etag", b"")
    return f"{handle.size()}-{etag.decode().strip(chr(34))}"


def open_input(uri: Uri, read_ahead_bytes: int = READ_AHEAD_BYTES) -> io.BufferedReader:
    """Opens a local file, an object in a bucket, a URL or a file inside a tar as a seekable binary stream.

    All but local files are read in ranges that start at `read_ahead_bytes`, and grow while reads are sequential. Within
    `memo.remembered`, small S3 files are instead read whole and cached.
    """
    if has_path(uri):
        refuse_broken_link(split(uri)[1])
        with explain_errors(uri, "read"):
            return open(split(uri)[1], "rb")
    content = memo.content(uri, lambda: _RangeStream(uri).readall())
    if content is not None:
        return io.BufferedReader(io.BytesIO(content))
    return io.BufferedReader(_RangeStream(uri), read_ahead_bytes)


def read_bytes(uri: Uri) -> bytes:
    with explain_errors(uri, "read"), open_input(uri) as file:
        return file.read()


def hash_content(uri: Uri) -> str:
    """Returns a file's SHA-256 as hexadecimal digits. It reads in blocks, so the file can have any size.

    As everywhere in this package, `link/..` is shortened as text. Resolve a path first to follow such a symlink.
    """
    with open_input(uri) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_range(uri: Uri, offset: int, length: int) -> bytes:
    """Reads exactly `length` bytes at `offset` of a file, through a cached handle. It is thread-safe.

    Use it for files that are written once: if another process replaces an object in a bucket, the handle keeps the old
    size. Raises InputError if the file is too short, because it is truncated or the offsets are those of another file.
    """
    data = read_up_to(uri, offset, length)
    if len(data) != length:
        raise InputError(
            f"{os.fspath(uri)}: ends after {len(data)} of {length} bytes at {offset}, "
            "so it is truncated. Copy it again."
        )
    return data


def read_up_to(uri: Uri, offset: int, length: int) -> bytes:
    """Like `read_range`, but returns fewer bytes if the file is shorter."""
    return retry(uri, "read", lambda: _read_at(uri, offset, length))


def stat(uri: Uri) -> "FileInfo":
    """Returns pyarrow's information about a file or folder. For a file inside a tar, it describes the whole tar."""
    member = MEMBER.fullmatch(os.fspath(uri))
    filesystem, path = resolve(member["tar"] if member else uri)
    return memo.stat(uri) or retry(uri, "read", lambda: filesystem.get_file_info(path))


def refuse_broken_link(path: str) -> None:
    if os.path.islink(path) and has_no_target(path):
        advice = "mount its disk, finish its download or remove the link"
        raise NotFound(f"{path}: is a link to {os.readlink(path)}, which does not exist; {advice}")


def has_no_target(link: str) -> bool:
    """Tells whether a symlink is dangling or forms a loop. A target that may not be read still counts as existing."""
    try:
        os.stat(link)
    except OSError as error:
        return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
    return False


def forget(uri: Uri) -> None:
    """Invalidates the cached handles and listings after this process has changed a file or folder."""
    _remote_handle.cache_clear()
    memo.forget(uri)


class _TarMember:
    """Gives random access to one file inside a tar, through the `size` and `read_at` methods of a pyarrow file."""

    def __init__(self, tar: str, offset: int, size: int) -> None:
        self._tar = tar
        self._offset = offset
        self._size = size

    def size(self) -> int:
        return self._size

    def read_at(self, length: int, offset: int) -> bytes:
        return read_range(self._tar, self._offset + offset, length)


class _RangeStream(io.RawIOBase):
    """A seekable stream that reads a remote file, or a file inside a tar, by byte ranges."""

    def __init__(self, uri: Uri) -> None:
        """Opens a remote file or a file inside a tar, and asks for its size."""
        member = MEMBER.fullmatch(os.fspath(uri))
        handle = _TarMember(member["tar"], int(member["offset"]), int(member["size"])) if member else _open_remote(uri)
        self._uri = uri
        self._handle = handle
        self._position = 0
        self._size = self._handle.size()
        self._ahead = b""
        """The read-ahead buffer."""
        self._ahead_from = 0
        """The offset of the read-ahead buffer in the file."""

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size}[whence]
        self._position = max(0, base + offset)
        return self._position

    def readall(self) -> bytes:
        length = max(0, self._size - self._position)
        data = self._read(length)
        self._position += len(data)
        return data

    def readinto(self, buffer: Any) -> int:
        """Reads the next bytes into `buffer`, and returns their number. The read-ahead doubles in sequential reads."""
        start = self._position - self._ahead_from
        if not 0 <= start < len(self._ahead):
            ahead = min(2 * len(self._ahead), MAX_READ_AHEAD_BYTES) if start == len(self._ahead) else 0
            length = max(len(buffer), ahead)
            self._ahead = self._read(length)
            self._ahead_from = self._position
            start = 0

        data = self._ahead[start : start + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)

    def _read(self, length: int) -> bytes:
        return retry(self._uri, "read", lambda: _read_part(self._uri, self._handle, self._position, length))


def _read_at(uri: Uri, offset: int, length: int) -> bytes:
    """Reads up to `length` bytes at `offset` of a local or remote file, through a cached handle."""
    scheme, path = split(uri)
    if is_web(uri):
        return _read_part(uri, _open_remote(uri), offset, length)
    if scheme != "file":
        return _read_part(uri, _remote_handle(scheme, path, os.getpid(), settings(scheme)), offset, length)
    status = os.stat(path)
    return _local_handle(path, status.st_ino, status.st_mtime_ns, status.st_size).read_at(length, offset)


def _read_part(uri: Uri, handle: Any, offset: int, length: int) -> bytes:
    """Reads `length` bytes at `offset` of an open remote file or tar member, or fewer if it ends before."""
    length = min(length, handle.size() - offset)
    if length <= 0:  # some servers refuse an empty range
        return b""
    try:
        return handle.read_at(length, offset)
    except OSError as error:
        # pyarrow reports INTERNAL_FAILURE for any error response whose body is longer than the requested range.
        # Opening the object again raises the real error, for example that it is gone.
        if "INTERNAL_FAILURE" in str(error) and not isinstance(handle, _TarMember):
            filesystem, path = resolve(uri)
            filesystem.open_input_file(path)
        raise


def _open_remote(uri: Uri) -> Any:
    """Opens a URL or an object of a bucket, and returns a handle for range reads."""
    if is_web(uri):
        from . import web  # imported late: few commands need an HTTP client

        return retry(uri, "read", lambda: web.open_file(url_secrets.signed(os.fspath(uri))))
    filesystem, path = resolve(uri)
    return retry(uri, "read", lambda: filesystem.open_input_file(path))


@functools.lru_cache(maxsize=OPEN_HANDLES)
def _remote_handle(scheme: str, path: str, pid: int, settings: Settings) -> Any:
    return connect(scheme, pid, settings).open_input_file(path)


@functools.lru_cache(maxsize=OPEN_HANDLES)
def _local_handle(path: str, inode: int, mtime_ns: int, length: int) -> "_LocalFile":
    """Opens and caches a local file. The other arguments are cache keys, so that a changed file is reopened."""
    return _LocalFile(path)


class _LocalFile:
    """An open local file for reads at given offsets.

    It is closed when it is garbage-collected, so evicting it from the handle cache does not interrupt a read.
    """

    def __init__(self, path: str) -> None:
        self._descriptor = system.open_to_read(path)
        weakref.finalize(self, os.close, self._descriptor).atexit = False  # threads may read until Python ends

    def read_at(self, length: int, offset: int) -> bytes:
        # a read allocates `length` bytes, however short the file is
        length = min(length, max(0, os.fstat(self._descriptor).st_size - offset))
        data = system.read_at(self._descriptor, length, offset)
        while len(data) < length and (more := system.read_at(self._descriptor, length - len(data), offset + len(data))):
            data += more
        return data
