"""Asks whether clips of a dataset folder show footage that is withheld elsewhere, for commands other than `curate`.

Each function reads the whole index. Nothing is written.
"""

from collections.abc import Collection, Iterator
from contextlib import closing
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ....shared import files, shards
from ....shared.shards import fingerprints, replaced, selection
from ....shared.shards.fingerprints import FINGERPRINTS
from ...config import Duplicates
from ..duplicates.stored import COLUMNS, StoredClips
from .search import FootageSearch


class _Clips(NamedTuple):
    """Index rows of a dataset folder, or fingerprints without a folder."""

    rows: pa.Table
    dataset_folder: str | None = None


def find_withheld(
    dataset_folder: str,
    clip_ids: Collection[str],
    other_folder: str,
    *,
    held_out: Collection[str] = ("validation", "test"),
) -> dict[str, str]:
    """Finds the clips that show footage which another dataset folder withholds from training.

    That is what was removed there, what a person dropped there, and what lies in its splits `held_out`. Returns a
    reason for each such clip, by its ID.
    """
    removed = fingerprints.read_removed(other_folder)
    fates = _list_withheld(other_folder, held_out)
    since_replaced = replaced.read(other_folder, fates, FINGERPRINTS.names)
    withheld = [*_read_clips(other_folder, fates), _Clips(since_replaced), _Clips(removed)]
    fates |= dict.fromkeys(removed["clip_id"].to_pylist(), "was removed from")

    originals = _find_originals(dataset_folder, clip_ids, withheld)
    return {
        clip_id: f"shows footage of {original}, which {fates[original]} {other_folder}"
        for clip_id, original in originals.items()
    }


def find_withheld_in_mixture(
    dataset_folder: str, clip_ids: Collection[str], mixed_folders: Collection[str], *, held_out: Collection[str]
) -> dict[str, str]:
    """Works like `find_withheld`, for all other folders that training or a reader mixes with this one."""
    reasons = {}
    for other_folder in mixed_folders:
        if clip_ids and other_folder != dataset_folder:
            reasons |= find_withheld(dataset_folder, clip_ids, other_folder, held_out=held_out)
    return reasons


def find_copies(dataset_folder: str, clip_ids: Collection[str], fingerprints: pa.Table) -> dict[str, str]:
    """Finds the clips that show footage of these fingerprints, and returns {clip ID: ID of the fingerprint}.

    `fingerprints` needs the column `clip_id`, and may have any others of `FINGERPRINTS`.
    """
    completed = pa.concat_tables([FINGERPRINTS.empty_table(), fingerprints], promote_options="default")
    return _find_originals(dataset_folder, clip_ids, [_Clips(completed.select(FINGERPRINTS.names))])


def find_copies_within(dataset_folder: str, originals: pa.Table) -> dict[str, str]:
    """Finds a dataset's other clips that show footage of some of its clips, and returns {clip ID: ID of the original}.

    `originals` has index rows with the `COLUMNS`.
    """
    others = list_clip_ids(dataset_folder).difference(originals["clip_id"].to_pylist())
    return _find_originals(dataset_folder, others, [_Clips(originals, dataset_folder)])


def find_copies_of_removed(dataset_folder: str) -> dict[str, str]:
    """Finds a dataset's clips that show footage which was removed from it, for readers of an uncurated folder."""
    removed = fingerprints.read_removed(dataset_folder)
    return find_copies(dataset_folder, list_clip_ids(dataset_folder), removed) if len(removed) else {}


def list_clip_ids(dataset_folder: str) -> set[str]:
    tables = shards.iter_index(dataset_folder, ["clip_id"])
    return {clip_id for table in tables for clip_id in table["clip_id"].to_pylist()}


def _list_withheld(dataset_folder: str, held_out: Collection[str]) -> dict[str, str]:
    """Says for each clip that a selection drops for its content or holds out, by its ID, which of these applies.

    Without a selection, a clip has the split that came with its video.
    """
    if not selection.has_selection(dataset_folder):
        tables = shards.iter_index(dataset_folder, ["clip_id", "split"])
        rows = (row for table in tables for row in table.to_pylist() if row["split"] in held_out)
        return {row["clip_id"]: f"is in the split {row['split']} of" for row in rows}

    fates = {}
    for rows in selection.iter_row_groups(dataset_folder, ["clip_id", "split", "unwanted"]):
        for split in held_out:
            in_split = rows.filter(pc.field("split") == split)
            fates |= dict.fromkeys(in_split["clip_id"].to_pylist(), f"is in the split {split} of")
        fates |= dict.fromkeys(rows["clip_id"].filter(rows["unwanted"]).to_pylist(), "you dropped from")
    return fates


def _read_clips(dataset_folder: str, clip_ids: Collection[str]) -> Iterator[_Clips]:
    """Yields the index rows of those of these clips that were labeled."""
    for folder in _list_shard_folders(dataset_folder) if clip_ids else ():
        for table in fingerprints.iter_rows(folder, clip_ids, ("status", *COLUMNS)):
            yield _Clips(table.filter(pc.field("status") == "annotated"), folder)


def _list_shard_folders(dataset_folder: str) -> list[str]:
    """Lists the folders with a dataset's shards. A selection for `shards_elsewhere` names those of other datasets."""
    batches = selection.iter_row_groups(dataset_folder, ["shard"]) if selection.has_selection(dataset_folder) else ()
    tars = {tar for batch in batches for tar in batch["shard"].unique().drop_null().to_pylist()}
    return sorted({files.join(dataset_folder, tar).rpartition("/")[0] for tar in tars}) or [dataset_folder]


def _find_originals(dataset_folder: str, clip_ids: Collection[str], withheld: list[_Clips]) -> dict[str, str]:
    """Returns for each of these clips that shows withheld footage the ID of a withheld clip with that footage."""
    withheld_ids = [clip_id for clips in withheld for clip_id in clips.rows["clip_id"].to_pylist()]
    if not withheld_ids:
        return {}

    with closing(StoredClips(dataset_folder, may_write=False)) as stored:
        for clips in withheld:
            stored.add(*clips)
        for clips in _read_clips(dataset_folder, clip_ids):
            stored.add(*clips)
        stored.finish()

        is_withheld = (np.arange(len(stored)) < len(withheld_ids)).astype(np.uint8)
        pairs = FootageSearch(stored, is_withheld, 1 - is_withheld).run(Duplicates().max_distance_bits)
        stored.warn_of_unreadable_clips()
        originals = dict(zip(stored.ids_of(pairs[:, 0]), stored.ids_of(pairs[:, 1])))
    return originals | {clip_id: clip_id for clip_id in set(withheld_ids).intersection(clip_ids)}
