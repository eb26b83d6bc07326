"""Writes, moves and removes files, so that a killed process leaves none half-written."""

import contextlib
import functools
import itertools
import os
import shutil
import socket
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

from ..errors import InputError, StorageError
from ..process import heartbeat
from . import temporary
from .buckets import Uri, explain_errors, resolve, retry, split
from .listing import list_tree
from .reading import exists, forget, is_folder, open_input, read_bytes, size
from .uris import is_remote, join

_MAX_COPY_BYTES = 64 << 20
"""The size limit of server-side copies. A server sends nothing while it copies, so a larger copy could time out."""
_SEND_BYTES = 80 << 20
"""The chunk size of uploads. A chunk is held in memory, and delays a lock's heartbeat while it is sent."""


def write_whole(uri: Uri, content: bytes | Callable[[BinaryIO], None], *, is_secret: bool = False) -> None:
    """Writes a file atomically: it is complete or absent, even if the writer is killed. Creates folders as needed.

    Locally it writes a temporary file beside it, syncs and renames it. In a bucket, the object appears when its upload
    is complete; if `content` is a function, it writes to a local temporary file first. With `is_secret`, only its
    owner may read a local file.
    """
    if is_remote(uri):
        _write_remote(uri, content)
    else:
        with explain_errors(uri, "write"):
            _write_local(split(uri)[1], content, 0o600 if is_secret else 0o666)


def upload(path: Uri, to: Uri) -> None:
    """Copies a local file to a bucket, where it appears when it is complete."""
    import pyarrow as pa

    with pa.memory_map(os.fspath(path)) as file:
        buffer = file.read_buffer()
        retry(to, "write", lambda: _send(to, buffer))


def make_weights_readable(folder: Path) -> None:
    """Gives weight files their folder's permissions, because safetensors makes them readable only by their owner."""
    for path in folder.rglob("*.safetensors"):
        path.chmod(path.parent.stat().st_mode & 0o666)


def move(uri: Uri, to: Uri) -> None:
    """Moves a file within a disk or a bucket, and replaces `to` atomically. After a kill it may be in both places."""
    if not is_remote(uri):
        with explain_errors(to, "write"):
            folder = os.path.dirname(split(to)[1])
            os.makedirs(folder, exist_ok=True)
            os.replace(split(uri)[1], split(to)[1])
            _sync(folder)
        return

    # A bucket cannot rename, so the object is copied and then deleted.
    if size(uri) < _MAX_COPY_BYTES:
        filesystem, path = resolve(uri)
        retry(to, "write", lambda: filesystem.copy_file(path, resolve(to)[1]))
        forget(to)
    else:
        with open_input(uri) as file:
            write_whole(to, functools.partial(shutil.copyfileobj, file))
    remove(uri)


def sync(uri: Uri) -> None:
    """Flushes a local file that a library has written to the disk, together with its folder entry."""
    if not is_remote(uri):
        with explain_errors(uri, "write"):
            _sync(split(uri)[1])
            _sync(os.path.dirname(split(uri)[1]))


def remove_empty(folder: Uri, *, up_to: Uri) -> None:
    """Removes a local folder if it is empty, and then its empty parents, stopping before `up_to`."""
    if not is_remote(folder):
        path = Path(split(folder)[1])
        with contextlib.suppress(OSError):
            for candidate in itertools.takewhile(Path(up_to).__ne__, (path, *path.parents)):
                candidate.rmdir()


def remove(uri: Uri) -> None:
    """Removes a file if it exists."""
    filesystem, path = resolve(uri)

    def delete() -> None:
        with contextlib.suppress(FileNotFoundError):
            filesystem.delete_file(path)

    if split(uri)[0] == "s3" or exists(uri):  # on S3, pyarrow itself checks that the file exists
        retry(uri, "remove", delete)
        forget(uri)


def remove_folder(uri: Uri) -> None:
    """Removes a folder and its contents if it exists."""
    filesystem, path = resolve(uri)

    def delete() -> None:
        with contextlib.suppress(FileNotFoundError):
            if filesystem.type_name == "gcs":  # pyarrow misses folders that are not objects themselves
                for name in list_tree(os.fspath(uri)):
                    filesystem.delete_file(f"{path}/{name}")
            else:
                filesystem.delete_dir(path)

    if exists(uri):
        retry(uri, "remove", delete)
    forget(uri)


def remove_folder_if_empty(uri: Uri) -> None:
    """Removes a folder that holds no file, not even a hidden one."""
    if not is_remote(uri):
        remove_empty(uri, up_to=os.path.dirname(split(uri)[1]))
    elif is_folder(uri) and not list_tree(os.fspath(uri)):
        remove_folder(uri)


def check_writable(folder: Uri) -> None:
    """Checks that a folder is writable by writing, reading and removing a small file.

    Raises InputError or StorageError with the reason if that fails.
    """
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
            f"{os.fspath(folder)}: a test file came back with other bytes than were written; "
            "some S3 servers need the environment variable AWS_REQUEST_CHECKSUM_CALCULATION=when_required"
        )


def _write_local(path: str, content: bytes | Callable[[BinaryIO], None], mode: int) -> None:
    """Writes a local file atomically, by syncing a temporary file and renaming it."""
    folder, name = os.path.split(path)
    os.makedirs(folder, exist_ok=True)
    temporary_path = os.path.join(folder, temporary.name_for(name))

    try:
        with open(temporary_path, "wb", opener=functools.partial(os.open, mode=mode)) as file:
            if callable(content):
                content(file)
            else:
                file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary_path, path)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(temporary_path)
        raise
    _sync(folder)


def _sync(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _write_remote(uri: Uri, content: bytes | Callable[[BinaryIO], None]) -> None:
    """Writes an object to a bucket. If `content` is a function, it first writes to a local temporary file."""
    if callable(content):
        with tempfile.NamedTemporaryFile(prefix=temporary.scratch_prefix(os.getpid())) as file:
            with explain_errors(file.name, "write"):
                content(file)  # pyright: ignore[reportArgumentType]
                file.flush()
            upload(file.name, uri)
    else:
        retry(uri, "write", lambda: _send(uri, content))


def _send(uri: Uri, content: Any) -> None:
    """Makes one attempt to upload a buffer to a bucket, in chunks that limit the memory in use."""
    filesystem, path = resolve(uri)

    def write() -> None:
        with filesystem.open_output_stream(path, compression=None) as stream:
            stream.write(content[:_SEND_BYTES])
            for start in range(_SEND_BYTES, len(content), _SEND_BYTES):
                stream.flush()
                heartbeat.report_progress()
                stream.write(content[start : start + _SEND_BYTES])

    if len(content) <= _SEND_BYTES:
        write()
    else:
        # A signal between two writes would close the stream, and so publish half of the object.
        # Another thread is safe from that, because only the main thread handles signals.
        with ThreadPoolExecutor(1) as thread:
            thread.submit(write).result()
    forget(uri)
