"""The same functions for local files and buckets: listing, range reads and atomic writes.

For URIs, and the environment variables that configure buckets, see `shared.files.buckets`.

Errors are one sentence that begins with the URI: `NotFound`, an InputError, if there is no such file, and `StorageError` if
storage is unavailable. Transient errors are retried first.
"""

import contextlib
import errno
import functools
import io
import itertools
import os
import re
import shutil
import socket
import tempfile
import threading
import time
import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar
from urllib.parse import unquote, urlsplit

import psutil

from ..errors import InputError, NotFound, StorageError
from ..process import heartbeat, system
from . import addresses, memo
from .buckets import (
    Settings,
    Uri,
    connect,
    explain_errors,
    is_web,
    resolve,
    retry,
    settings,
    split,
    stamp_of_object,
)

if TYPE_CHECKING:
    from pyarrow.fs import FileInfo

READ_AHEAD_BYTES = 1 << 20
"""`open_input` reads this much at once from a bucket, and doubles the amount as long as reads are sequential."""
MAX_READ_AHEAD_BYTES = 16 << 20
OPEN_HANDLES = 128
"""The number of handles that each process keeps open for range reads."""
STALE_SECONDS = 3600.0
"""The age, in seconds since its last change, at which a temporary file of another machine counts as abandoned."""
_REQUESTS = 16
_MAX_COPY_BYTES = 64 << 20
"""The largest object that a server is asked to copy. It is silent meanwhile, so a larger one could outlast any timeout."""
_SEND_BYTES = 80 << 20
"""The bytes of an upload that are under way at once. They are held in memory, and a lock's heartbeat waits behind them."""

T = TypeVar("T")
Choose = Callable[[str, Collection[str]], Collection[str]]
"""A filter for listings. Given a folder and the names in it (those of folders end in a slash), it returns the names to keep."""
OnSkip = Callable[[str, str], None]
"""A callback that gets the URI of each file or folder that a listing skips, and the reason."""

NO_TARGET = "absent"
"""The stamp of a symbolic link whose target does not exist. It is listed like a file, and refused when it is opened."""
_SPECIAL = "special"
"""The stamp of a pipe, socket or device. These are never listed, because opening one may block forever."""

_MEMBER = re.compile(r"(?P<tar>.+\.tar)/[^#]*#(?P<offset>\d+)\+(?P<size>\d+)")
_HIDDEN = re.compile(r"(^|/)\.")
_WILDCARDS = re.compile(r"[*?\[]")
_WILDCARD_OR_LETTER = re.compile(r"\*\*/|\*\*|\[!?[^\]/]+\]|.", re.DOTALL)
_TEMPORARY = re.compile(r"^\..+\.tmp-(?P<host>[^-]+)-(?P<pid>\d+)-\d+$")


def is_remote(uri: Uri) -> bool:
    """True for buckets and URLs, where each read costs a round trip."""
    return split(uri)[0] != "file"


def member(tar: str, name: str, offset: int, size: int) -> str:
    """The URI of a file within a tar, which `open_input` opens: `a.tar/clip.mp4#512+20480`."""
    return f"{tar}/{name}#{offset}+{size}"


def split_member(uri: str) -> tuple[str, int] | None:
    """The tar and the size of a file within a tar; None for other files."""
    within = _MEMBER.fullmatch(uri) if "#" in uri else None
    return None if within is None else (within["tar"], int(within["size"]))


def has_path(uri: Uri) -> bool:
    """Whether other libraries can open the file by its path: it is on a disk, and not within a tar."""
    return not is_remote(uri) and _MEMBER.fullmatch(os.fspath(uri)) is None


def join(folder: Uri, *names: str) -> str:
    """Returns the URI of a name below a folder. If the first name is absolute (a path or a URI), the folder is ignored."""
    if names and (os.path.isabs(names[0]) or "://" in names[0]):
        return "/".join(names)
    return "/".join([os.fspath(folder).rstrip("/"), *names])


