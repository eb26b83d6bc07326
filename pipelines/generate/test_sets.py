"""Reads the inputs of `generate`: a table, or one of the paper's two test sets of a curated dataset.

A test set loses the clips that the model has seen in training. The folder of generated clips records them, so that
`evaluate model` leaves them out too.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import partial

import numpy as np
from jaxtyping import UInt8

from ...shared import files, output, tables
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.output import Output
from ...shared.process import messages, terminal
from ...shared.shards.kept import read_kept
from ...shared.shards.row_types import ClipRow, SelectionRow
from ...shared.shards.selection import CURATED, check_current, has_selection, iter_selection
from ...train.generate.lists import GenerationInput, ImageList

_ADVICE = "To test the model, label and curate videos that it has not seen, or pass a table of images."
_SEEN = "seen-in-training"
"""The beginning of the keys under which the record of the generated clips lists what each test set has lost."""


@dataclass(frozen=True)
class TestSet:
    """One of the test sets of a curated dataset, which is `general` or `complex`."""

    dataset_folder: str
    name: str
    rows: list[SelectionRow]

    @property
    def clip_ids(self) -> list[str]:
        return [row["clip_id"] for row in self.rows]

    def items(self, seen_ids: Collection[str]) -> list[GenerationInput]:
        """Returns the first frame and the caption of each clip that the model has not seen.

        Raises InputError if there is none.
        """
        unseen_rows = [row for row in self.rows if row["clip_id"] not in seen_ids]
        if not unseen_rows:
            raise InputError(
                f"{self.dataset_folder}: the model was trained on the footage of every clip in the test set "
                f"{self.name}. {_ADVICE}"
            )
        return [
            GenerationInput(
                read_image=partial(_first_frame, self.dataset_folder, row),
                prompt=row["caption"] or "",
                name=row["clip_id"],
                test_set=self.name,
            )
            for row in unseen_rows
        ]

    def record_seen(self, target: Output, seen_ids: Collection[str]) -> None:
        """Lists the clips that this test set has lost in the folder of generated clips, and reports them."""
        key = f"{_SEEN}/{self.name}"
        if not seen_ids:
            target.keep_only(target.results.keys() - {key})
            return

        ids = sorted(seen_ids)
        target.put(key, digest(ids), {}, {"clips": ids})
        messages.note(
            f"Leaving out {len(ids)} of {terminal.number(len(self.rows), 'clip')} of the test set {self.name}, "
            f"because the model was trained on their footage (for example {ids[0]})."
        )


def read_seen(generated_folder: str) -> set[str]:
    """Returns the IDs of the test clips that `generate` has left out of a folder, because its model had seen them."""
    record = output.read(generated_folder)
    results = record.results if record else {}
    return {clip_id for key in results if key.startswith(f"{_SEEN}/") for clip_id in results[key].facts["clips"]}


def read(source: str, test_set: str | None = None) -> ImageList | TestSet:
    """Reads the images and prompts to generate videos from, either from a table or from a curated dataset folder.

    For a dataset, they are the first frames and the captions of `test_set`, which is `general` by default.
    """
    if files.is_folder(source):
        name = test_set or "general"
        return TestSet(source, name, rows(source, name))

    if test_set is not None:
        raise InputError(
            f"{source}: is not a folder, but --test-set needs a curated dataset folder. "
            "For a table, leave that option out."
        )
    paths.require_local(source, "a table of images")
    table = ImageList(source)
    table.check_video_names()
    return table


def rows(dataset_folder: str, test_set: str) -> list[SelectionRow]:
    """Returns the metadata rows of the clips in a curated dataset's test set, which is `general` or `complex`.

    Clips whose shards were not downloaded are skipped. Raises InputError if no clip is left, or if the dataset must be
    curated first.
    """
    summary = files.join(dataset_folder, "report", "summary.json")
    curate = terminal.command("worldreel", "curate", dataset_folder)
    if not has_selection(dataset_folder) or not files.exists(summary):
        raise InputError(f"{dataset_folder}: has no test sets, because it was not curated; run `{curate}`")
    absent_shards = check_current(dataset_folder)

    test_sets = tables.read_json(summary)["evaluation"]
    if test_set not in test_sets:
        raise InputError(f"{dataset_folder}: has no test set {test_set!r}, expected {' or '.join(test_sets)}")
    if not (ids := set(test_sets[test_set])):
        raise InputError(
            f"{dataset_folder}: has no kept clip in its validation split, from which test sets are taken. {_ADVICE}"
        )

    selected_rows = (row for batch in iter_selection(dataset_folder, CURATED.names) for row in batch)
    test_rows = [row for row in selected_rows if row["clip_id"] in ids and row["keep"]]
    if len(test_rows) < len(ids):
        raise InputError(
            f"{dataset_folder}: {len(ids) - len(test_rows)} clips of the test set {test_set} are gone; "
            f"run `{curate}` again"
        )
    if not (present_rows := [row for row in test_rows if row["shard"] not in absent_shards]):
        raise InputError(
            f"{dataset_folder}: lacks all shards of the test set {test_set}. Copy or download them into this folder."
        )
    return present_rows


def _first_frame(dataset_folder: str, row: ClipRow) -> UInt8[np.ndarray, "H W 3"]:
    return read_kept(dataset_folder, row, ["rgb"]).rgb[0].copy()
