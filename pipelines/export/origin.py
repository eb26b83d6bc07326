"""Reads the splits, licences and hashes of the dataset that an export or a publication is made from."""

import functools
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from ...shared import config, files, output, shards
from ...shared.dataset.folder import DatasetFolder, locate
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.shards import absent, current, lone_tars, removals
from ...shared.shards.members import unseal
from ...shared.shards.row_types import ColumnValues, IndexRow, with_columns
from ..dataset import journal
from ..dataset.progress import Progress
from . import lineage

_LABEL_FACTS = ("fps", "frames", "source_map", "slots", "crc32", "crc32_added")
"""The entries of a clip's JSON member that determine its frames and labels."""


def has_index(row: ColumnValues) -> bool:
    """Returns False for a row that was rebuilt from a tar, and so lacks later corrections of captions and licences."""
    return lone_tars.UNKNOWN_LICENCE not in (row.get("annotator_licences") or ())


@contextmanager
def explaining_lost_shards(dataset_folder: str) -> Iterator[None]:
    """Adds the remedy to an InputError of the `with` block, if another command has replaced shards meanwhile."""

    def list_shards() -> set[str]:
        with suppress(InputError):  # the block reports this
            listing = current.list_shards(shards.folder_of(dataset_folder))
            return {*listing.present, *listing.absent}
        return set()

    earlier_shards = list_shards()
    try:
        yield
    except InputError as error:
        if earlier_shards <= list_shards():
            raise
        raise InputError(
            f"{dataset_folder}: another command, such as `worldreel remove`, has changed this dataset while it was "
            f"being read. Repeat this command once that one has ended. It stopped with: {error}"
        ) from None


