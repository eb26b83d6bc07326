"""Asks whether clips of dataset folders show withheld footage, for commands other than `curate`."""

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from ....shared import files, shards
from ....shared.dataset import withholding
from ....shared.dataset.folder import HELD_OUT
from ....shared.dataset.withholding import TRAINED, Clips, read_clips, read_folder
from ....shared.shards import fingerprints, removal_searches, search_results
from ...config import Duplicates
from ..duplicates.proposals import Pairs
from ..duplicates.stored import StoredClips
from .search import NO_PAIRS, FootageSearch, Masks

log = logging.getLogger(__name__)

_Match = tuple[int, str, int, str, str]
"""The group and ID of a barred clip, and the group, ID and fate of the withheld clip that it shows."""


def find_barred(stored: StoredClips, withheld: Masks, barred_by: Masks, max_bits: int, overlaps: Pairs) -> Pairs:
    """Returns the pairs that `FootageSearch` finds, and those of the copies that `remove` has recorded."""
    pairs = np.r_[stored.recorded_copies, FootageSearch(stored, withheld, barred_by).run(max_bits, overlaps)]
    return pairs[barred_by[pairs[:, 0]] & withheld[pairs[:, 1]] > 0]


def find_withheld_in_mixture(folders: Sequence[str], held_out: Collection[str] = HELD_OUT) -> list[dict[str, str]]:
    """Finds for each dataset folder the clips that show footage which another one withholds, with the reasons."""
    names = {files.absolute(folder): folder for folder in folders}
    paths = sorted(names)

    def read() -> Iterator[Clips]:
        roles = [withholding.read_roles(path, held_out) for path in paths]
        holders = {group for group, own in enumerate(roles) if any(role.withheld for role in own.values())}
        for group, path in enumerate(paths):
            yield from read_folder(group, path, roles[group], is_searched=bool(holders - {group}))

    reasons = {path: dict[str, str]() for path in paths}
    for group, clip_id, other, original, fate in _search_once(paths, sorted(held_out), read()) if paths[1:] else ():
        reasons[paths[group]][clip_id] = f"shows footage of {original}, which {fate} {names[paths[other]]}"
    return [reasons[files.absolute(folder)] for folder in folders]


def find_withheld(
    dataset_folder: str, clip_ids: Collection[str], other_folder: str, *, held_out: Collection[str] = HELD_OUT
) -> dict[str, str]:
    """Works like `find_withheld_in_mixture` for some training clips of a folder. Both folders may be the same."""

    def read() -> Iterator[Clips]:
        yield from read_folder(0, other_folder, withholding.read_roles(other_folder, held_out), is_searched=False)
        yield from read_clips(1, dataset_folder, dict.fromkeys(clip_ids, TRAINED))

    matches = _search_once([dataset_folder, other_folder], ["some clips", sorted(held_out)], read(), clip_ids)
    return {clip: f"shows footage of {original}, which {fate} {other_folder}" for _, clip, _, original, fate in matches}


def find_copies_of_removed(dataset_folder: str) -> dict[str, str]:
    """Finds the clips of an uncurated folder that show footage which was removed from it, with the reasons."""
    if not len(fingerprints.read_removed(dataset_folder)):
        return {}
    return find_withheld(dataset_folder, list_clip_ids(dataset_folder), dataset_folder, held_out=())


def find_copies(
    dataset_folder: str, clip_ids: Collection[str], originals: pa.Table, stored_in: Sequence[str] = ()
) -> dict[str, str]:
    """Finds the clips that show footage of the fingerprints `originals`, and returns {clip ID: ID of the original}.

    They need the column `clip_id`. Where one of the folders `stored_in` still has an original, its frames decide.
    """
    searched = read_clips(1, dataset_folder, dict.fromkeys(clip_ids, TRAINED))
    with closing(StoredClips(dataset_folder, may_write=False)) as stored:
        matches = _search(stored, chain(withholding.read_originals(0, originals, stored_in), searched))
        stored.warn_of_unreadable_clips()
    return {clip_id: original for _, clip_id, _, original, _ in matches}


