"""Takes note of the footage of clips that `worldreel remove` is about to delete, so that its copies stay out too."""

import contextlib
from collections import defaultdict
from collections.abc import Sequence

import pyarrow as pa

from ...curate.corpus.footage.datasets import find_copies_within
from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.shards import removal_searches, sketch
from ...shared.shards.index import INDEX
from ...shared.shards.row_types import ColumnValues, IndexRow, with_columns
from ...shared.shards.stored_frames import COLUMNS
from .stored import DatasetContents


class RemovedFootage:
    """The labeled clips of a removal, while their frames are still stored."""

    def __init__(self, stored: DatasetContents, rows: Sequence[ColumnValues]) -> None:
        """Reads the full index rows of these clips, except in shards that have lost a file."""
        self._stored = stored
        self._waiting: list[IndexRow] = []
        self._packed: list[IndexRow] = []
        self._search: removal_searches.Search | None = None

        ids_by_shard = defaultdict[str, set[str]](set)
        for row in rows:
            if row["status"] != "annotated":
                continue
            if "artifact" in row:
                self._waiting.append(shards.read_artifact_row(row["artifact"]))
            elif "is_current" in row:
                ids_by_shard[row["shard"]].add(row["clip_id"])

        for shard, clip_ids in ids_by_shard.items():
            index = shards.read_stored_index(files.join(stored.folder, shard), COLUMNS)
            self._packed += (row for row in index.to_pylist() if row["clip_id"] in clip_ids)

    def find_copies(self) -> dict[str, str]:
        """Finds the remaining clips that show this footage, and returns {clip ID: ID of the removed clip}."""
        if not self._packed:
            return {}
        originals = pa.Table.from_pylist(self._packed, pa.schema(map(INDEX.field, COLUMNS)))
        copies, self._search = find_copies_within(self._stored.out, originals)
        return copies

    def record_search(self) -> None:
        """Saves what `find_copies` has found, so that no fingerprint overrules it once the frames are gone."""
        if self._search is not None:
            removal_searches.add(self._stored.out, self._search)

    def read_fingerprints(self) -> dict[str, IndexRow]:
        """Returns the index rows by clip ID, each with a sketch if its frames can be read."""
        return {row["clip_id"]: row for row in (*self._waiting, *map(self._with_sketch, self._packed))}

    def _with_sketch(self, row: IndexRow) -> IndexRow:
        """Computes the sketch that an earlier release did not store. A damaged clip must still be removed."""
        if not sketch.has_signature(row["sketch"]) and any(part["name"].startswith("rgb") for part in row["parts"]):
            with contextlib.suppress(InputError):
                return with_columns(row, sketch.columns(shards.read_clip(self._stored.folder, row, ["rgb"])))
        return row