class SourceDataset(DatasetFolder):
    """The dataset from which clips are exported or published. Its splits, licences and hashes are read on demand."""

    def __init__(self, out: str) -> None:
        super().__init__(locate(out))
        self.out = out
        self.shards = shards.folder_of(out)
        self.folder = current.locate(self.shards)[0]
        self._tar_sha256 = functools.cache(lambda tar: shards.tar_sha256(self.shards, tar.removesuffix(".tar")))

    def with_split(self, row: IndexRow) -> IndexRow:
        """Returns the index row with the clip's present split."""
        return with_columns(row, {"split": self.find_split(row)})

    def is_dropped(self, clip_id: str) -> bool:
        """Returns whether `curate` has judged a clip, and a person, a filter or a split has dropped it."""
        return not self.allowed.get(clip_id, True)

    def has_left_split(self, clip_id: str, split: str | None) -> bool:
        """Returns whether `curate` has moved a clip out of this split. No split counts as `train`."""
        return clip_id in self.allowed and (self.curated_splits.get(clip_id) or "train") != (split or "train")

    def fingerprint(self, rows: Iterable[IndexRow], *options: Any) -> str:
        """Hashes the options, these index rows, and the content of the tars that hold their labels."""
        return config.digest([options, [with_columns(row, {"shard": self._tar_sha256(row["shard"])}) for row in rows]])

    def fingerprint_clips(self, rows: Iterable[IndexRow], *options: Any) -> str:
        """Works like `fingerprint`, but gives the same result after other clips were removed from those tars."""
        return config.digest([options, list(map(self._without_location, rows))])

    def _without_location(self, row: IndexRow) -> ColumnValues:
        first_hash = self._first_hashes.get(row["shard"]) or self._tar_sha256(row["shard"])[:16]
        sizes = {part["name"]: part["size"] for part in row["parts"]}
        # An index has the column of a score only as long as one of its clips has that score.
        return {name: value for name, value in row.items() if value is not None} | {"shard": first_hash, "parts": sizes}

    @functools.cached_property
    def _first_hashes(self) -> dict[str, str]:
        """The beginning of the SHA-256 that each tar had when `annotate` wrote it, which the folder's record keeps."""
        present = current.list_current(self.shards) if output.kind_of(self.folder) is kinds.ANNOTATION else {}
        return {f"{name}.tar": shard.version.partition(current.CORRECTED)[0] for name, shard in present.items()}

    def hash_labels(self, row: IndexRow) -> str:
        """Returns a hash of a clip's frames and labels. It does not depend on the clip's caption, licence or shard."""
        if not row.get("parts"):  # `annotate` has not packed the clip yet
            return row["work_key"]
        facts = unseal(shards.read_members(self.shards, row, ())["json"])
        return config.digest([facts.get(name) for name in _LABEL_FACTS], 8)

    def hash_labels_by_id(self, rows: Iterable[IndexRow]) -> dict[str, str]:
        return {row["clip_id"]: self.hash_labels(row) for row in rows}

    def has_identity(self, recorded_identity: Iterable[str]) -> bool:
        """Returns whether this is the dataset whose `identity` a command has recorded, or lies at that one's path."""
        return not set(recorded_identity).isdisjoint(self.identity)

    def has_history(self, recorded_identity: Collection[str]) -> bool:
        """Returns whether this is the very dataset whose `identity` a command has recorded, or a copy of its folder."""
        return self.history in recorded_identity

    def pass_on(self, derived_folder: str, dropped_ids: Collection[str]) -> None:
        """Gives a published or repaired dataset this one's history and removals, for the copies that are made of it."""
        lineage.record(derived_folder, self.lasting_history, dropped_ids)
        lineage.inherit_removals(derived_folder, self.folder)

    def lacks_shard_of(self, clip_ids: Iterable[str]) -> bool:
        """Returns whether one of these clips may be in a shard that is missing from the folder."""
        if not self.is_partial:
            return False
        return any(clip_id not in self.clip_ids and clip_id not in self.removed_ids for clip_id in clip_ids)

    @functools.cached_property
    def identity(self) -> list[str]:
        """Two fingerprints of this dataset, saved with exported files to tell later whether they came from it.

        The first hashes the folder's path, so it survives rebuilding the dataset in place, but it also matches an
        unrelated dataset there. The second is its `history`. Nothing is written to the dataset, which may be read-only.
        """
        return [config.digest(self.folder, 8), self.history]

    @functools.cached_property
    def history(self) -> str:
        """The `lasting_history`, or else a hash of the shards, which survives a move but no update."""
        if self.lasting_history:
            return self.lasting_history
        return config.digest([self._tar_sha256(f"{name}.tar") for name in current.list_current(self.shards)], 8)

    @functools.cached_property
    def lasting_history(self) -> str:
        """A fingerprint that survives moves and updates of this dataset, but differs for an unrelated one at its path.

        It comes from the journal of this dataset or of its original. A merged or downloaded dataset has none.
        """
        return config.digest(self.first_event, 8) if self.first_event else lineage.read(self.folder).history

    @functools.cached_property
    def dropped_ids(self) -> set[str]:
        """The IDs of the clips that the updates of a published or repaired dataset have rightly deleted.

        A merged dataset has those of the datasets that its tars link to.
        """
        tars = (current.uris_of(self.shards, name)[0] for name in current.list_current(self.shards))
        links = filter(os.path.islink, tars)
        parents = {current.locate(os.path.dirname(os.path.realpath(link)))[0] for link in links}
        return {clip_id for folder in (self.folder, *parents) for clip_id in lineage.read(folder).dropped_ids}

    @functools.cached_property
    def first_event(self) -> str:
        """The first line of the dataset's journal, or "" if it has none."""
        return journal.read_first_line(self.folder)

    @functools.cached_property
    def clip_ids(self) -> set[str]:
        """The IDs of the clips in the shards that are present."""
        tables = shards.iter_index(self.shards, ["clip_id"])
        return {clip_id for table in tables for clip_id in table["clip_id"].to_pylist()}

    @functools.cached_property
    def sources(self) -> set[str]:
        """The videos of the shards that are present, and those that clips were removed from."""
        tables = shards.iter_index(self.shards, ["source"])
        return {source for table in tables for source in table["source"].to_pylist()} | removals.videos(self.folder)

    @functools.cached_property
    def licences(self) -> dict[str, str | None]:
        """The licence of each clip whose index is present, by its ID. It ends at an index that is damaged."""
        licences = {}
        with suppress(InputError):  # reading the clips reports this, and removals must still reach the copies
            for table in shards.iter_index(self.shards, ["clip_id", "licence", "annotator_licences"]):
                licences |= {row["clip_id"]: row["licence"] for row in table.to_pylist() if has_index(row)}
        return licences

    @functools.cached_property
    def allowed(self) -> dict[str, bool]:
        """Whether `curate` has allowed each clip that it has judged, by its ID."""
        with suppress(InputError):  # choosing the clips reports this, and removals must still reach the copies
            return self.read_allowed()
        return {}

    @functools.cached_property
    def is_partial(self) -> bool:
        """Whether the folder lacks the tar or the index of a shard."""
        return absent.is_partial(self.out)

    @functools.cached_property
    def is_unfinished(self) -> bool:
        """Whether `annotate` is still at work on the dataset, or was interrupted."""
        return files.exists(files.join(self.folder, "progress.json")) and not Progress.read(self.folder).complete
