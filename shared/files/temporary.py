"""Names temporary files after their process, so that those of a killed one can be removed."""

import contextlib
import os
import re
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from ..errors import StorageError
from .buckets import Uri, split

STALE_SECONDS = 3600.0
"""A temporary file that has not changed for this long counts as abandoned, whichever process wrote it."""
_TEMPORARY = re.compile(r"^\..+\.tmp-(?P<host>[^-]+)-(?P<pid>\d+)-\d+$")


def name_for(name: str) -> str:
    """Returns the temporary name under which this thread writes a file until it is complete."""
    return f".{name}.tmp-{_host()}-{os.getpid()}-{threading.get_ident()}"


def sweep(folder: Uri) -> None:
    """Removes the temporary files of unfinished atomic writes from a local folder.

    A file is removed only if its writer has died, or has not touched it for `STALE_SECONDS`.
    """
    scheme, path = split(folder)
    if scheme != "file" or not os.path.isdir(path):
        return
    abandoned = [entry.path for entry in os.scandir(path) if _is_abandoned(entry)]
    for temporary in abandoned:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)


def scratch_folder() -> "tempfile.TemporaryDirectory[str]":
    """Creates a local temporary folder, which `sweep_scratch` can remove if this process is killed."""
    return tempfile.TemporaryDirectory(prefix=scratch_prefix(os.getpid()))


@contextlib.contextmanager
def explain_scratch_errors() -> Iterator[None]:
    """Converts an OSError of writing a temporary file to a `StorageError` that names the temporary folder."""
    try:
        yield
    except OSError as error:
        problem = f"cannot write a temporary file there: {error.strerror}"
        raise StorageError(f"{tempfile.gettempdir()}: {problem}. Set TMPDIR to a folder with more room.") from None


def sweep_scratch(pid: int) -> None:
    """Removes the temporary files and folders that a killed process of this machine left."""
    for entry in os.scandir(tempfile.gettempdir()):
        if entry.name.startswith(scratch_prefix(pid)):
            if entry.is_dir():
                shutil.rmtree(entry.path, ignore_errors=True)
            else:
                Path(entry.path).unlink(missing_ok=True)


def scratch_prefix(pid: int) -> str:
    return f"worldreel-{pid}-"


def _is_abandoned(entry: "os.DirEntry[str]") -> bool:
    """Tells whether an entry is a temporary file whose writer has died, or has not touched it for `STALE_SECONDS`."""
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
