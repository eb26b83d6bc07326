"""Reads the inputs of `generate`: a table, or one of the paper's two test sets of a curated dataset."""

from functools import partial

import numpy as np
from jaxtyping import UInt8

from ...shared import files, tables
from ...shared.errors import InputError
from ...shared.files import paths
from ...shared.process import terminal
from ...shared.shards.kept import read_kept
from ...shared.shards.row_types import ClipRow, SelectionRow
from ...shared.shards.selection import CURATED, check_current, has_selection, iter_selection
from ...train.generate.lists import GenerationInput, ImageList


def read(source: str, test_set: str | None = None) -> ImageList | list[GenerationInput]:
    """Reads the images and prompts to generate videos from, either from a table or from a curated dataset folder.

    For a dataset, they are the first frames and the captions of `test_set`, which is `general` by default.
    """
    if files.is_folder(source):
        name = test_set or "general"
        return [
            GenerationInput(
                read_image=partial(_first_frame, source, row),
                prompt=row["caption"] or "",
                name=row["clip_id"],
                test_set=name,
            )
            for row in rows(source, name)
        ]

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
            f"{dataset_folder}: has no kept clip in its validation split, from which test sets are taken. "
            f"Run `{curate} --set splits.validation=0.2`"
        )

    test_rows = [
        row for batch in iter_selection(dataset_folder, CURATED.names) for row in batch if row["clip_id"] in ids
    ]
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
