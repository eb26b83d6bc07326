"""What `generate` makes clips from: the rows of a table, or one of the paper's two test sets of a curated dataset."""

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
from .lists import ImageList, Item


def read(source: str, test_set: str | None = None) -> ImageList | list[Item]:
    """Reads a table of images and prompts, or a test set (by default `general`) if `source` is a folder."""
    if files.is_folder(source):
        name = test_set or "general"
        return [
            Item(
                read_image=partial(_first_frame, source, row),
                prompt=row["caption"] or "",
                name=row["clip_id"],
                test_set=name,
            )
            for row in rows(source, name)
        ]
    if test_set is not None:
        raise InputError(
            f"{source}: is not a folder, but --test-set needs a curated dataset folder. For a table, leave that option out."
        )
    paths.require_local(source, "a table of images")
    return ImageList(source)


def rows(out: str, test_set: str) -> list[SelectionRow]:
    """Returns the selection's rows of the test set `general` or `complex`. Raises InputError if it has no clips."""
    summary = files.join(out, "report", "summary.json")
    curate = terminal.command("worldreel", "curate", out)
    if not has_selection(out) or not files.exists(summary):
        raise InputError(f"{out}: has no test sets, because it was not curated; run `{curate}`")
    absent = check_current(out)
    sets = tables.read_json(summary)["evaluation"]
    if test_set not in sets:
        raise InputError(f"{out}: has no test set {test_set!r}, expected {' or '.join(sets)}")
    if not (ids := set(sets[test_set])):
        raise InputError(
            f"{out}: has no kept clip in its validation split, from which test sets are taken. "
            f"Run `{curate} --set splits.validation=0.2`"
        )
    found = [row for batch in iter_selection(out, CURATED.names) for row in batch if row["clip_id"] in ids]
    if len(found) < len(ids):
        raise InputError(
            f"{out}: {len(ids) - len(found)} clips of the test set {test_set} are gone; run `{curate}` again"
        )
    if not (present := [row for row in found if row["shard"] not in absent]):
        raise InputError(f"{out}: lacks all shards of the test set {test_set}. Copy or download them into this folder.")
    return present


def _first_frame(out: str, row: ClipRow) -> UInt8[np.ndarray, "H W 3"]:
    return read_kept(out, row, ["rgb"]).rgb[0].copy()