def absolute(uri: str) -> str:
    """Returns an absolute local path without `file://`. An address loses its secrets, and can still be read: see `addresses`."""
    if uri.startswith("file://"):
        uri = unquote(urlsplit(uri).path)
    return addresses.remember(uri) if "://" in uri else split(os.path.expanduser(uri))[1]


def exists(uri: Uri) -> bool:
    """Whether there is a file or folder."""
    if is_web(uri):
        with contextlib.suppress(NotFound):
            return size(uri) >= 0
        return False
    return _stat(uri).type.name != "NotFound"


def is_folder(uri: Uri) -> bool:
    return not is_web(uri) and _stat(uri).type.name == "Directory"


def size(uri: Uri) -> int:
    """Returns the size in bytes. Raises NotFound if there is no such file."""
    if is_web(uri):
        return _Ranges(uri).seek(0, os.SEEK_END)
    info = _stat(uri)
    if info.type.name != "File":
        raise NotFound(f"{os.fspath(uri)}: no such file" + (", but a folder" if info.type.name == "Directory" else ""))
    return info.size


def identity(uri: Uri) -> str:
    """Returns a fingerprint of the content: the size, plus the ETag in a bucket. A copy to another folder or machine keeps it."""
    if not is_remote(uri) or is_web(uri):
        return str(size(uri))
    handle = _open_remote(uri)
    etag = {name.lower(): value for name, value in handle.metadata().items()}.get("etag", b"")
    return f"{handle.size()}-{etag.decode().strip(chr(34))}"


def list_files(uri: Uri, suffixes: Collection[str] = ()) -> Iterator[str]:
    """URIs of the files below a folder, sorted; of a file itself; or of all files that match a pattern with * ? [ ] **.

    Suffixes (`.mp4`) match in upper and lower case. Names that begin with a dot are skipped. Local files are returned as paths.
    Folders are listed when they are reached, so memory holds the names of one folder at each depth and never the whole tree. (On s3
    a name takes 0.7 kB, because pyarrow lists a folder at once. On gs pyarrow lists the whole tree at once.)
    """
    return (found for found, _ in list_stamped(uri, suffixes))


def list_stamped(
    uri: Uri, suffixes: Collection[str] = (), choose: Choose | None = None, on_skip: OnSkip = lambda uri, reason: None
) -> Iterator[tuple[str, str]]:
    """Like `list_files`, with the stamp of each file if the listing gives it for free, and otherwise ""; see `stamps`."""
    if is_web(uri):  # a server cannot be listed, and a question mark is no wildcard
        if _has_suffix(urlsplit(os.fspath(uri)).path, suffixes):
            yield os.fspath(uri), ""
        return
    path = split(uri)[1]
    text = path if os.fspath(uri).startswith("file://") else os.fspath(uri).rstrip("/") or "/"
    if _WILDCARDS.search(text) and not exists(text):
        yield from _match(text, suffixes, choose, on_skip)
        return
    info = _stat(text)
    if info.type.name == "NotFound":
        _refuse_broken_link(text)
        raise NotFound(f"{text}: no such file or folder")
    if info.type.name == "File":
        if _has_suffix(info.base_name, suffixes):
            yield text, ""
        return
    yield from _walk(text, suffixes, choose, on_skip)


def list_folder(uri: Uri) -> list[str]:
    """Sorted names in one folder. Names of folders end in a slash, hidden ones are skipped."""
    return list(list_stamps(uri))


def list_stamps(uri: Uri) -> dict[str, str]:
    """The names of `list_folder`. Each file in a bucket has its stamp, and everything else ""."""
    stamps = _list_names(os.fspath(uri).rstrip("/") or "/")
    return {name: stamp for name, stamp in stamps.items() if stamp != _SPECIAL and not _HIDDEN.search(name)}


