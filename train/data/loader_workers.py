"""Sets up the worker processes of the data loader, and tells the user why one of them has died."""

import os
import re
import signal
import tempfile
from multiprocessing.connection import Connection
from multiprocessing.queues import Queue
from pathlib import Path
from typing import Any

from ...shared.process import heap, spawning

SHARED_MEMORY = Path("/dev/shm")
_MAX_TMPDIR_BYTES = 64
"""A worker sends batches through a socket below TMPDIR. Its path may have 103 bytes, of which Python's names take up to 36."""
_STARTED = b"started"
"""The first report of each decoding worker."""


def explain_death(error: RuntimeError, reports: Connection, num_workers: int) -> str:
    """Why a worker has ended, by what the workers have reported, and what to do."""
    received = []
    while reports.poll():
        received.append(reports.recv_bytes())
    causes = [each.decode() for each in received if each != _STARTED]
    cause = causes[0] if causes else _describe_death(error)
    if not causes and len(received) < num_workers and "signal: " not in f"{error} {error.__cause__}":
        return f"{cause} while it started: {spawning.GUARD_ADVICE}; else see its error above, or set reading.workers=0"
    return f"{cause}: run the same command again to resume, with fewer reading.workers or with 0"


def _describe_death(error: RuntimeError) -> str:
    """What torch knows of a worker that ended without a word."""
    said = f"{error} {error.__cause__}"
    if "signal: Killed" in said:
        return "died of SIGKILL, which the system sends when memory is full"
    if "signal: Bus error" in said:
        return f"died of SIGBUS, which the system sends when {SHARED_MEMORY} is full"
    how = re.search(r"signal: [\w ]+|exit code \d+", said)
    return f"died ({how[0]})" if how else "died"


def initialize(report: Connection, _worker: int) -> None:
    """Makes a decoding worker ignore signals, and exit if it cannot send a batch. It sends the cause to `report`.

    A signal to the whole process group must not end the workers before the trainer has saved. They end when it does. A batch that
    cannot be sent is dropped by Python in silence, and the trainer would wait for it for ever.
    """
    heap.keep()  # every sample needs the same large arrays
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    if len(os.fsencode(tempfile.gettempdir())) > _MAX_TMPDIR_BYTES:
        writable = (folder for folder in ("/tmp", "/var/tmp", str(SHARED_MEMORY)) if os.access(folder, os.W_OK))
        tempfile.tempdir = next(writable, None)

    def end(error: Exception, _batch: Any) -> None:
        cause = "TMPDIR is too long for a socket" if "AF_UNIX" in str(error) else str(error).partition("\n")[0]
        try:
            report.send_bytes(f"could not send a batch through {SHARED_MEMORY} ({cause})".encode())
        finally:
            os._exit(1)

    Queue._on_queue_feeder_error = staticmethod(end)  # pyright: ignore[reportAttributeAccessIssue]
    report.send_bytes(_STARTED)
