"""The journal of a dataset folder has every event as a line of JSON, for people and dashboards.

No label depends on the journal. Exports use its first line to recognize a dataset that has moved.

Objects in a bucket, mounted or not, cannot be appended to, so there the journal is a folder with a new object every few
seconds.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Any

from ...shared import files
from ...shared.files import mounts

_BUCKET_FLUSH_S = 10.0
_MAX_LINES = 100_000
"""This many lines are buffered while storage is unavailable; later ones are dropped."""


class Journal:
    """Buffers events, and appends them to a dataset's JSON Lines log.

    A storage error does not stop the work: up to `_MAX_LINES` events wait for the next flush, and later ones are lost.
    """

    def __init__(self, dataset_folder: str) -> None:
        self._dataset_folder = dataset_folder
        self._is_in_bucket = files.is_remote(dataset_folder) or mounts.is_mounted(dataset_folder)
        self._lines: list[bytes] = []
        self._flushed_at = time.monotonic()

    def write(self, event: str, **facts: Any) -> None:
        line = {"time": round(time.time(), 3), "event": event, **facts}
        if len(self._lines) < _MAX_LINES:
            self._lines.append(json.dumps(line).encode() + b"\n")

    def flush_if_due(self) -> None:
        if not self._is_in_bucket or time.monotonic() - self._flushed_at > _BUCKET_FLUSH_S:
            self.flush()

    def flush(self) -> None:
        """Appends the buffered events to the log. If storage is unavailable, they stay buffered."""
        if not self._lines:
            return
        count = len(self._lines)  # another thread may add lines meanwhile
        text = b"".join(self._lines[:count])
        written = len(text)
        self._flushed_at = time.monotonic()

        try:
            if self._is_in_bucket:
                files.write_whole(files.join(self._dataset_folder, "journal", f"{time.time_ns()}.jsonl"), text)
            else:
                with open(os.path.join(self._dataset_folder, "journal.jsonl"), "ab", buffering=0) as file:
                    written = file.write(text) or 0  # a full disk may take half a line: the rest follows later
        except files.StorageError, OSError:
            return
        self._lines[:count] = [text[written:]] if written < len(text) else []


def record(dataset_folder: str, event: str, **facts: Any) -> None:
    """Adds one event to the journal of `dataset_folder`, if that holds a dataset and can be written."""
    if files.exists(files.join(dataset_folder, "recipe.yaml")):
        journal = Journal(dataset_folder)
        journal.write(event, **facts)
        journal.flush()


def read(dataset_folder: str, *events: str) -> Iterator[dict[str, Any]]:
    """Yields the events of these kinds from a dataset's log, oldest first. Lines that a crash cut off are skipped."""
    journal_paths = filter(files.exists, (files.join(dataset_folder, name) for name in ("journal.jsonl", "journal")))
    patterns = [f'"event": "{event}"'.encode() for event in events]
    for uri in chain.from_iterable(map(files.list_files, journal_paths)):
        with files.open_input(uri) as file:
            for line in filter(lambda line: any(pattern in line for pattern in patterns), file):
                with suppress(ValueError):
                    yield json.loads(line)


def read_first_line(dataset_folder: str) -> str:
    """Returns the oldest line of a dataset's event log, or "" if it has no log."""
    first_lines = []
    for name in ("journal.jsonl", "journal"):  # a dataset that has moved between a disk and a bucket has both
        journal_path = files.join(dataset_folder, name)
        oldest_file = min(files.list_files(journal_path), default=None) if files.exists(journal_path) else None
        if oldest_file is not None:
            with files.open_input(oldest_file) as file:
                first_lines.append(file.readline().decode(errors="replace"))
    return min(first_lines, default="")  # each line begins with its time