def sizes(folder: Uri) -> dict[str, int]:
    """Bytes of each file in one folder, by name; empty if there is no such folder. Hidden files are skipped."""
    from pyarrow import fs

    filesystem, path = resolve(folder)
    selector = fs.FileSelector(path, allow_not_found=True)
    infos = retry(folder, "list", lambda: filesystem.get_file_info(selector))
    return {i.base_name: i.size for i in infos if i.type == fs.FileType.File and not _HIDDEN.search(i.base_name)}


def printable(uri: Uri) -> str:
    """The URI as valid text: bytes of a file name that are not UTF-8 become `\\xff`."""
    return os.fsencode(uri).decode(errors="backslashreplace")


def open_input(uri: Uri) -> io.BufferedReader:
    """Opens a file for reading and seeking. From buckets and tars it is read in ranges of READ_AHEAD_BYTES."""
    if has_path(uri):
        _refuse_broken_link(split(uri)[1])
        with explain_errors(uri, "read"):
            return open(split(uri)[1], "rb")
    content = memo.content(uri, lambda: _Ranges(uri).readall())
    if content is not None:
        return io.BufferedReader(io.BytesIO(content))
    return io.BufferedReader(_Ranges(uri), READ_AHEAD_BYTES)


def read_bytes(uri: Uri) -> bytes:
    """The whole file."""
    with explain_errors(uri, "read"), open_input(uri) as file:
        return file.read()


def read_range(uri: Uri, offset: int, length: int) -> bytes:
    """Bytes [offset, offset + length), through a handle that stays open. Safe to call from several threads.

    Use it for files that are written once: if another process replaces an object in a bucket, the handle keeps the old size. Raises
    InputError if the file is shorter: it is truncated, or the offsets are those of another file.
    """
    data = read_up_to(uri, offset, length)
    if len(data) != length:
        raise InputError(f"{os.fspath(uri)}: ends after {len(data)} of {length} bytes at {offset}")
    return data


def read_up_to(uri: Uri, offset: int, length: int) -> bytes:
    """Like `read_range`, but returns fewer bytes if the file is shorter."""
    return retry(uri, "read", lambda: _read_at(uri, offset, length))


def write_whole(uri: Uri, content: bytes | Callable[[BinaryIO], None]) -> None:
    """Writes a file atomically: it is complete or absent, even if the writer is killed. Creates folders as needed.

    Locally it writes a temporary file beside it, syncs and renames it. In a bucket, the object appears when its upload
    is complete; if `content` is a function, it writes to a local temporary file first.
    """
    if is_remote(uri):
        _write_remote(uri, content)
    else:
        with explain_errors(uri, "write"):
            _write_local(split(uri)[1], content)


def upload(path: Uri, to: Uri) -> None:
    """Copies a local file to a bucket, where it appears when it is complete."""
    import pyarrow as pa

    with pa.memory_map(os.fspath(path)) as file:
        buffer = file.read_buffer()
        retry(to, "write", lambda: _send(to, buffer))


def open_to_readers(folder: Path) -> None:
    """Gives weight files the permissions of their folder, because safetensors writes files that only their owner can read."""
    for path in folder.rglob("*.safetensors"):
        path.chmod(path.parent.stat().st_mode & 0o666)


def move(uri: Uri, to: Uri) -> None:
    """Moves a file within a disk or a bucket, and replaces `to` atomically. After a kill it may be in both places."""
    if not is_remote(uri):
        with explain_errors(to, "write"):
            os.makedirs(folder := os.path.dirname(split(to)[1]), exist_ok=True)
            os.replace(split(uri)[1], split(to)[1])
            _sync(folder)
        return
    if size(uri) < _MAX_COPY_BYTES:
        filesystem, path = resolve(uri)
        retry(to, "write", lambda: filesystem.copy_file(path, resolve(to)[1]))
        _forget(to)
    else:
        with open_input(uri) as file:
            write_whole(to, functools.partial(shutil.copyfileobj, file))
    remove(uri)


