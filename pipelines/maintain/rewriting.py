"""Writes the new tars and indexes of an edit, several shards at a time. The edit commits them all in one step.

Until then, a rewritten tar can be kept as a *draft*: an entry in the folder's record that no reader sees. If the
command is interrupted and repeated, it uses its drafts instead of copying their clips again.
"""

import shutil
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, as_completed
from dataclasses import dataclass, replace

from ...shared import files, shards
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.output import Output, RecordEntry
from ...shared.process import messages
from ...shared.shards import current
from ...shared.shards.row_types import ColumnValues, IndexRow
from ..dataset import shard_statistics
from ..dataset.packing import Item

_DRAFT_PREFIX = "drafts/"
_MAX_THREADS = 8
"""Threads suffice, because Python releases its lock for copying and hashing. Each holds about 150 MB in a bucket."""
_MAX_SHOWN_ERRORS = 10


@dataclass(frozen=True)
class ShardChange:
    """The clips to drop from one shard, and the values to update in its index."""

    key: str
    """The shard's key in the folder's record."""
    result: RecordEntry
    dropped: set[str]
    """The IDs of the clips to drop."""
    columns: Mapping[str, ColumnValues]
    """New values for the index, by clip ID."""


def list_drafts(target: Output) -> list[str]:
    """Returns the keys of the tars that an edit has rewritten, but has not yet made visible to readers."""
    return [key for key in target.results if key.startswith(_DRAFT_PREFIX)]


class _UnreadableClip(InputError):
    """A clip that should stay cannot be copied into its new tar."""


class ShardRewriter:
    """Removes clips from shards or updates their metadata, by writing new copies of the shards' files.

    The originals stay untouched, so the caller can switch the dataset to all new files in one atomic step.
    """

    def __init__(self, target: Output, *, is_resumable: bool) -> None:
        """Prepares to rewrite a dataset's shards. With `is_resumable`, finished tars survive an interruption."""
        self.staged_indexes: dict[str, str] = {}
        """The contents to commit for the shards whose tar stays."""
        self._target = target
        self._folder = target.uri("shards")
        self._is_resumable = is_resumable
        self._record_lock = threading.Lock()
        self._is_stopping = threading.Event()

    def rewrite(self, changes: Sequence[ShardChange]) -> dict[str, RecordEntry | None]:
        """Writes updated copies of the shards in parallel. Readers see the old ones until the caller swaps them.

        Returns the file names and metadata of each new shard, or None for a shard that has become empty. Raises
        InputError if a clip that should stay is unreadable, but only after all other shards are written.
        """
        if len(changes) < 2:
            return {change.key: self._rewrite_shard(change) for change in changes}

        results: dict[str, RecordEntry | None] = dict.fromkeys(change.key for change in changes)
        errors = []
        with ThreadPoolExecutor(self._count_threads()) as threads, messages.ProgressBar() as bar:
            try:
                keys = {threads.submit(self._rewrite_shard, change): change.key for change in changes}
                for num_done, future in enumerate(as_completed(keys), 1):
                    try:
                        results[keys[future]] = future.result()
                    except _UnreadableClip as error:
                        errors.append(str(error))
                    if self._is_resumable:  # other edits belong to `annotate`, which shows its own progress
                        bar.update(f"Rewriting: {num_done:,} of {len(keys):,} shards done", num_done, len(keys))
            finally:
                # No thread may still write when the command releases the folder.
                self._is_stopping.set()
                threads.shutdown(cancel_futures=True)

        if errors:
            raise InputError("\n".join(sorted(errors)[:_MAX_SHOWN_ERRORS]))
        return results

    def _count_threads(self) -> int:
        """Returns how many shards to rewrite at once. Tars for a bucket must first fit on the temporary disk."""
        if not files.is_remote(self._folder):
            return _MAX_THREADS
        usable_bytes = shutil.disk_usage(tempfile.gettempdir()).free // 2
        largest_tar_bytes = max([1, *files.sizes(self._folder).values()])
        return max(1, min(_MAX_THREADS, usable_bytes // largest_tar_bytes))

    def _rewrite_shard(self, change: ShardChange) -> RecordEntry | None:
        """Writes an updated copy of one shard's index. The tar is copied too if clips must be removed from it.

        Returns the file names and metadata of the new shard, or None if no clip is left.
        """
        name = current.name_of(change.result) or ""
        index_file, tar_file = change.result.files
        rows = shards.read_stored_index(self._target.uri(tar_file)).to_pylist()
        kept_rows = [row for row in rows if row["clip_id"] not in change.dropped]
        if not kept_rows:
            return None

        facts = {fact: value for fact, value in change.result.facts.items() if fact != shard_statistics.FACT}
        result = current.with_corrections(replace(change.result, facts=facts), change.columns)
        loses_members = any(row["parts"] for row in rows if row["clip_id"] in change.dropped)
        if not loses_members or not files.exists(self._target.uri(tar_file)):
            index = shards.edit_index(self._folder, name, change.columns, change.dropped)
            self.staged_indexes[index_file] = self._target.stage(index)
            return result

        stem, _, revision = name.partition(".")
        new_name = f"{stem}.{int(revision or 0) + 1}"
        self._write_tar(new_name, kept_rows, change)
        return replace(result, files=current.files_of(new_name))

    def _write_tar(self, name: str, rows: list[IndexRow], change: ShardChange) -> None:
        """Copies the clips of `rows` into a new tar with its index, unless an interrupted run has already done so."""
        draft_key = _DRAFT_PREFIX + name
        fingerprint = digest(repr((change.result.fingerprint, rows, change.columns)))
        with self._record_lock:
            if self._target.is_up_to_date(draft_key, fingerprint):
                return
            self._target.commit({draft_key: None})
            self._target.reserve(current.files_of(name))

        shards.write_shard(self._folder, name, self._read_clips(rows))
        if change.columns:
            _, index_uri = current.uris_of(self._folder, name)
            files.write_whole(index_uri, shards.edit_index(self._folder, name, change.columns))

        if self._is_resumable:
            with self._record_lock:
                self._target.commit({draft_key: current.result_of(name, fingerprint, is_current=False)})

    def _read_clips(self, rows: list[IndexRow]) -> Iterator[Item]:
        """Yields the ID, the files and the index row of each clip, in order to copy it into a new tar."""
        for row in rows:
            if self._is_stopping.is_set():
                raise CancelledError
            try:
                members = shards.read_members(self._folder, row) if row["parts"] else {}
            except InputError as error:
                raise _UnreadableClip(
                    f"{error}. No shard was replaced. Restore that tar, or give its truncated clips to "
                    "`worldreel remove` too."
                ) from None
            yield row["clip_id"], members, row