def find_copies_within(dataset_folder: str, originals: pa.Table) -> tuple[dict[str, str], removal_searches.Search]:
    """Searches a dataset for copies of some of its clips, which are given as index rows with the `COLUMNS`.

    Returns {ID of a copy: ID of its original}, and the part of the result that frames could confirm.
    """
    others = dict.fromkeys(list_clip_ids(dataset_folder).difference(originals["clip_id"].to_pylist()), TRAINED)
    first = Clips(0, originals, dataset_folder, [withholding.REMOVED] * len(originals))
    with closing(StoredClips(dataset_folder, may_write=False)) as stored:
        matches = _search(stored, chain([first], read_clips(1, dataset_folder, others)))
        stored.warn_of_unreadable_clips()
        readable = np.flatnonzero(stored.is_readable)
        contents = dict(zip(stored.ids_of(readable), stored.content[readable].tolist()))
    copies = {clip_id: original for _, clip_id, _, original, _ in matches}
    return copies, removal_searches.Search.of(originals["clip_id"].to_pylist(), copies, contents)


def list_clip_ids(dataset_folder: str) -> set[str]:
    tables = shards.iter_index(dataset_folder, ["clip_id"])
    return {clip_id for table in tables for clip_id in table["clip_id"].to_pylist()}


def _search_once(
    folders: Sequence[str], request: Any, parts: Iterable[Clips], clip_ids: Collection[str] = ()
) -> list[_Match]:
    """Works like `_search`, but reads the `parts` only if no result is stored for this request and these folders."""

    def search() -> tuple[list[_Match], str]:
        with closing(StoredClips(*folders, may_write=False)) as stored:
            return _search(stored, parts), stored.describe_unreadable_clips()

    matches, warning = search_results.load_or_search(
        folders, request, search, clip_ids=clip_ids, code=Path(__file__).parents[1]
    )
    if warning:
        log.warning(warning)
    return list(map(tuple, matches))


def _search(stored: StoredClips, parts: Iterable[Clips]) -> list[_Match]:
    """Finds the clips that show footage which another group withholds from them."""
    roles, group_list = list[withholding.Role](), list[int]()
    for group, rows, folder, own_roles in parts:
        stored.add(rows, folder)
        roles += own_roles
        group_list += [group] * len(rows)
    stored.finish()
    groups = stored.groups = np.array(group_list, np.int64)
    withheld, barred_by = np.array([role[:2] for role in roles], np.uint8).reshape(-1, 2).T

    # Frame numbers and records match clips within a group too, and the search may stop at a clip's first match.
    max_bits = Duplicates().max_distance_bits
    pairs = find_barred(stored, withheld, barred_by, max_bits, NO_PAIRS)
    stopped = np.isin(np.arange(len(stored)), pairs[groups[pairs[:, 0]] == groups[pairs[:, 1]], 0])
    for is_own in (groups == group for group in np.unique(groups[stopped])):
        pairs = np.r_[
            pairs, find_barred(stored, withheld * ~is_own, barred_by * (stopped & is_own), max_bits, NO_PAIRS)
        ]

    # A fingerprint may have nothing but its ID.
    ids = stored.ids_of(np.arange(len(stored)))
    withheld_by_id = defaultdict[str, list[int]](list)
    for other in np.flatnonzero(withheld).tolist():
        withheld_by_id[ids[other]].append(other)
    same_ids = [(clip, other) for clip, clip_id in enumerate(ids) for other in withheld_by_id.get(clip_id, ())]
    return [
        (group_list[clip], ids[clip], group_list[other], ids[other], roles[other].fate)
        for clip, other in [*pairs.tolist(), *same_ids]
        if groups[clip] != groups[other] and barred_by[clip] & withheld[other]
    ]
