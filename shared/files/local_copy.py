"""Caches files of buckets on this machine, for libraries that need a disk.

The bucket has the originals, so a copy may be lost. A local path is its own copy, for which nothing is transferred.
"""

import contextlib
import functools
import hashlib
import os
import shutil
from collections.abc import Callable, Collection, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TextIO

from .. import files
from ..errors import InputError, NotFound
from ..process import system
from .paths import AnyPath, BucketPath


def cache_folder() -> Path:
    """Creates and returns worldreel's folder in the user's cache. Unlike in /tmp, nobody else can plant files there."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "worldreel"
    with files.explain_errors(cache, "write"):
        cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    return cache


def local_path_of(path: AnyPath) -> Path:
    """Returns the path in the local cache for a file or folder of a bucket. A local path is returned as it is."""
    if isinstance(path, Path):
        return path
    scheme, key = files.split(path)
    if ".." in key.split("/") or key.startswith("/"):
        raise InputError(f"{path}: has a name that leads out of its folder (with `..` or a leading slash); rename it")
    server = _hash(f"{scheme} {files.settings(scheme).endpoint}")
    return cache_folder() / "buckets" / server / key


def fetch(folder: AnyPath, patterns: Sequence[str] = ("*",)) -> Path:
    """Mirrors the files of a bucket's folder that match `patterns` into the local cache, and returns the local folder.

    Only changed files are downloaded, and matching local files that the bucket lacks are deleted. The patterns `*` and
    `vae/*` include subfolders, but `*.json` does not. A local folder is returned as it is.
    """
    copy = local_path_of(folder)
    if isinstance(folder, BucketPath):
        names = set(_list_matching(folder, patterns))
        for name in set(_list_matching(copy, patterns)) - names:
            files.remove(copy / name)
            files.remove_empty((copy / name).parent, up_to=copy)
        files.for_each(functools.partial(_transfer_if_changed, _download), [str(folder / name) for name in names])
    return copy


def send(folder: AnyPath, patterns: Sequence[str] = ("*",)) -> None:
    """Uploads the local copy of a bucket's folder. Only matching files that are new or changed are sent."""
    if isinstance(folder, BucketPath):
        for name in _list_matching(local_path_of(folder), patterns):
            _transfer_if_changed(_upload, str(folder / name))


@contextlib.contextmanager
def lock_copy(folder: AnyPath) -> Iterator[None]:
    """Locks the local copy of a bucket's folder, so that only one process at a time derives files in it."""
    with _open_transfer_state(local_path_of(folder)) if isinstance(folder, BucketPath) else contextlib.nullcontext():
        yield


@contextlib.contextmanager
def _open_transfer_state(copy: Path) -> Iterator[TextIO]:
    """Opens and locks the sidecar file that notes the size and time of a cached file at its last download or upload."""
    path = cache_folder() / "buckets" / "stamps" / _hash(str(copy))
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a+") as stamps, system.locked(stamps.fileno()):
        stamps.seek(0)
        yield stamps


def _list_matching(folder: AnyPath, patterns: Sequence[str]) -> Iterator[str]:
    """Yields the relative paths of the files below a folder that match any glob pattern. A missing folder has none."""

    def choose(parent: str, names: Collection[str]) -> Collection[str]:
        if parent != str(folder):
            return names
        return [name for name in names if any(fnmatchcase(name.rstrip("/"), glob.split("/")[0]) for glob in patterns)]

    with contextlib.suppress(NotFound):
        for uri, _ in files.list_stamped(folder, choose=choose):
            name = uri.removeprefix(f"{folder}/")
            if any(fnmatchcase(name, pattern) for pattern in patterns):
                yield name


def _transfer_if_changed(transfer: Callable[[str, Path], str], uri: str) -> None:
    """Downloads or uploads a file with `transfer`, unless it and its local copy are unchanged since the last time.

    A file lock makes the ranks of one machine take turns.
    """
    copy = local_path_of(BucketPath(uri))
    with files.explain_errors(copy, "write"), _open_transfer_state(copy) as stamps:
        with contextlib.suppress(NotFound, FileNotFoundError):
            if stamps.read() == f"{_stamp(copy)} {files.identity(uri)}":
                return
        stamps.truncate(0)
        stamps.write(transfer(uri, copy))
        stamps.flush()


def _download(uri: str, copy: Path) -> str:
    """Downloads a file atomically to `copy`, and returns a signature of both files for detecting later changes."""
    identity = files.identity(uri)
    files.sweep(copy.parent)
    with files.open_input(uri) as file:
        files.write_whole(copy, functools.partial(shutil.copyfileobj, file))
    if files.identity(uri) != identity:
        raise InputError(f"{uri}: changed while it was downloaded; run the same command again")
    return f"{_stamp(copy)} {identity}"


def _upload(uri: str, copy: Path) -> str:
    """Uploads the local `copy` to `uri`, and returns a signature of both files for detecting later changes."""
    stamp = _stamp(copy)  # first, because a log may grow meanwhile
    files.upload(copy, uri)
    return f"{stamp} {files.identity(uri)}"


def _stamp(path: Path) -> str:
    status = path.stat()
    return f"{status.st_size} {status.st_mtime_ns}"


def _hash(text: str) -> str:
    return hashlib.blake2b(os.fsencode(text), digest_size=8).hexdigest()
