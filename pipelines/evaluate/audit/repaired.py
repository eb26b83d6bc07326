"""Keeps `audit --repair` from deleting the clips that an earlier audit has written to the same folder."""

from collections.abc import Iterable, Iterator, Sequence

from ....shared import files, shards
from ....shared.errors import InputError
from ....shared.output import Output
from ....shared.shards import current
from ....shared.shards.row_types import IndexRow
from ...export import deletion
from ...export.deletion import DeletionRule, VideoHashes
from ...export.origin import SourceDataset
from .parts import AuditPart


def check_plan(
    repair_output: Output, planned_parts: Sequence[AuditPart], origin: SourceDataset | None, *, is_sample: bool
) -> None:
    """Raises InputError rather than overwrite a dataset of repaired clips with a less complete one.

    That could happen when `audit --repair` runs again into the same folder, but on only a sample of the clips, or after
    a shard or index file of either dataset has gone missing.
    """
    for name, shard in current.list_current(repair_output.uri("shards")).items():
        if not shard.has_index:  # it would be overwritten before it is known whether all its clips can be replaced
            raise InputError(
                f"{repair_output.uri('shards', name)}.parquet: is missing. "
                "Restore it, or move its tar out of the folder to repair those clips again."
            )

    unchanged_keys = {part.key for part in planned_parts if repair_output.is_up_to_date(part.key, part.fingerprint)}
    complete_keys = (
        key
        for key, result in repair_output.results.items()
        if key.startswith("shards/") and repair_output.is_whole(result)
    )
    replaced_tars = [repair_output.uri(f"{key}.tar") for key in complete_keys if key not in unchanged_keys]

    if replaced_tars and origin is not None and origin.is_partial:
        raise InputError(
            f"{repair_output.folder}: was not updated, because a shard or its index is missing from {origin.out}. "
            "Restore it, or choose another folder for --repair."
        )

    if is_sample:
        sampled = {name for part in planned_parts for name in (part.place, *part.clip_ids)}
        if origin is not None:
            sampled |= origin.removed_ids  # these clips are meant to go
        rows = (row for tar in replaced_tars for row in shards.read_stored_index(tar).to_pylist())
        if any(sampled.isdisjoint((row["clip_id"], row["source"])) for row in rows):
            raise InputError(
                f"{repair_output.folder}: holds clips outside this sample, which would be deleted. "
                "Leave out --sample, or choose another folder for --repair."
            )


def find_deleted(
    repair_output: Output, report_output: Output, planned_parts: Sequence[AuditPart], origin: SourceDataset | None
) -> set[str]:
    """Returns the IDs of the repaired clips that the shards of a finished audit lack.

    Such a clip may go if the audit has now judged it, or if the rule for all copies of a dataset allows it. Otherwise,
    the new shards are discarded, and InputError is raised. `origin` is None for a source such as `sintel:FOLDER`.
    """
    new_keys = {part.key for part in planned_parts}
    old_results = {key: result for key, result in repair_output.results.items() if result.is_current}
    replaced_keys = [key for key in old_results.keys() - new_keys if files.exists(repair_output.uri(f"{key}.tar"))]
    if not replaced_keys:
        return set()

    judged_ids = {row["clip_id"] for row in _read_rows(report_output, new_keys) if row["status"] == "annotated"}
    unreadable_ids = {clip_id for part in planned_parts for clip_id in part.clip_ids} - judged_ids
    rule = DeletionRule(origin, unreadable_ids) if origin else None

    # Earlier releases did not record the dataset. It is taken for the same if it still has one of the repaired clips.
    shares_clip = bool(new_keys & old_results.keys()) or any(
        row["clip_id"] in judged_ids for row in _read_rows(repair_output, replaced_keys)
    )

    old_ids = set()
    for key in sorted(replaced_keys):
        identity = old_results[key].facts.get("dataset")
        has_same_history = origin.has_history(identity) if origin and identity else shares_clip
        for row in _read_rows(repair_output, [key]):
            clip_id = row["clip_id"]
            old_ids.add(clip_id)
            if clip_id in judged_ids:
                continue
            if rule is None or rule.find_obstacle(clip_id, VideoHashes.of(row), has_same_history=has_same_history):
                repair_output.discard_hidden()
                report_output.discard_hidden()
                raise InputError(
                    f"{repair_output.folder}: was not updated, because it would lose the clip {clip_id}, which is "
                    "unreadable or missing in the audited dataset. Restore it, or choose another folder for --repair."
                )
    return old_ids - {row["clip_id"] for row in _read_rows(repair_output, new_keys)}


def _read_rows(target: Output, shard_keys: Iterable[str]) -> Iterator[IndexRow]:
    for key in shard_keys:
        yield from shards.read_stored_index(target.uri(f"{key}.tar"), [*deletion.COLUMNS, "status"]).to_pylist()
