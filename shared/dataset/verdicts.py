"""Finds the verdict of `curate` on each row of an index, for the consumers that go through the index."""

import functools
from collections.abc import Sequence

import numpy as np
import pyarrow as pa

from ..shards import current
from ..shards.index import distinct_texts
from ..shards.kept import sampling_weights
from ..shards.selection import CURATED, iter_row_groups
from . import choice
from .folder import DatasetFolder

INDEX_COLUMNS = ("clip_id", "shard", "work_key")
"""The columns of an index by which a verdict is found."""
_NO_VERDICT = {"keep": False, "weight": 0.0, "num_frames": 0}
"""The row of a clip that `curate` has not judged. Its `clip_id` and its `work_key` are null."""


class Verdicts:
    """Holds the columns of a folder's selection that `choose` reads, and some further ones."""

    def __init__(self, folder: DatasetFolder, columns: Sequence[str] = (), *, is_outdated: bool = False) -> None:
        names = list(dict.fromkeys([*columns, *choice.COLUMNS, *choice.EXPLAINING]))
        batches = list(iter_row_groups(folder.path, names))
        schema = batches[0].schema if batches else pa.schema(map(CURATED.field, names))
        self.rows = pa.concat_batches([*batches, pa.RecordBatch.from_pylist([_NO_VERDICT], schema)])
        self._is_labeled = self.rows["work_key"].is_valid().to_numpy(zero_copy_only=False)
        self._is_outdated = is_outdated

        listing = current.list_shards(current.folder_of(folder.path))
        prefix = current.locate(listing.folder)[1]
        own_tars = {f"{prefix}{name}.tar": f"{name}.tar" for name in (*listing.present, *listing.absent)}
        paths, codes = distinct_texts(self.rows["shard"])
        self.tars = [own_tars.get(paths[code]) for code in codes.tolist()]
        """The tar of each row, or None if that is no shard of this folder."""

    @functools.cached_property
    def _main(self) -> dict[str | None, int]:
        """The number of each clip's row. If a merge has put a clip in several shards, its most useful row counts."""
        is_allowed = self.rows["allowed"].fill_null(False).to_numpy(zero_copy_only=False)
        order = np.lexsort((self._is_labeled, is_allowed, sampling_weights(self.rows) > 0)).tolist()
        ids = self.rows["clip_id"].to_pylist()
        return {ids[number]: number for number in order}

    @functools.cached_property
    def _others(self) -> dict[tuple[str | None, str | None], int]:
        """The numbers of the rows that are not in `_main`, by clip ID and tar."""
        places = enumerate(zip(self.rows["clip_id"].to_pylist(), self.tars))
        return {place: number for number, place in places if self._main[place[0]] != number}

    def look_up(self, index: pa.RecordBatch) -> pa.RecordBatch:
        """Returns a row of the selection for each row of an index.

        A verdict is about labels. If the clip's shard has changed since, it holds only if the labels are the same.
        """
        unjudged = len(self.rows) - 1
        ids, tars, keys = (index[name].to_pylist() for name in INDEX_COLUMNS)
        numbers = np.array([self._others.get(at, self._main.get(at[0], unjudged)) for at in zip(ids, tars)], np.int64)

        judged_keys = self.rows["work_key"].take(numbers).to_pylist()
        holds = [
            (tar == self.tars[number] and not self._is_outdated) or (key is not None and key == judged_key)
            for number, tar, key, judged_key in zip(numbers.tolist(), tars, keys, judged_keys)
        ]
        return self.rows.take(np.where(holds, numbers, unjudged))

    def find_tar(self, clip_id: str) -> str | None:
        """Returns the tar from which a clip is read if several have it, or None if any will do."""
        number = self._main.get(clip_id)
        return self.tars[number] if number is not None and self._is_labeled[number] else None