def for_each(action: Callable[[str], T], uris: Collection[str]) -> list[T]:
    """Calls a function for many files. In a bucket it sends several requests at once, because each costs a round trip."""
    if len(uris) < 2 or not is_remote(next(iter(uris))):
        return [action(uri) for uri in uris]
    with ThreadPoolExecutor(_REQUESTS) as requests:
        return list(requests.map(action, uris))


def sync(uri: Uri) -> None:
    """Waits until a local file that a library has written is on the disk, and its name too."""
    if not is_remote(uri):
        with explain_errors(uri, "write"):
            _sync(split(uri)[1])
            _sync(os.path.dirname(split(uri)[1]))


def remove_empty(folder: Uri, *, up_to: Uri) -> None:
    """Removes a local folder if it is empty, and then those above it that are below `up_to`."""
    if not is_remote(folder):
        path = Path(split(folder)[1])
        with contextlib.suppress(OSError):
            for each in itertools.takewhile(Path(up_to).__ne__, (path, *path.parents)):
                each.rmdir()


def remove(uri: Uri) -> None:
    """Removes a file if it exists."""
    filesystem, path = resolve(uri)

    def delete() -> None:
        with contextlib.suppress(FileNotFoundError):
            filesystem.delete_file(path)

    if split(uri)[0] == "s3" or exists(uri):  # on S3, pyarrow asks by itself
        retry(uri, "remove", delete)
        _forget(uri)


def remove_folder(uri: Uri) -> None:
    """Removes a folder and its contents if it exists."""
    filesystem, path = resolve(uri)

    def delete() -> None:
        with contextlib.suppress(FileNotFoundError):
            if filesystem.type_name == "gcs":  # pyarrow misses folders that are not objects themselves
                for name in _list_google(os.fspath(uri)):
                    filesystem.delete_file(f"{path}/{name}")
            else:
                filesystem.delete_dir(path)

    if exists(uri):
        retry(uri, "remove", delete)
    _forget(uri)


def remove_folder_if_empty(uri: Uri) -> None:
    """Removes a folder that holds no file, not even a hidden one."""
    if not is_remote(uri):
        remove_empty(uri, up_to=os.path.dirname(split(uri)[1]))
    elif is_folder(uri) and not any(stamp for _, stamp in _list_remote(os.fspath(uri), recursive=True)):
        remove_folder(uri)


def check_writable(folder: Uri) -> None:
    """Writes, reads and removes a small file. Raises InputError or StorageError with the reason if that fails."""
    probe = join(folder, f"worldreel-write-check-{socket.gethostname()}-{os.getpid()}")
    content = os.urandom(64)
    try:
        write_whole(probe, content)
        content_read = read_bytes(probe)
        remove(probe)
    except (InputError, StorageError) as error:  # name the folder instead of the small file
        raise type(error)(str(error).replace(os.fspath(probe), os.fspath(folder), 1)) from None
    if content_read != content:
        raise InputError(
            f"{os.fspath(folder)}: returned other bytes than were written; "
            "some servers need AWS_REQUEST_CHECKSUM_CALCULATION=when_required"
        )


def sweep(folder: Uri) -> int:
    """Removes temporary files that killed writers left in a local folder, and returns how many."""
    scheme, path = split(folder)
    if scheme != "file" or not os.path.isdir(path):
        return 0
    abandoned = [entry.path for entry in os.scandir(path) if _is_abandoned(entry)]
    for temporary in abandoned:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
    return len(abandoned)


def scratch_folder() -> "tempfile.TemporaryDirectory[str]":
    """A temporary folder on this machine. If its process is killed while it uses it, `sweep_scratch` removes it."""
    return tempfile.TemporaryDirectory(prefix=_scratch_prefix(os.getpid()))


def sweep_scratch(pid: int) -> None:
    """Removes the temporary files and folders that a killed process of this machine left."""
    for entry in os.scandir(tempfile.gettempdir()):
        if entry.name.startswith(_scratch_prefix(pid)):
            if entry.is_dir():
                shutil.rmtree(entry.path, ignore_errors=True)
            else:
                Path(entry.path).unlink(missing_ok=True)


