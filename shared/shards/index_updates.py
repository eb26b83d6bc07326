"""Writes new values, such as scores or captions, into the indexes of a dataset's shards. No tar changes."""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from .. import files
from ..output import Output, RecordEntry
from . import current
from .row_types import ColumnValues
from .writing import edit_index

_MAX_SHARDS_PER_COMMIT = 64
_MAX_COMMIT_SHARE = 0.1
"""The share of its time that a command may spend on commits, during which it hands out no task."""


class IndexUpdates:
    """Collects changes to indexes, and commits many shards at once, because each commit to a bucket takes round trips.

    A change that can affect curation gives its shard a new version, so that `curate` must run again. Closing writes
    what is left.

    Args:
        target: The dataset folder, as `amend` has locked it.
        min_interval_s: The least time between two commits, unless many shards are waiting.
        before_commit: Is called before values are written.
    """

    def __init__(
        self, target: Output, *, min_interval_s: float = 0.0, before_commit: Callable[[], None] = lambda: None
    ) -> None:
        self._target = target
        self._folder = current.folder_of(target.folder)
        self._prefix = current.locate(self._folder)[1]
        self._keys = {current.name_of(entry): key for key, entry in target.results.items() if entry.is_current}
        self._values: dict[str, dict[str, ColumnValues]] = defaultdict(dict)
        self._facts: dict[str, dict[str, Any]] = defaultdict(dict)
        self._before_commit = before_commit
        self._min_interval_s = min_interval_s
        self._next_commit_time = time.monotonic() + min_interval_s

    def read_facts(self, shard: str) -> Mapping[str, Any]:
        """Returns what the folder's record says about a shard besides its files, such as its number of clips."""
        return self._find_entry(shard).facts

    def add(
        self, shard: str, values: Mapping[str, ColumnValues], facts: Mapping[str, Any] = MappingProxyType({})
    ) -> None:
        """Adds changes to one shard, and commits all changes if that is due.

        `values` maps clip IDs to their new columns. `facts` go into the folder's record, where None deletes one.
        """
        self._values[shard].update(values)
        self._facts[shard].update(facts)
        if len(self._values) >= _MAX_SHARDS_PER_COMMIT or time.monotonic() >= self._next_commit_time:
            self._commit()

    def close(self) -> None:
        self._commit()

    def _commit(self) -> None:
        """Writes the collected changes in one atomic step."""
        if not self._values:
            return
        began = time.monotonic()
        values, self._values = self._values, defaultdict(dict)
        self._before_commit()

        # A shard that was copied into the folder must be in the record before its index may be replaced.
        self._target.commit({self._find_key(shard): self._find_entry(shard) for shard in values})

        entries = {}
        for shard in values:
            entry = current.with_corrections(self._find_entry(shard), values[shard])
            facts = {**entry.facts, **self._facts.pop(shard)}
            remaining_facts = {name: fact for name, fact in facts.items() if fact is not None}
            entries[self._find_key(shard)] = replace(entry, facts=remaining_facts)

        changed = {current.uris_of(self._folder, shard)[0]: shard for shard in values if values[shard]}
        staged_indexes = files.for_each(lambda tar: self._stage_index(changed[tar], values[changed[tar]]), changed)
        self._target.commit(entries, dict(staged_indexes))
        self._target.snapshot_if_due()
        self._next_commit_time = began + max(self._min_interval_s, (time.monotonic() - began) / _MAX_COMMIT_SHARE)

    def _stage_index(self, shard: str, values: Mapping[str, ColumnValues]) -> tuple[str, str]:
        index_file, _ = current.files_of(shard, self._prefix)
        return index_file, self._target.stage(edit_index(self._folder, shard, values))

    def _find_key(self, shard: str) -> str:
        return self._keys.get(shard, f"shards/{shard}")

    def _find_entry(self, shard: str) -> RecordEntry:
        return self._target.results.get(self._find_key(shard), RecordEntry(files=current.files_of(shard, self._prefix)))
