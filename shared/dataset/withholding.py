"""Reads the clips of a dataset folder for a search: what each withholds from training, and what it must not show."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from .. import shards
from ..errors import InputError, StorageError
from ..shards import fingerprints, replaced, search_results, selection
from ..shards.fingerprints import FINGERPRINTS
from ..shards.stored_frames import COLUMNS

UNWANTED = 1
"""The bit for footage that a person has removed or dropped. No clip may show it."""
HELD_OUT = 2
"""The bit for footage in a held-out split. Only clips in such a split may show it."""


class Role(NamedTuple):
    """A clip's part in a search for withheld footage."""

    withheld: int = 0
    """A bit mask of why its footage is withheld."""
    barred_by: int = 0
    """A bit mask of the footage that it must not show. It is 0 if no consumer gets the clip."""
    fate: str = ""
    """How it is withheld, in words that its folder's name follows."""


class Clips(NamedTuple):
    """Index rows of a folder, or fingerprints without a folder, each with its role."""

    group: int
    """Clips are compared only with those of other groups."""
    rows: pa.Table
    folder: str | None
    roles: list[Role]


REMOVED = Role(withheld=UNWANTED, fate="was removed from")
TRAINED = Role(barred_by=UNWANTED | HELD_OUT)
_DROPPED = Role(withheld=UNWANTED, fate="you dropped from")


def read_roles(dataset_folder: str, held_out: Collection[str]) -> dict[str, Role]:
    """Returns the role of each clip that a folder withholds or hands out, by its ID. `held_out` names splits.

    Without a selection, every clip is handed out, in the split that came with its video.
    """
    if selection.has_selection(dataset_folder):
        tables = selection.iter_row_groups(dataset_folder, ["clip_id", "split", "keep", "allowed", "unwanted"])
    else:
        tables = shards.iter_index(dataset_folder, ["clip_id", "split"])

    roles = dict.fromkeys(fingerprints.read_removed(dataset_folder)["clip_id"].to_pylist(), REMOVED)
    for row in (row for table in tables for row in table.to_pylist()):
        is_used = row.get("allowed", True) or row["keep"]
        if row.get("unwanted"):
            role = _DROPPED
        elif row["split"] in held_out:
            role = Role(HELD_OUT, UNWANTED if is_used else 0, f"is in the split {row['split']} of")
        elif is_used:
            role = TRAINED
        else:
            continue
        if earlier := roles.get(row["clip_id"]):  # a merged folder may have a clip twice
            role = Role(role.withheld | earlier.withheld, role.barred_by | earlier.barred_by, role.fate or earlier.fate)
        roles[row["clip_id"]] = role
    return roles


def read_folder(group: int, folder: str, roles: Mapping[str, Role], *, is_searched: bool) -> Iterator[Clips]:
    """Yields the clips that a folder withholds, even if it no longer stores them. `is_searched` adds the others."""
    withheld = {clip_id: role._replace(barred_by=0) for clip_id, role in roles.items() if role.withheld}
    yield from read_clips(group, folder, roles if is_searched else withheld)
    for rows in (replaced.read(folder, withheld, FINGERPRINTS.names), fingerprints.read_removed(folder)):
        yield Clips(group, rows, None, [withheld.get(clip_id, REMOVED) for clip_id in rows["clip_id"].to_pylist()])


def read_clips(group: int, dataset_folder: str, roles: Mapping[str, Role]) -> Iterator[Clips]:
    """Yields the index rows of those of these clips that were labeled."""
    for folder in search_results.list_shard_folders(dataset_folder) if roles else ():
        for rows in _iter_labeled(folder, roles):
            yield Clips(group, rows, folder, [roles[clip_id] for clip_id in rows["clip_id"].to_pylist()])


def read_originals(group: int, originals: pa.Table, stored_in: Sequence[str]) -> Iterator[Clips]:
    """Yields fingerprints as withheld clips, or their index rows if one of the folders `stored_in` still has them.

    The fingerprints need only the column `clip_id`. A folder may have been deleted, or be out of reach.
    """

    def identify(rows: pa.Table) -> list[tuple[str, int | None]]:
        return list(zip(rows["clip_id"].to_pylist(), rows["phash"].to_pylist()))  # an ID may be used again

    def take_missing(rows: pa.Table, folder: str | None) -> Clips:
        rows = rows.filter(pa.array([clip in missing for clip in identify(rows)], pa.bool_()))
        missing.difference_update(identify(rows))
        return Clips(group, rows, folder, [REMOVED] * len(rows))

    originals = pa.concat_tables([FINGERPRINTS.empty_table(), originals], promote_options="default")
    missing = set(identify(originals))
    for folder in stored_in:
        with suppress(InputError, StorageError):
            tables = _iter_labeled(folder, {clip_id for clip_id, _ in missing}) if missing else ()
            yield from (take_missing(rows, folder) for rows in tables)
    yield take_missing(originals, None)


def _iter_labeled(folder: str, clip_ids: Collection[str]) -> Iterator[pa.Table]:
    for table in fingerprints.iter_rows(folder, clip_ids, ("status", *COLUMNS)):
        yield table.filter(pc.field("status") == "annotated")