def _scratch_prefix(pid: int) -> str:
    return f"worldreel-{pid}-"


class _Member:
    """A file within a tar, with the methods of an open file of pyarrow."""

    def __init__(self, tar: str, offset: int, size: int) -> None:
        self._tar = tar
        self._offset = offset
        self._size = size

    def size(self) -> int:
        return self._size

    def read_at(self, length: int, offset: int) -> bytes:
        return read_range(self._tar, self._offset + offset, length)


class _Ranges(io.RawIOBase):
    """A file in a bucket or in a tar as a seekable stream."""

    def __init__(self, uri: Uri) -> None:
        within = _MEMBER.fullmatch(os.fspath(uri))
        handle = _Member(within["tar"], int(within["offset"]), int(within["size"])) if within else _open_remote(uri)
        self._uri = uri
        self._handle = handle
        self._position = 0
        self._size = self._handle.size()
        self._ahead, self._ahead_from = b"", 0
        """The read-ahead buffer, and its offset in the file."""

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
        data = retry(self._uri, "read", lambda: _read_part(self._handle, self._position, length))
        self._position += len(data)
        return data

    def readinto(self, buffer: Any) -> int:
        start = self._position - self._ahead_from
        if not 0 <= start < len(self._ahead):
            ahead = min(2 * len(self._ahead), MAX_READ_AHEAD_BYTES) if start == len(self._ahead) else 0
            length = max(len(buffer), ahead)
            self._ahead = retry(self._uri, "read", lambda: _read_part(self._handle, self._position, length))
            self._ahead_from = self._position
            start = 0
        data = self._ahead[start : start + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)


def _stat(uri: Uri) -> "FileInfo":
    """Returns file information. For a file within a tar, it is that of the tar."""
    within = _MEMBER.fullmatch(os.fspath(uri))
    filesystem, path = resolve(within["tar"] if within else uri)
    return memo.stat(uri) or retry(uri, "read", lambda: filesystem.get_file_info(path))


def _refuse_broken_link(path: str) -> None:
    if os.path.islink(path) and _has_no_target(path):
        advice = "mount its disk, finish its download or remove the link"
        raise NotFound(f"{path}: is a link to {os.readlink(path)}, which does not exist; {advice}")


def _has_no_target(link: str) -> bool:
    """True also for links that form a loop. A target that may not be read is trouble with storage instead."""
    try:
        os.stat(link)
    except OSError as error:
        return error.errno in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
    return False


def _walk(folder: str, suffixes: Collection[str], choose: Choose | None, on_skip: OnSkip) -> Iterator[tuple[str, str]]:
    """The files below a folder with their stamps, in the order of their paths."""
    list_names = _list_google_tree(folder).__getitem__ if split(folder)[0] == "gs" else _list_names

    def walk(folder: str, ancestors: tuple[str, ...]) -> Iterator[tuple[str, str]]:
        real = folder if is_remote(folder) else os.path.realpath(split(folder)[1])
        if real in ancestors:
            on_skip(folder, "a link back to a folder above it")
            return
        stamps = list_names(folder)
        for name in sorted(choose(folder, stamps) if choose else stamps):
            uri = f"{folder.rstrip('/')}/{name}"
            if _HIDDEN.search(name):
                on_skip(uri.rstrip("/"), "hidden, because the name begins with a dot")
            elif stamps[name] == _SPECIAL:
                on_skip(uri, "a pipe, socket or device, expected a file")
            elif name.endswith("/"):
                yield from walk(uri[:-1], (*ancestors, real))
            elif _has_suffix(name, suffixes):
                yield uri, stamps[name]

    return walk(folder, ())


def _list_names(folder: str) -> dict[str, str]:
    """Stamps by name, sorted. Names of folders end in a slash, so that files are listed in the order of their whole paths."""
    if split(folder)[0] == "gs":
        stamps = _list_google_tree(folder)[folder]
    elif is_remote(folder):
        stamps = _list_s3(folder)
    else:
        with explain_errors(folder, "list"), os.scandir(split(folder)[1]) as entries:
            stamps = dict(map(_name_and_stamp, entries))
    return {name: stamps[name] for name in sorted(stamps) if name}


