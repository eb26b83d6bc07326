"""Combines the curated clips of several dataset folders into one selection for training."""

import bisect
import copy
import itertools
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
import pyarrow as pa
from jaxtyping import Float32, Int32

from ...shared import files, output
from ...shared.errors import InputError
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.output import kinds
from ...shared.shards.row_types import SelectionRow, with_columns
from .clips import SUMMARY, Selection


class CombinedSelection(Selection):
    """Concatenates the curated clips of several dataset folders into one table, to train on all of them.

    `mixture` lists the names that have a sampling weight in the recipe. If it names a folder, all clips of that folder
    are sampled as one dataset. Raises InputError if a folder would never be sampled, or if the folders were curated
    with different `pixels` options.
    """

    def __init__(self, selections: Mapping[str, Selection], mixture: Collection[str]) -> None:
        # Sort by name, so that the samples depend neither on the folders' order nor on their parent folders.
        folders = sorted(selections, key=lambda folder: (Path(folder).name, folder))
        self._selections = [selections[folder] for folder in folders]
        self._roots = [files.absolute(folder) for folder in folders]

        self._mixture_names = [
            next((alias for alias in (folder.rstrip("/"), Path(folder).name) if alias in mixture), None)
            for folder in folders
        ]
        for index, folder in enumerate(folders):
            # Rooms are rendered into run/data. If a dataset folder has that name too, the mixture means that folder.
            if self._mixture_names.count(self._mixture_names[index]) > 1 and output.kind_of(folder) is kinds.ROOMS:
                self._mixture_names[index] = None

        self._first_rows = [0, *itertools.accumulate(selection.num_rows for selection in self._selections)]
        self.uri = ", ".join(selection.uri for selection in self._selections)
        self.metadata = self._selections[0].metadata

        for folder, selection, name in zip(folders, self._selections, self._mixture_names):
            if PixelFilter.of(selection.metadata) != PixelFilter.of(self.metadata):
                raise InputError(
                    f"{folder}: was curated with other `pixels` options than {folders[0]}, but a run can have only one "
                    "pixel filter. Run `worldreel curate` on both with the same `pixels` options."
                )

            datasets = (
                dataset for batch in selection.batches(["dataset"]) for dataset in batch["dataset"].unique().to_pylist()
            )
            if mixture and name is None and not any(dataset in mixture for dataset in datasets):
                raise InputError(
                    f"{folder}: this folder would not be sampled, because the option mixture names neither it nor a "
                    f"dataset of it. Add an entry such as `{Path(folder).name}: 0.5` to `mixture`."
                )

    def without(self, reasons: Mapping[str, str], splits: Sequence[str]) -> Selection:
        combined = copy.copy(self)
        combined._selections = [selection.without(reasons, splits) for selection in self._selections]
        return combined

    def batches(self, columns: Sequence[str] = SUMMARY) -> Iterator[pa.RecordBatch]:
        for selection, name in zip(self._selections, self._mixture_names):
            for batch in selection.batches(columns):
                if name and "dataset" in columns:
                    batch = batch.drop_columns("dataset").append_column("dataset", pa.repeat(name, len(batch)))
                yield batch

    def rescale_to_mixture(
        self, rows: Int32[np.ndarray, " n"], weights: Float32[np.ndarray, " n"]
    ) -> Float32[np.ndarray, " n"]:
        """Applies the mixture of each folder to that folder's rows."""
        rescaled = weights.copy()
        for selection, (first, stop) in zip(self._selections, itertools.pairwise(self._first_rows)):
            is_own = (first <= rows) & (rows < stop)
            rescaled[is_own] = selection.rescale_to_mixture(rows[is_own] - first, weights[is_own])
        return rescaled

    def row(self, number: int) -> SelectionRow:
        """Returns a clip's row, with the absolute URI of its shard."""
        index = bisect.bisect(self._first_rows, number) - 1
        row = self._selections[index].row(number - self._first_rows[index])
        return with_columns(row, {"shard": files.join(self._roots[index], row["shard"])})
