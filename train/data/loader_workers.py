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
"""The longest usable path of TMPDIR, in bytes.

A worker sends batches through a socket below TMPDIR. Its path may have 103 bytes, of which Python adds up to 36.
"""
_STARTED = b"started"
"""The first report of each decoding worker."""


def explain_death(error: RuntimeError, reports: Connection, num_workers: int) -> str:
    """Explains why a data loader worker has died, and what the user can do about it.

    The text continues a sentence that begins with "a decoding worker". `reports` is the pipe through which the workers
    announce their start and their errors.
    """
    messages = []
    while reports.poll():
        messages.append(reports.recv_bytes())
    causes = [message.decode() for message in messages if message != _STARTED]
    cause = causes[0] if causes else _describe_death(error)

    died_while_starting = not causes and len(messages) < num_workers
    if died_while_starting and "signal: " not in f"{error} {error.__cause__}":
        return f"{cause} while it started: {spawning.GUARD_ADVICE}; else see its error above, or set reading.workers=0"
    return f"{cause}: run the same command again to resume, with fewer reading.workers or with 0"


def _describe_death(error: RuntimeError) -> str:
    """Describes how a data loader worker died, from the signal or the exit code in PyTorch's error message."""
    message = f"{error} {error.__cause__}"
    if "signal: Killed" in message:
        return "died of SIGKILL, which the system sends when memory is full"
    if "signal: Bus error" in message:
        return f"died of SIGBUS, which the system sends when {SHARED_MEMORY} is full"
    signal_or_code = re.search(r"signal: [\w ]+|exit code \d+", message)
    return f"died ({signal_or_code[0]})" if signal_or_code else "died"


def initialize(report: Connection, _worker: int) -> None:
    """Sets up a data loader worker to ignore stop signals, and to exit if it cannot send a batch to the trainer.

    The worker announces its start, and the cause of such an exit, through the pipe `report`.
    """
    heap.keep()  # every sample needs the same large arrays

    # A signal to the process group must not end the workers before the trainer has saved. They end when it does.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)

    # Batches are sent through a socket in the temporary folder, and the path of a socket must be short.
    if len(os.fsencode(tempfile.gettempdir())) > _MAX_TMPDIR_BYTES:
        writable = (folder for folder in ("/tmp", "/var/tmp", str(SHARED_MEMORY)) if os.access(folder, os.W_OK))
        tempfile.tempdir = next(writable, None)

    def report_and_exit(error: Exception, _batch: Any) -> None:
        cause = "TMPDIR is too long for a socket" if "AF_UNIX" in str(error) else str(error).partition("\n")[0]
        try:
            report.send_bytes(f"could not send a batch through {SHARED_MEMORY} ({cause})".encode())
        finally:
            os._exit(1)

    # Python silently drops a batch that it cannot send, and the trainer would wait for it forever.
    Queue._on_queue_feeder_error = staticmethod(report_and_exit)  # pyright: ignore[reportAttributeAccessIssue]
    report.send_bytes(_STARTED)