def _name_and_stamp(entry: "os.DirEntry[str]") -> tuple[str, str]:
    if entry.is_symlink() and _has_no_target(entry.path):
        return entry.name, NO_TARGET
    return (f"{entry.name}/", "") if entry.is_dir() else (entry.name, "" if entry.is_file() else _SPECIAL)


def _list_s3(folder: str) -> dict[str, str]:
    """Stamps by name. Keys with an empty name between two slashes are among them as "/file", to be refused by name when they are
    opened: pyarrow lists them only with the whole tree, and otherwise the folder itself in their place."""
    stamps = {name if stamp else f"{name}/": stamp for name, stamp in _list_remote(folder, recursive=False)}
    if stamps.pop("/", None) is not None:
        stamps |= {name: stamp for name, stamp in _list_remote(folder, recursive=True) if stamp and name[:1] == "/"}
    return stamps


def _list_google(folder: str) -> dict[str, str]:
    """The stamps of all files below a folder, by path: pyarrow misses folders that are not objects themselves."""
    found = _list_remote(folder, recursive=True)
    return {name: stamp for name, stamp in found if stamp and name and not name.endswith("/")}


def _list_google_tree(root: str) -> dict[str, dict[str, str]]:
    """What `_list_names` gives for a folder and for each one below it, from one listing."""
    tree: dict[str, dict[str, str]] = defaultdict(dict)
    for path, stamp in _list_google(root).items():
        *parents, name = re.split(r"(?<=[^/])/", path)
        folder = root
        for parent in parents:
            tree[folder][f"{parent}/"] = ""
            folder = f"{folder}/{parent}"
        tree[folder][name] = stamp
    return tree


def _list_remote(folder: str, *, recursive: bool) -> Iterator[tuple[str, str]]:
    """Paths relative to a folder of a bucket ("" for the folder itself), and their stamps ("" for folders)."""
    from pyarrow import fs

    filesystem, path = resolve(folder)
    selector = fs.FileSelector(path, recursive=recursive)
    remembered = None if recursive else memo.listing(folder)
    for info in remembered or retry(folder, "list", lambda: filesystem.get_file_info(selector)):
        yield info.path[len(path) + 1 :], "" if info.type == fs.FileType.Directory else stamp_of_object(info)


def _match(
    pattern: str, suffixes: Collection[str], choose: Choose | None, on_skip: OnSkip
) -> Iterator[tuple[str, str]]:
    parts = pattern.split("/")
    fixed = next(i for i, part in enumerate(parts) if _WILDCARDS.search(part))
    base = "/".join(parts[:fixed]) or ("/" if fixed else ".")
    if not exists(base):
        raise NotFound(f"{pattern}: no such folder as {base}")
    prefix = len(base.rstrip("/")) + 1
    regex = re.compile(_WILDCARD_OR_LETTER.sub(_to_regex, "/".join(parts[fixed:])), re.DOTALL)
    enters_folders = fixed < len(parts) - 1

    def skip_if_matching(uri: str, reason: str) -> None:
        if regex.fullmatch(uri[prefix:]):
            on_skip(uri, reason)

    for uri, stamp in _walk(base, (), choose, skip_if_matching):
        if regex.fullmatch(uri[prefix:]) and _has_suffix(uri, suffixes):
            yield uri if fixed else uri.removeprefix("./"), stamp
        elif stamp == NO_TARGET and enters_folders:
            on_skip(uri, "a link without a target, which may be a folder on a disk that is not mounted")


def _to_regex(match: re.Match[str]) -> str:
    """`**` matches any number of folders; other wildcards match within one name."""
    part = match[0]
    if part[0] == "[" and part[1:]:
        letters = part[1:-1].replace("\\", r"\\").replace("^", r"\^")
        return f"[^/{letters[1:]}]" if letters[0] == "!" else f"[{letters}]"
    return {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}.get(part) or re.escape(part)


