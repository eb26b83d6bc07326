"""Commits finished shards in the background. Changes that arrive during one write are combined into the next."""

from collections.abc import Callable
from dataclasses import dataclass, field

from ....shared.output import RecordEntry
from ....shared.shards import current
from ...dataset.shard_statistics import FACT, Sums
from ...dataset.tars import Tars, batch_key, batch_number, tar_key
from .background import Background


@dataclass
class _PendingChanges:
    reserved: list[str] = field(default_factory=list)
    results: dict[str, RecordEntry] = field(default_factory=dict)
    callbacks: list[Callable[[], None]] = field(default_factory=list)


class Commits:
    """Writes to a dataset's transaction log which shards and batches of videos are finished, without blocking.

    Each method returns at once, and its callback `then` runs when the change is stored. Changes that arrive during one
    write are combined into the next.
    """

    def __init__(self, tars: Tars, background: Background) -> None:
        self._tars = tars
        self._background = background
        self._next = _PendingChanges()
        self._is_writing = False

    def reserve(self, tar: str, then: Callable[[], None]) -> None:
        """Reserves the file names of a tar, before a worker writes it."""
        self._next.reserved += current.files_of(tar)
        self._enqueue(then)

    def add_tar(self, tar: str, sha256: str, sums: Sums, then: Callable[[], None]) -> None:
        is_current = not self._tars.is_replacing(batch_number(tar))
        result = current.result_of(tar, sha256[:16], is_current=is_current, facts={FACT: sums})
        self._next.results[tar_key(tar)] = result
        self._enqueue(then)

    def finish(self, batch: str, then: Callable[[], None]) -> None:
        """Records that all tars of a batch are committed."""
        self._next.results[batch_key(batch)] = RecordEntry()
        self._enqueue(then)

    def _enqueue(self, then: Callable[[], None]) -> None:
        self._next.callbacks.append(then)
        if not self._is_writing:
            self._write_next()

    def _write_next(self) -> None:
        group = self._next
        self._next = _PendingChanges()
        self._is_writing = bool(group.callbacks)
        if self._is_writing:
            self._background.run(lambda: self._write(group), lambda _: self._confirm(group))

    def _write(self, group: _PendingChanges) -> None:
        target = self._tars.target
        target.commit(group.results)
        if group.reserved:
            target.reserve(group.reserved)
        target.snapshot_if_due()

    def _confirm(self, group: _PendingChanges) -> None:
        for callback in group.callbacks:
            callback()
        self._write_next()
