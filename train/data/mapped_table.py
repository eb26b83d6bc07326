"""A table that all processes of a machine share, by mapping one temporary Arrow file into their memory."""

import hashlib
import mmap
import os
import socket
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing import reduction
from pathlib import Path
from typing import Any, BinaryIO

import pyarrow as pa

from ...shared import files
from ...shared.process import system


class MappedTable:
    """A read-only Arrow table that the processes of a machine share through a memory-mapped temporary file.

    A worker process that receives it maps the same file, and copies nothing.
    """

    def __init__(self, key: str, schema: pa.Schema, read_batches: Callable[[], Iterable[pa.RecordBatch]]) -> None:
        """Memory-maps the temporary Arrow file that `key` identifies, and first writes it if it does not exist.

        The first process of a machine writes it from `read_batches`, while the others wait. `key` must change whenever
        the content does. Raises OSError or StorageError if the file cannot be written.
        """
        # Machines may share their temporary folder, but on NFS an open file is lost when another machine deletes it.
        machine_key = os.fsencode(f"{socket.gethostname()}/{key}")
        self._name = f"{hashlib.blake2b(machine_key, digest_size=16).hexdigest()}.arrow"
        with _locked_folder() as folder:
            path = folder / self._name
            if not path.exists():
                files.sweep(folder)
                files.write_whole(path, partial(_write_batches, schema, read_batches()))
            self._map(os.open(path, os.O_RDONLY))

    def unlink(self) -> None:
        """Deletes the file's name. The table stays readable, and its space is freed when its last process ends."""
        with _locked_folder() as folder:
            (folder / self._name).unlink(missing_ok=True)

    def __getstate__(self) -> tuple[str, Any]:
        return self._name, reduction.DupFd(self._descriptor)

    def __setstate__(self, state: tuple[str, Any]) -> None:
        self._name, descriptor = state
        self._map(descriptor.detach())

    def _map(self, descriptor: int) -> None:
        self._descriptor = descriptor
        weakref.finalize(self, os.close, descriptor)
        content = mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ)
        self.table: pa.Table = pa.ipc.open_file(pa.py_buffer(content)).read_all()


def _write_batches(schema: pa.Schema, batches: Iterable[pa.RecordBatch], file: BinaryIO) -> None:
    with pa.ipc.new_file(file, schema) as writer:
        for batch in batches:
            writer.write_batch(batch)


@contextmanager
def _locked_folder() -> Iterator[Path]:
    """Locks this user's folder of memory-mapped tables against other processes, and yields its path.

    It is in the temporary folder, because the home folder of a cluster is often a network disk with a small quota.
    """
    folder = Path(tempfile.gettempdir(), f"worldreel-tables-{os.getuid()}")
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.lstat().st_uid != os.getuid():
        raise PermissionError(f"{folder} belongs to another user")
    with (folder / "lock").open("a") as lock, system.locked(lock.fileno()):
        yield folder
