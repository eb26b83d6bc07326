"""A lock on a folder, so that it has one writer at a time: commands take it through `shared.output`.

On a disk it is a `flock` on the file `lock`, taken by `filelock`. The kernel frees it when the process ends, however it
ends, and forked children do not keep it. On a network disk that does not pass `flock` on to other machines, it works
among the processes of one machine.

Buckets, and file systems such as Lustre by default, have no `flock`, and that of a mounted bucket reaches no other
machine. There each writer has a file `lock.HOST-PID-...`, which it rewrites every few seconds (a heartbeat). It first
writes its own file, then looks for others, so that of two writers that start at once at least one sees the other.
Clocks are not compared: the writer of a file that changes is alive. If a file does not change for `STALE_SECONDS`, its
writer is dead, and the file is removed.
"""

import contextlib
import errno
import json
import os
import random
import socket
import threading
import time
from typing import Any

from .. import files
from ..errors import InputError
from ..process import system
from . import memo, mounts, stamps

HEARTBEAT_SECONDS = 10.0
LATE_SECONDS = 30.0
"""The age of the last successful heartbeat, in seconds, above which `check` makes sure that nobody has taken over."""
STALE_SECONDS = 60.0
"""The time without a heartbeat, in seconds, after which other writers consider a writer dead."""
_POLL_SECONDS = 1.0
_FLOCK_SECONDS = 1.0
"""How long a writer waits for a `flock`, which `is_locked` may be holding for a moment."""
_NO_FLOCK = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EINVAL, 524)
"""The errors of file systems without `flock`. 524 is Linux's own ENOTSUPP."""
_OBJECT_BYTES = 1000
"""The fixed size of a heartbeat file. A reader may fetch the size before an update, and the content after it."""


class Locked(InputError):
    """Another process holds the lock of a folder."""


class Lock:
    """A context manager that gives one process exclusive write access to a folder on a disk or in a bucket.

    It uses `flock` where that works, and heartbeat files elsewhere. The lock files are kept in the folder `place`, by
    default the locked folder itself. Entering raises InputError if another process holds the lock.
    """

    def __init__(self, folder: files.Uri, place: str = "") -> None:
        self._folder = os.fspath(folder)
        self._place = place or os.fspath(folder)

    def __enter__(self) -> "Lock":
        self._lock = _DiskLock(self._folder, self._place)
        if files.is_remote(self._place) or mounts.is_mounted(self._place) or not self._lock.acquire():
            self._lock = _HeartbeatLock(self._folder, self._place)
            self._lock.acquire()
        memo.forget()  # the last holder may have changed the folder
        return self

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def check(self) -> None:
        """Raises InputError if another writer has taken over the lock. Call it before every important write."""
        self._lock.check()


def is_locked(place: files.Uri) -> bool:
    """Tells whether any process holds the lock whose files are in the folder `place`.

    A process on another machine counts while its heartbeat is recent.
    """
    if not files.is_remote(place) and system.has_exclusive_lock(files.join(place, "lock")):
        return True
    return any(map(_is_alive, _list_locks(place)))


def _is_alive(uri: str) -> bool:
    """Estimates, without waiting, whether the process that writes a lock's heartbeat file is still running.

    For a process on another machine, this relies on two clocks, so do not use the result to take over a lock.
    """
    holder = _read_heartbeat(uri)
    if holder is None:
        return False
    is_running = _is_running(holder)
    if is_running is not None:
        return is_running
    return not stamps.is_older(stamps.read(uri), time.time() - 2 * STALE_SECONDS)


def _make_locked_error(folder: str, holder: dict[str, Any]) -> Locked:
    where = "" if holder.get("host") == socket.gethostname() else f" on {holder.get('host')}"
    process = f" (process {holder.get('pid')}{where})" if holder else ""
    return Locked(f"{folder}: another command is at work here{process}; wait for it, or end it")


class _DiskLock:
    """Locks a folder with `flock` on a lock file. The kernel releases the lock if the process dies."""

    def __init__(self, folder: str, place: str) -> None:
        self._folder = folder
        self._path = files.join(files.split(place)[1], "lock")

    def acquire(self) -> bool:
        """Takes the lock. Returns False if the file system has no `flock`, and raises InputError if it is taken."""
        import filelock  # imported late: only commands that write need it

        if system.has_exclusive_lock(self._path):  # a writer is not waited for
            raise _make_locked_error(self._folder, {})

        self._lock = filelock.FileLock(self._path, _FLOCK_SECONDS, thread_local=False, fallback_to_soft=False)
        with files.explain_errors(self._folder, "write"):
            try:
                self._lock.acquire()
            except filelock.Timeout:
                raise _make_locked_error(self._folder, {}) from None
            except OSError as error:
                if error.errno not in _NO_FLOCK:
                    raise
                self.release()
                return False
        return True

    def check(self) -> None:
        pass

    def release(self) -> None:
        # The file is deleted while it is locked, so a writer that has already opened it notices and starts again.
        with contextlib.suppress(OSError):
            os.unlink(self._path)
        self._lock.release()


