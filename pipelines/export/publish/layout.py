"""Divides the clips of a publication into shards. A clip stays in its shard, so an update writes few files."""

import functools
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from ....shared import shards
from ....shared.shards.row_types import IndexRow
from ..origin import has_index
from .data_card import PublicationSummary, labels_of

CLIPS_PER_SHARD = 256
_STEM = re.compile(r"(?P<prefix>(?P<table>clips(-\d+)?)(-[a-z]+)?)-(?P<number>\d{6})")

RowGroup = tuple[str, list[IndexRow]]
"""The stem of a shard, such as `clips-validation-000003`, and the index rows of its clips."""


class StoredClip(NamedTuple):
    """What an update of a publication must know of each labeled clip of the dataset before it plans the first shard."""

    id: str
    tar: str
    labels: tuple[str, ...]
    has_index: bool


def read_stored_clips(dataset_folder: str) -> Iterator[StoredClip]:
    share = functools.cache(lambda value: value)  # many clips have equal tars and labels, so this saves memory
    for table in shards.iter_index(dataset_folder, ["clip_id", "shard", "parts", "annotator_licences"]):
        for row in table.to_pylist():
            if row["parts"]:
                yield StoredClip(row["clip_id"], share(row["shard"]), share(labels_of(row)), has_index(row))


class Layout:
    """Places the clips of one dataset in shards.

    A clip that is new, or whose split or kinds of labels have changed, goes into the last shard of its table and split.
    """

    def __init__(self, stored_clips: Iterable[StoredClip], shard_names: Mapping[str, str]) -> None:
        """`shard_names` has the name of each published clip's shard, by the clip's ID."""
        self._shard_names = shard_names
        self._sizes = Counter[str]()
        """The most clips that each shard can get, by its stem."""
        self._last_tars: dict[str, str] = {}
        """For each published shard, the last tar of the dataset that holds one of its clips."""
        self._last_numbers = Counter[str]()
        """The number of the last shard of each table and split, by the prefix of its stem."""

        table_sizes = Counter[tuple[tuple[str, ...], str]]()
        for clip in stored_clips:
            stem = shard_names.get(clip.id, "").partition(".")[0]
            if match := _STEM.fullmatch(stem):
                self._sizes[stem] += 1
                self._last_tars[stem] = clip.tar
                self._last_numbers[match["prefix"]] = max(self._last_numbers[match["prefix"]], int(match["number"]))
                table_sizes[clip.labels, match["table"]] += 1

        # If the clips of a table now differ in their labels, the largest group keeps the table's name.
        self._tables: dict[tuple[str, ...], str] = {}
        for (labels, table), _ in table_sizes.most_common():
            if table not in self._tables.values():
                self._tables.setdefault(labels, table)

    def group_rows(self, rows: Iterable[IndexRow], published: PublicationSummary) -> Iterator[RowGroup]:
        """Yields the rows of each shard, and counts them in `published`. Call this only once.

        The rows of all shards would not fit into memory. They come in the order of the dataset's tars, so each shard is
        yielded as soon as no further clip can belong in it.
        """
        published.reserved_tables = self._tables
        open_shards = defaultdict[str, list[IndexRow]](list)
        for row in rows:
            open_shards[self._place(row["clip_id"], published.add(row))].append(row)
            for stem in [stem for stem in open_shards if self._is_complete(stem, row["shard"])]:
                self._last_tars.pop(stem, None)
                yield stem, open_shards.pop(stem)
        yield from open_shards.items()

    def _place(self, clip_id: str, prefix: str) -> str:
        """Returns the stem of the shard that gets a clip. `prefix` names the clip's table and split."""
        stem = self._shard_names.get(clip_id, "").partition(".")[0]
        if stem in self._last_tars and stem.rpartition("-")[0] == prefix:
            return stem

        if self._sizes[self._last_stem(prefix)] >= CLIPS_PER_SHARD:
            self._last_numbers[prefix] += 1
        self._sizes[stem := self._last_stem(prefix)] += 1
        return stem

    def _is_complete(self, stem: str, present_tar: str) -> bool:
        takes_new_clips = stem == self._last_stem(stem.rpartition("-")[0]) and self._sizes[stem] < CLIPS_PER_SHARD
        return not takes_new_clips and present_tar > self._last_tars.get(stem, "")

    def _last_stem(self, prefix: str) -> str:
        return f"{prefix}-{self._last_numbers[prefix]:06d}"
