"""Finds the batches of videos that still need work."""

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

from ...shared import files
from .. import sources
from ..engine.batch import video_key
from ..engine.manifest import Manifest, VideoBatch
from ..engine.progress import Progress
from ..maintain.changes import Changes
from ..maintain.stored import DatasetContents
from ..sources.lists import Entry

log = logging.getLogger(__name__)


class OpenBatches:
    """A dataset's uncommitted batches: those of its manifest, then new ones with the source's other videos."""

    def __init__(
        self, stored: DatasetContents, listing: sources.Listing, changed: Changes, *, size: int, limit: int | None
    ) -> None:
        assert stored.run is not None
        self.run = stored.run
        self.stored = stored
        self.listing = listing
        self.progress: Progress = stored.count()
        """It counts the committed batches too."""
        self._changed = changed
        self._manifest = Manifest(
            stored.out, self.run, self._list_videos, videos_per_shard=size, limit=limit, is_finished=stored.is_finished
        )
        self._manifest.is_listed = self._manifest.num_videos > 0 and not changed.num_new
        self._manifest.report(self.progress)

    def is_open(self, name: str) -> bool:
        """True if the batch of this name belongs to this run and is not committed."""
        return name.startswith(self.run.name) and not self.stored.is_finished(name)

    def find(self, retry_storage: Callable[[Callable[[], Any]], Any]) -> Iterator[VideoBatch]:
        """Yields each batch with the videos to label. It runs beside the scheduler, and sets only the totals."""
        for batch in self._manifest.batches(retry_storage):
            self._manifest.report(self.progress)
            entries = tuple(self._changed.replacing.get(entry.key, entry) for entry in batch.entries)
            batch = replace(batch, entries=entries)
            if self.stored.state(batch.name) is not None:
                batch = retry_storage(partial(self._without_finished_videos, batch))
            yield batch
        self._manifest.report(self.progress)

    def _list_videos(self) -> Iterator[Entry]:
        """The videos of the source. The source may be gone if all that was found in it is committed."""
        try:
            return self._changed.without_left_out(iter(self.listing))
        except files.NotFound:
            if not 0 < self._manifest.num_batches == self.progress.shards_committed:
                raise
            log.warning(
                f"The source {self.listing.source} no longer exists. "
                "An earlier run has already processed all of its videos, so there is nothing new to label."
            )
            return iter(())

    def _without_finished_videos(self, batch: VideoBatch) -> VideoBatch:
        """A reopened batch with only the videos that have rows to replace, and the rows of the others."""
        to_label = []
        finished_rows = []
        for entry in batch.entries:
            rows = self.stored.find_rows(batch, entry)
            if video_key(entry) in self.stored.changed or any(row["is_replaced"] for row in rows):
                to_label.append(entry)
            else:
                finished_rows += rows
        return replace(batch, entries=tuple(to_label), finished_rows=tuple(finished_rows))
