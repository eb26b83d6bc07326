"""Records what exported files were made from, and compares that with what a new export would be made from."""

from collections.abc import KeysView, Mapping
from dataclasses import dataclass, field, fields
from typing import Any

from ...shared.output import PackedFacts
from ...shared.shards.row_types import IndexRow
from .decision import Offered
from .deletion import Evidence, VideoHashes
from .origin import SourceDataset, has_index


@dataclass(frozen=True, kw_only=True)
class Provenance:
    """The dataset, labels and options from which a clip or shot was exported.

    It is stored with the export, so that a later export can tell whether it may reuse or replace the files.
    """

    dataset: list[str]
    """The `SourceDataset.identity` of the dataset."""
    licences: dict[str, str | None]
    """The licence of each clip, by its ID."""
    video: list[str] = field(default_factory=list)
    """The `VideoHashes` of the clips' video."""
    label_hashes: dict[str, str] = field(default_factory=dict)
    """A hash of each clip's stored frames and labels, by its ID. Earlier releases did not record it.

    It includes the clips of a shot that are not exported, because they affect its cameras."""
    options_hash: str = ""
    """A hash of the format, its options, and the frames and pixels that `curate` excluded."""
    request: str = ""
    """A hash of the filters that chose the clips."""
    splits: dict[str, str | None] = field(default_factory=dict)
    """The split of each sequence, by its name."""
    unlisted: list[str] = field(default_factory=list)
    """The sequences that no list may name, because they show a dropped clip or have an outdated split."""
    summary_hash: str = ""
    """See `descriptions.hash_summary`. It lets a repeated export skip reading most descriptions."""
    cropping: list[int] = field(default_factory=list)
    """The `Cropping` of the frames, for a repeated export to report. Earlier releases did not record it."""
    has_index: bool = True
    has_source_frames: bool = True
    has_motion: bool = False
    is_anonymized: bool = True
    """Marks a description that names no folder or address; `upgrade.py` converts the others."""

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> "Provenance":
        """Reads the facts of an entry in an export's record, and ignores those that nothing uses any more."""
        names = {known.name for known in fields(cls)}
        return cls(**{name: value for name, value in facts.items() if name in names})

    @classmethod
    def from_rows(
        cls, origin: SourceDataset, rows: list[IndexRow], label_hashes: dict[str, str] | None = None
    ) -> "Provenance":
        """Records the dataset, licences and splits of clips that are being exported, given their index rows.

        `label_hashes` has a checksum of each clip's labels, for detecting changes. By default it comes from the shards.
        """
        if label_hashes is None:
            label_hashes = origin.hash_labels_by_id(rows)
        return cls(
            dataset=origin.identity,
            licences={row["clip_id"]: row["licence"] for row in rows},
            video=list(VideoHashes.of(rows[0])),
            label_hashes=label_hashes,
            splits={row["clip_id"]: row["split"] for row in rows},
            has_index=all(map(has_index, rows)),
        )

    @property
    def clip_ids(self) -> set[str]:
        return set(self.licences)


class Provenances:
    """A mapping that tells, for each exported clip or shot, from which dataset and labels it was made.

    To save memory, entries are not copied, and stay serialized until they are read.
    """

    def __init__(self, facts_by_key: dict[str, Mapping[str, Any]]) -> None:
        self._facts_by_key = facts_by_key

    def __getitem__(self, key: str) -> Provenance:
        return Provenance.from_facts(self._facts_by_key[key])

    def __setitem__(self, key: str, provenance: Provenance) -> None:
        self._facts_by_key[key] = PackedFacts(vars(provenance))

    @property
    def keys(self) -> KeysView[str]:
        return self._facts_by_key.keys()


def compare(evidence: Evidence, existing: Provenance, new: Provenance) -> Offered:
    """Finds out which data of an exported clip or shot a new export of it would lack."""
    origin = evidence.origin
    has_same_labels = existing.label_hashes and existing.label_hashes.items() <= new.label_hashes.items()
    input_ids = existing.clip_ids | existing.label_hashes.keys()
    loses_splits = any(existing.splits.values()) and not any(new.splits.values())
    has_same_history = origin.has_history(existing.dataset)
    return Offered(
        has_other_origin=not origin.has_identity(existing.dataset) and not has_same_labels,
        lacks_shard=(existing.has_index and not new.has_index) or origin.lacks_shard_of(input_ids),
        lacks_selection=loses_splits and origin.lacks_selection,
        lacks_source=existing.has_source_frames and not new.has_source_frames,
        lacks_motion=existing.has_motion and not new.has_motion,
        former_clips=tuple(
            evidence.describe(clip_id, VideoHashes(*new.video), has_same_history=has_same_history)
            for clip_id in sorted(existing.clip_ids - new.clip_ids)
        ),
    )
