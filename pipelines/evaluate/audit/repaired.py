"""Keeps `audit --repair` from deleting the clips that an earlier audit has written to the same folder."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from ....shared import files, shards
from ....shared.errors import InputError
from ....shared.output import Output, RecordEntry, kinds
from ....shared.shards import current
from ....shared.shards.index_file import read_table
from ....shared.shards.row_types import IndexRow, with_columns
from ...export import deletion
from ...export.decision import Action, Cause, LeftOut, Offered, Request, decide
from ...export.deletion import Evidence, VideoHashes
from ...export.origin import SourceDataset
from ...export.withdrawal import copy_clips
from .parts import AuditPart

_OTHER_FOLDER = "or choose another folder for --repair"


@dataclass
class Leftovers:
    """What becomes of the clips that an earlier audit has repaired, and that the new shards lack."""

    deleted_ids: set[str] = field(default_factory=set)
    kept_ids: set[str] = field(default_factory=set)
    kept_shards: dict[str, RecordEntry] = field(default_factory=dict)
    """The shards that hold the kept clips, which must be committed together with the new shards."""


def check_plan(
    repair_output: Output, planned_parts: Sequence[AuditPart], origin: SourceDataset | None, *, is_sample: bool
) -> None:
    """Raises InputError rather than overwrite a dataset of repaired clips with a less complete one.

    That could happen when `audit --repair` runs again into the same folder, but on only a sample of the clips, or after
    a shard or an index has gone missing.
    """
    _check_indexes(repair_output)

    unchanged_keys = {part.key for part in planned_parts if repair_output.is_up_to_date(part.key, part.fingerprint)}
    complete_keys = (
        key
        for key, result in repair_output.results.items()
        if key.startswith("shards/") and repair_output.is_whole(result)
    )
    replaced_tars = [repair_output.uri(f"{key}.tar") for key in complete_keys if key not in unchanged_keys]

    if replaced_tars and origin is not None:
        action, reason = decide(Offered(lacks_shard=origin.is_partial), Request())
        if action is Action.REFUSE:
            raise InputError(f"{repair_output.folder}: was not updated, because {reason}, {_OTHER_FOLDER}.")

    if is_sample:
        sampled = {name for part in planned_parts for name in (part.place, *part.splits)}
        if origin is not None:  # `sort_out` decides about the dropped clips
            sampled.update(filter(origin.is_dropped, origin.allowed))
        removed_ids = origin.removed_ids if origin else set()
        rows = (row for tar in replaced_tars for row in shards.read_stored_index(tar).to_pylist())
        for row in (row for row in rows if sampled.isdisjoint((row["clip_id"], row["source"]))):
            cause = Cause.REMOVED if row["clip_id"] in removed_ids else Cause.NOT_COVERED
            if decide(LeftOut(cause=cause), Request()).action is Action.REFUSE:
                raise InputError(
                    f"{repair_output.folder}: holds clips outside this sample, which would be deleted. "
                    f"Leave out --sample, {_OTHER_FOLDER}."
                )


def _check_indexes(repair_output: Output) -> None:
    """Raises InputError if a repaired tar has no intact index, which says whether all its clips can be replaced."""
    advice = "Restore it, or move its shard out of the folder to repair those clips again."
    present_shards = current.list_current(repair_output.uri("shards"))
    for name, shard in present_shards.items():
        if not shard.has_index:
            raise InputError(f"{repair_output.uri('shards', name)}.parquet: is missing. {advice}")

    indexes = [shard.index for shard in present_shards.values()]
    try:
        files.for_each(lambda index: len(read_table(index, deletion.COLUMNS)), indexes)
    except InputError as error:
        raise InputError(f"{str(error).removesuffix('.')}. {advice}") from None


def sort_out(
    repair_output: Output, report_output: Output, planned_parts: Sequence[AuditPart], origin: SourceDataset | None
) -> Leftovers:
    """Decides about the repaired clips that the shards of a finished audit lack.

    Such a clip may go if the audit has now judged it, or if the rule for all copies of a dataset allows it. It is kept
    if it is damaged in the dataset. In any other case, the new shards are discarded, and InputError is raised. `origin`
    is None for a source such as `sintel:FOLDER`.
    """
    leftovers = Leftovers()
    new_keys = {part.key for part in planned_parts}
    old_results = {key: result for key, result in repair_output.results.items() if result.is_current}
    replaced_keys = [key for key in old_results.keys() - new_keys if files.exists(repair_output.uri(f"{key}.tar"))]
    if not replaced_keys:
        return leftovers

    judged_ids = {row["clip_id"] for row in _read_rows(report_output, new_keys) if row["status"] == "annotated"}
    repaired_ids = {row["clip_id"] for row in _read_rows(repair_output, new_keys)}
    judged_ids |= repaired_ids  # the report of an earlier release may still call a restored clip unreadable
    splits = {clip_id: split for part in planned_parts for clip_id, split in part.splits.items()}
    unreadable_ids = splits.keys() - judged_ids
    evidence = Evidence(origin, unreadable_ids) if origin else None

    # Earlier releases did not record the dataset. It is taken for the same if it still has one of the repaired clips.
    shares_clip = bool(new_keys & old_results.keys()) or any(
        row["clip_id"] in judged_ids for row in _read_rows(repair_output, replaced_keys)
    )

    def describe(row: IndexRow, has_same_history: bool) -> LeftOut:
        if row["clip_id"] in judged_ids:
            return LeftOut(cause=Cause.AUDITED)
        if row["clip_id"] in unreadable_ids:
            return LeftOut(cause=Cause.UNREADABLE)
        if evidence is None:
            return LeftOut(cause=Cause.FAILED)
        return evidence.describe(row["clip_id"], VideoHashes.of(row), has_same_history=has_same_history)

    try:
        for key in sorted(replaced_keys):
            identity = old_results[key].facts.get("dataset")
            has_same_history = origin.has_history(identity) if origin and identity else shares_clip
            kept_ids = set()
            for row in (row for row in _read_rows(repair_output, [key]) if row["clip_id"] not in repaired_ids):
                action, _ = decide(describe(row, has_same_history), Request())
                if action is Action.REFUSE:
                    raise InputError(
                        f"{repair_output.folder}: was not updated, because it would lose the clip {row['clip_id']}, "
                        f"which is unreadable or missing in the audited dataset. Restore it, {_OTHER_FOLDER}."
                    )
                (leftovers.deleted_ids if action is Action.DELETE else kept_ids).add(row["clip_id"])

            if origin and kept_ids:
                leftovers.kept_ids |= kept_ids
                leftovers.kept_shards |= _keep_clips(repair_output, key, kept_ids, origin, splits)
    except InputError:
        repair_output.discard_hidden()
        report_output.discard_hidden()
        raise
    return leftovers


def _keep_clips(
    repair_output: Output, key: str, clip_ids: set[str], origin: SourceDataset, splits: Mapping[str, str | None]
) -> dict[str, RecordEntry]:
    """Returns a shard that has only these clips of the shard `key`, with their current licences and splits."""
    rows = shards.read_stored_index(repair_output.uri(f"{key}.tar")).to_pylist()
    kept_rows = [
        with_columns(
            row, {"licence": origin.licences.get(row["clip_id"], row["licence"]), "split": splits[row["clip_id"]]}
        )
        for row in rows
        if row["clip_id"] in clip_ids
    ]
    if kept_rows == rows:
        return {key: repair_output.results[key]}
    return copy_clips(repair_output, kinds.REPAIR, key, kept_rows)


def _read_rows(target: Output, shard_keys: Iterable[str]) -> Iterator[IndexRow]:
    for key in shard_keys:
        yield from shards.read_stored_index(target.uri(f"{key}.tar"), [*deletion.COLUMNS, "status"]).to_pylist()