def _has_suffix(name: str, suffixes: Collection[str]) -> bool:
    return not suffixes or name.lower().endswith(tuple(suffix.lower() for suffix in suffixes))


def _read_at(uri: Uri, offset: int, length: int) -> bytes:
    scheme, path = split(uri)
    if is_web(uri):
        return _read_part(_open_remote(uri), offset, length)
    if scheme != "file":
        return _read_part(_remote_handle(scheme, path, os.getpid(), settings(scheme)), offset, length)
    stat = os.stat(path)
    return _local_handle(path, stat.st_ino, stat.st_mtime_ns, stat.st_size).read_at(length, offset)


def _read_part(handle: Any, offset: int, length: int) -> bytes:
    length = min(length, handle.size() - offset)
    return handle.read_at(length, offset) if length > 0 else b""  # some servers refuse an empty range


def _open_remote(uri: Uri) -> Any:
    if is_web(uri):
        from . import web  # imported late: few commands need an HTTP client

        return retry(uri, "read", lambda: web.open_file(addresses.signed(os.fspath(uri))))
    filesystem, path = resolve(uri)
    return retry(uri, "read", lambda: filesystem.open_input_file(path))


@functools.lru_cache(maxsize=OPEN_HANDLES)
def _remote_handle(scheme: str, path: str, pid: int, settings: Settings) -> Any:
    return connect(scheme, pid, settings).open_input_file(path)


@functools.lru_cache(maxsize=OPEN_HANDLES)
def _local_handle(path: str, inode: int, mtime_ns: int, length: int) -> "_LocalFile":
    return _LocalFile(path)


class _LocalFile:
    """An open file. It is closed when nobody uses it any more, so dropping it from the cache does not interrupt a read."""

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


def _write_local(path: str, content: bytes | Callable[[BinaryIO], None]) -> None:
    folder, name = os.path.split(path)
    os.makedirs(folder, exist_ok=True)
    temporary = os.path.join(folder, f".{name}.tmp-{_host()}-{os.getpid()}-{threading.get_ident()}")
    try:
        with open(temporary, "wb") as file:
            if callable(content):
                content(file)
            else:
                file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        raise
    _sync(folder)


def _sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _write_remote(uri: Uri, content: bytes | Callable[[BinaryIO], None]) -> None:
    if callable(content):
        with tempfile.NamedTemporaryFile(prefix=_scratch_prefix(os.getpid())) as file:
            with explain_errors(file.name, "write"):
                content(file)  # pyright: ignore[reportArgumentType]
                file.flush()
            upload(file.name, uri)
    else:
        retry(uri, "write", lambda: _send(uri, content))


def _send(uri: Uri, content: Any) -> None:
    filesystem, path = resolve(uri)

    def write() -> None:
        with filesystem.open_output_stream(path, compression=None) as stream:
            stream.write(content[:_SEND_BYTES])
            for start in range(_SEND_BYTES, len(content), _SEND_BYTES):
                stream.flush()
                heartbeat.move_on()
                stream.write(content[start : start + _SEND_BYTES])

    if len(content) <= _SEND_BYTES:
        write()
    else:
        # Signals reach only the main thread. Between two writes, one would close the stream and publish half of the object.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(write).result()
    _forget(uri)


def _forget(uri: Uri) -> None:
    """Drops what this process knows of a file or folder that it has changed."""
    _remote_handle.cache_clear()
    memo.forget(uri)


def _is_abandoned(entry: "os.DirEntry[str]") -> bool:
    match = _TEMPORARY.match(entry.name)
    if match is None:
        return False
    try:
        if match["host"] == _host() and not psutil.pid_exists(int(match["pid"])):
            return True
        return time.time() - entry.stat().st_mtime > STALE_SECONDS
    except FileNotFoundError:
        return False


def _host() -> str:
    return re.sub(r"[^A-Za-z0-9]", "", socket.gethostname()) or "host"