class _HeartbeatLock:
    """Locks a folder without `flock`, for example in a bucket. Each writer keeps rewriting a file of its own."""

    def __init__(self, folder: str, place: str) -> None:
        self._folder = folder
        self._place = place
        self._content = _this_process() | {"holds": False, "heartbeats": 0}
        """The content of this writer's heartbeat file."""
        name = f"lock.{socket.gethostname()}-{os.getpid()}-{time.time_ns():x}"
        self._uri = files.join(place, name)
        self._last_heartbeat = 0.0
        """The time of the last successful heartbeat."""
        self._released = threading.Event()
        self._writing = threading.Lock()

    def acquire(self) -> None:
        """Takes the lock by writing a heartbeat file, and raises InputError if another writer's heartbeat is alive.

        A background thread keeps rewriting the file. The file of a dead writer on another machine delays this call by
        `STALE_SECONDS`. If two writers start at once, each withdraws and tries once more after a random delay.
        """
        self._send_heartbeat()
        threading.Thread(target=self._send_heartbeats, name="heartbeat", daemon=True).start()

        try:
            for last_try in (False, True):
                others = (uri for uri in _list_locks(self._place) if uri != self._uri)
                rival = next(filter(None, map(self._wait_for_heartbeat, others)), None)
                if rival is None:
                    self._content["holds"] = True
                    self._send_heartbeat()
                    return
                if last_try or rival["holds"]:
                    raise _make_locked_error(self._folder, rival)

                with self._writing:
                    files.remove(self._uri)
                    time.sleep(random.uniform(0.5, 3.0))
                self._send_heartbeat()
        except BaseException:
            self.release()
            raise

    def check(self) -> None:
        """Renews an overdue heartbeat, or raises InputError if another writer has taken over the lock meanwhile."""
        if time.monotonic() - self._last_heartbeat > LATE_SECONDS:
            if not files.exists(self._uri):
                raise InputError(
                    f"{self._folder}: this command has lost the folder's lock and stops, "
                    "because another command has taken over"
                )
            self._send_heartbeat()

    def release(self) -> None:
        self._released.set()
        with self._writing, contextlib.suppress(files.StorageError):
            files.remove(self._uri)

    def _wait_for_heartbeat(self, uri: str) -> dict[str, Any] | None:
        """Watches another writer's heartbeat file until it is clear whether that writer is alive.

        Returns the file's latest content if it is. Otherwise, it removes the stale file and returns None.
        """
        first_seen = holder = _read_heartbeat(uri)
        since = time.monotonic()
        while holder is not None:
            is_running = _is_running(holder)
            if is_running or (is_running is None and holder != first_seen):
                return holder
            if is_running is False or time.monotonic() - since > STALE_SECONDS:
                files.remove(uri)
                return None
            time.sleep(_POLL_SECONDS)
            holder = _read_heartbeat(uri)
        return None

    def _send_heartbeats(self) -> None:
        while not self._released.wait(HEARTBEAT_SECONDS):
            with contextlib.suppress(files.StorageError):  # `check` looks at the time of the last heartbeat
                if not self._content["holds"] or files.exists(self._uri):
                    self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        with self._writing:
            if not self._released.is_set():
                self._content["heartbeats"] += 1
                files.write_whole(self._uri, json.dumps(self._content).encode().ljust(_OBJECT_BYTES))
                self._last_heartbeat = time.monotonic()


def _list_locks(folder: files.Uri) -> list[str]:
    return [files.join(folder, name) for name in sorted(files.sizes(folder)) if name.startswith("lock.")]


def _read_heartbeat(uri: str) -> dict[str, Any] | None:
    try:
        return json.loads(files.read_bytes(uri))
    except files.NotFound:
        return None


def _this_process() -> dict[str, Any]:
    return {"host": socket.gethostname(), "pid": os.getpid(), **_identify(os.getpid())}


def _is_running(holder: dict[str, Any]) -> bool | None:
    """Tells whether the lock holder's process is running. Returns None if it is on another machine."""
    if holder["machine"] != _identify(os.getpid())["machine"]:
        return None
    return _identify(holder["pid"]) == {name: holder[name] for name in ("machine", "began")}


def _identify(pid: int) -> dict[str, str]:
    """Returns a process's machine (or container) and its start time, which is "" if the process has ended.

    Together they identify the process even if its ID is reused.
    """
    return {"machine": system.machine_id(), "began": system.start_time(pid)}
