"""Lets a published or repaired dataset pass its history on to the copies that are made of it.

The files are hidden beside the folder's record, so they are not uploaded to the Hugging Face Hub.
"""

import json
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from ...shared import config, files
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.shards import removal_searches, removals
from ..maintain import removed


@dataclass(frozen=True, kw_only=True)
class Lineage:
    """What a derived dataset remembers across its updates. It is empty for any other dataset."""

    parent: str = ""
    """The `SourceDataset.lasting_history` of the dataset that this one was made from."""
    history: str = ""
    """The derived dataset's own `lasting_history`. It changes only with the parent's, and is empty if that is."""
    dropped_ids: list[str] = field(default_factory=list)
    """The clips that an update has deleted for a reason that holds for further copies too, such as a new licence."""


def read(dataset_folder: str) -> Lineage:
    uri = _lineage_uri(dataset_folder)
    if not files.exists(uri):
        return Lineage()
    try:
        return Lineage(**json.loads(files.read_bytes(uri)))
    except ValueError, TypeError:
        raise InputError(f"{uri}: is damaged. Restore it, or delete it and update that dataset again.") from None


def record(derived_folder: str, parent_history: str, dropped_ids: Collection[str]) -> None:
    """Notes an update of a derived dataset. Call it before the commit, after which the dropped clips are unknown."""
    earlier = read(derived_folder)
    lineage = replace(earlier, dropped_ids=sorted({*earlier.dropped_ids, *dropped_ids}))
    if earlier.parent != parent_history:
        history = parent_history and config.digest([parent_history, derived_folder], 8)
        lineage = replace(lineage, parent=parent_history, history=history)
    if lineage != earlier:
        files.write_whole(_lineage_uri(derived_folder), json.dumps(vars(lineage)).encode())


def inherit_removals(derived_folder: str, parent_folder: str) -> None:
    """Copies the parent's log of removals. A publication is shared with others, so its log names and shows no video."""
    entries = removed.Blocklist(parent_folder).all
    if kinds.recorded_kind(derived_folder) is kinds.PUBLICATION:
        entries = [removal.for_publication() for removal in entries]
    else:
        removal_searches.inherit(derived_folder, parent_folder)

    uri = removals.inherited_uri(derived_folder)
    if entries or files.exists(uri):
        removed.write(uri, entries)


def _lineage_uri(dataset_folder: str) -> str:
    return files.join(dataset_folder, kinds.FOLDER, "lineage.json")
