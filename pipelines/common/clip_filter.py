"""The gate between a dataset and its consumers: chooses the clips that are exported, published, repaired or read.

Once a folder is curated, a consumer gets what `curate` kept. On request, it also gets the clips whose labels failed a
check. A clip that a person, a filter or a split dropped is not `allowed`, and passes only if the user names it.
The `undecided` clips of changed videos never pass.
"""

import functools
import logging
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

import pyarrow as pa
import pyarrow.compute as pc

from ...curate.config import Licences
from ...curate.corpus.footage.datasets import find_copies_of_removed
from ...curate.corpus.sorted_rows import hash_texts
from ...curate.verdicts import licences
from ...shared import config, files, shards
from ...shared.errors import InputError
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.output import kinds, record
from ...shared.process import terminal
from ...shared.shards import current, exclusion_columns, selection, undecided
from ...shared.shards.kept import EXCLUSION_COLUMNS, WEIGHTING, kept_exclusions, longest_kept_range, sampling_weights
from ...shared.shards.read_ahead import map_ahead
from ...shared.shards.row_types import ColumnValues, IndexRow, SelectionRow, with_columns
from ...shared.shards.selection import Frames, iter_row_groups

log = logging.getLogger(__name__)

SPLITS = ("train", "validation", "test")

# The reasons why the selection leaves a clip out.
NOT_KEPT = "not kept by `worldreel curate`"
NOT_ALLOWED = "dropped by a filter, a review or the search for duplicates"
NOT_JUDGED = "labeled after the last `worldreel curate`"

_ROWS_AHEAD = 64
"""The number of rows that are prepared at once in a bucket, where each partly usable clip costs a request."""


@dataclass
class _Verdicts:
    """Which clips of a selection pass a filter. Clips are given by the hashes of their IDs, to save memory."""

    tars: dict[int, str | None] = field(default_factory=dict)
    """The tar of each clip that passes, or None if that is not a shard of this dataset."""
    reasons: dict[int, str] = field(default_factory=dict)
    """Why each of the other clips is left out."""

    def find_reason(self, id_hash: int) -> str | None:
        return None if id_hash in self.tars else self.reasons.get(id_hash, NOT_JUDGED)


@dataclass(frozen=True, kw_only=True)
class ClipFilter:
    """Filters the clips of a dataset by the result of curation, by licence and by split.

    Without arguments, it passes every labeled clip. Whoever hands clips out gets the filter from `of` or `for_clip`.
    """

    kept: bool = False
    """Only what `curate` kept. The rows must be read by `read_kept`."""
    allowed: bool = False
    """Only the clips that `curate` has judged and allowed, with all their frames and labels."""
    dropped_ids: frozenset[str] = frozenset()
    """Clips to leave out, without a need for a current selection."""
    without_copies: bool = False
    """Leaves out the copies of removed footage, which in a curated folder the selection does."""
    commercial: bool = False
    """Only clips whose pixels and annotators are known to allow commercial use."""
    split: str = "all"
    """Only the clips of this split. A clip without a split counts as `train`."""

    @classmethod
    def of(
        cls, dataset_folder: str, *, kept: bool | None = None, commercial: bool = False, split: str = "all"
    ) -> "ClipFilter":
        """Returns the filter for a consumer of a dataset.

        By default, it passes what `curate` kept, or in an uncurated folder all but the copies of removed footage.
        `kept=True` insists on curation (`--kept`), and `kept=False` adds the clips whose labels failed (`--all`).
        """
        is_curated = was_curated(dataset_folder)
        is_kept = is_curated if kept is None else kept
        if not is_curated and not is_kept:
            return cls(without_copies=True, commercial=commercial, split=split)
        return cls(kept=is_kept, allowed=not is_kept, commercial=commercial, split=split)

    @classmethod
    def for_clip(
        cls, dataset_folder: str, clip_id: str, *, kept: bool | None = None, commercial: bool = False
    ) -> "ClipFilter":
        """Works like `of`, for a clip that the user has named by its ID, and for the other clips of its shot.

        Unless `kept` is True, this clip passes whatever `curate` thinks of it. If it was not kept, or the selection is
        out of date, the filter passes whole clips, and leaves out only the others that are known to be dropped.
        """
        folder = locate(dataset_folder)
        if kept is None and selection.is_current(folder, warn=False):
            id_hash = hash_texts(pa.array([clip_id])).item()
            kept = id_hash in cls(kept=True)._read_verdicts(folder).tars
        if kept:
            return cls(kept=True, commercial=commercial)

        dropped_ids = {other for other, is_allowed in read_allowed(folder).items() if not is_allowed}
        return cls(dropped_ids=frozenset(dropped_ids - {clip_id}), commercial=commercial)

    def rows(self, dataset_folder: str, left_out: Counter[str], clip_id: str | None = None) -> Iterator[IndexRow]:
        """Iterates over the index rows of the clips that pass the filters. `left_out` counts the others by reason.

        With `kept`, each row also says which frames and pixels `curate` excluded. With `kept` or `allowed`, InputError
        is raised if the dataset has not been curated since its labels last changed. `clip_id` limits all this to one
        clip.
        """
        if not self.kept and not self.allowed:
            return self._filter_rows(dataset_folder, left_out, clip_id)

        folder = locate(dataset_folder)
        _check_selection(folder)
        try:
            self.check_complete(folder)
        except InputError as error:
            log.warning(terminal.plain(str(error)))
        rows = self._filter_rows(dataset_folder, left_out, clip_id, self._read_verdicts(folder))
        return _with_exclusions(dataset_folder, rows) if self.kept else rows

    def check_complete(self, dataset_folder: str) -> None:
        """Raises InputError if clips with failed labels should pass, but the selection does not tell which they are.

        `rows` only warns. Call this before updating a copy of the dataset, which would lose those clips.
        """
        folder = locate(dataset_folder)
        if not self.allowed or not selection.has_selection(folder) or "allowed" in selection.read_schema(folder).names:
            return
        if not all(read_allowed(folder).values()):
            raise InputError(
                f"{selection.selection_uri(folder)}: comes from an earlier release, and does not tell the clips whose "
                "labels failed from those that you dropped. To get the former, run "
                f"`{terminal.command('worldreel', 'curate', folder)}`."
            )

    def rows_with_dropped(self, dataset_folder: str) -> Iterator[IndexRow]:
        """Iterates like `rows`, and in the same order, but with the clips, frames and pixels that `curate` dropped."""
        tars = self._read_verdicts(locate(dataset_folder)).tars if self.kept or self.allowed else {}
        rule = Licences(commercial_ok=self.commercial)
        return (row for row, _ in _iter_labeled(dataset_folder, tars) if not _find_licence_refusal(rule, row))

    def _filter_rows(
        self, dataset_folder: str, left_out: Counter[str], clip_id: str | None, verdicts: _Verdicts | None = None
    ) -> Iterator[IndexRow]:
        """Yields the index rows that pass, and finally warns about the clips that `curate` has not judged yet."""
        rule = Licences(commercial_ok=self.commercial)
        splits = Splits(dataset_folder)
        undecided_ids = read_undecided_ids(dataset_folder)
        copy_ids = find_copies_of_removed(locate(dataset_folder)) if self.without_copies else ()
        for row, id_hash in _iter_labeled(dataset_folder, verdicts.tars if verdicts else {}, clip_id):
            if row["clip_id"] in undecided_ids:
                left_out[undecided.REASON] += 1
            elif row["clip_id"] in self.dropped_ids or row["clip_id"] in copy_ids:
                left_out[NOT_ALLOWED] += 1
            elif reason := (verdicts and verdicts.find_reason(id_hash)) or _find_licence_refusal(rule, row):
                left_out[reason] += 1
            elif self.split != "all" and (split := splits.of_row(row) or "train") != self.split:
                left_out[f"in the split {split}"] += 1
            else:
                yield row

        if count := left_out[NOT_JUDGED]:
            command = terminal.command("worldreel", "curate", locate(dataset_folder))
            problem = f"`curate` has not judged {terminal.number(count, 'new clip')} yet"
            log.warning(terminal.plain(f"{dataset_folder}: {problem}. To get new clips too, run `{command}`."))

    def _read_verdicts(self, folder: str) -> _Verdicts:
        listing = current.list_shards(shards.folder_of(folder))
        _, prefix = current.locate(listing.folder)
        tar_names = {f"{prefix}{name}.tar": f"{name}.tar" for name in (*listing.present, *listing.absent)}

        verdicts = _Verdicts()
        for batch in iter_row_groups(folder, ["clip_id", "shard", "work_key", "allowed", *WEIGHTING]):
            is_labeled = batch["work_key"].is_valid().to_numpy(zero_copy_only=False)
            is_allowed = batch["allowed"].to_numpy(zero_copy_only=False)
            passes = sampling_weights(batch) > 0 if self.kept else is_labeled & is_allowed

            hashes = hash_texts(batch["clip_id"])
            tars = map(tar_names.get, batch["shard"].filter(passes).to_pylist())
            verdicts.tars.update(zip(hashes[passes].tolist(), tars))
            verdicts.reasons |= dict.fromkeys(hashes[is_labeled & ~passes & is_allowed].tolist(), NOT_KEPT)
            verdicts.reasons |= dict.fromkeys(hashes[is_labeled & ~passes & ~is_allowed].tolist(), NOT_ALLOWED)
        return verdicts


class Splits:
    """Looks up the splits of a dataset's clips. The selection is read when it is first needed."""

    def __init__(self, dataset_folder: str) -> None:
        self._folder = locate(dataset_folder)

    def of_row(self, row: IndexRow) -> str | None:
        """Returns the split that `curate` gave a clip or its video, or else the split that its index row states.

        A stated split that holds the clip out overrules an outdated selection, because it may be the newer decision.
        """
        split = self.curated.get(row["clip_id"]) or self.curated.get(row["source"]) or row.get("split")
        if self._is_selection_outdated and row.get("split") in ("validation", "test"):
            split = row["split"]
        return split if split in SPLITS else None  # the split becomes a part of file names

    @functools.cached_property
    def curated(self) -> dict[str, str]:
        """Maps each clip ID and each source video to the split that `curate` assigned.

        New labels do not change the splits, so an outdated selection is used too, with a warning.
        """
        if not selection.has_selection(self._folder):
            return {}
        batches = selection.iter_selection(self._folder, ["clip_id", "source", "split"])
        rows = (row for rows in batches for row in rows)
        return {row[column]: sys.intern(row["split"] or "") for row in rows for column in ("clip_id", "source")}

    @functools.cached_property
    def _is_selection_outdated(self) -> bool:
        return selection.has_selection(self._folder) and not selection.is_current(self._folder, warn=True)


def was_curated(dataset_folder: str) -> bool:
    """Whether `curate` has run on a dataset. That still holds if its selection has been lost since."""
    folder = locate(dataset_folder)
    return selection.has_selection(folder) or files.exists(record.place(folder, kinds.CURATION))


def read_allowed(dataset_folder: str) -> dict[str, bool]:
    """Reads whether `curate` has allowed each clip that it has judged, by its ID, even from an outdated selection."""
    folder = locate(dataset_folder)
    allowed = {}
    if selection.has_selection(folder):
        for batch in iter_row_groups(folder, ["clip_id", "work_key", "allowed"]):
            labeled = batch.filter(batch["work_key"].is_valid())
            for clip_id, is_allowed in zip(labeled["clip_id"].to_pylist(), labeled["allowed"].to_pylist()):
                allowed[clip_id] = is_allowed or allowed.get(clip_id, False)  # a merge may have a clip twice
    return allowed


def read_undecided_ids(dataset_folder: str) -> set[str]:
    """Reads the IDs of the earlier clips of changed videos, which the user has not yet kept or replaced."""
    return undecided.clip_ids(locate(dataset_folder))


def locate(dataset_folder: str) -> str:
    """Returns the folder with the selection, also if the user gave the dataset's folder of shards or one tar."""
    folder = current.locate(shards.folder_of(dataset_folder))[0]
    return dataset_folder if folder == files.absolute(dataset_folder) else folder  # messages keep the user's spelling


def _check_selection(folder: str) -> None:
    if was_curated(folder) and not selection.has_selection(folder):
        raise InputError(
            f"{selection.selection_uri(folder)}: is missing, so it is not known which clips were dropped or held out. "
            f"Restore it, or run `{terminal.command('worldreel', 'curate', folder)}`."
        )
    selection.check_current(folder)


def _iter_labeled(
    dataset_folder: str, tars: Mapping[int, str | None], clip_id: str | None = None
) -> Iterator[tuple[IndexRow, int]]:
    """Yields the index row of each labeled clip, or only of `clip_id`, with the hash of its ID, once per ID.

    A clip that is in several shards comes from the one that `tars` names, or else from the first.
    """
    seen = set[int]()
    for table in shards.iter_index(dataset_folder) if clip_id is None else _find_rows(dataset_folder, clip_id):
        for row, id_hash in zip(table.to_pylist(), hash_texts(table["clip_id"]).tolist()):
            if row["status"] == "annotated" and id_hash not in seen and tars.get(id_hash) in (None, row["shard"]):
                seen.add(id_hash)
                yield row, id_hash


def _find_rows(dataset_folder: str, clip_id: str) -> Iterator[pa.Table]:
    """Yields the index rows of one clip. Of the shards that do not hold it, only the IDs are read."""
    is_wanted = pc.field("clip_id") == clip_id
    tables = shards.iter_index(dataset_folder, ["clip_id", "shard"])
    tars = {tar for table in tables for tar in table.filter(is_wanted)["shard"].to_pylist()}
    return (table.filter(is_wanted) for table in shards.iter_index(dataset_folder, tars=tars))


def _find_licence_refusal(rule: Licences, row: IndexRow) -> str | None:
    return licences.refusal(rule, row["licence"], row["annotator_licences"] or ())


def _with_exclusions(dataset_folder: str, rows: Iterator[IndexRow]) -> Iterator[IndexRow]:
    """Extends the rows of kept clips by the frames and pixels that `curate` excluded."""
    folder = locate(dataset_folder)
    shards_folder = shards.folder_of(dataset_folder)
    pixel_filter = PixelFilter.of(selection.read_schema(folder).metadata)

    ranges = dict[str, Frames | None]()
    excluded: dict[str, ColumnValues] = {}
    for batch in iter_row_groups(folder, ["clip_id", *EXCLUSION_COLUMNS, *WEIGHTING]):
        used = batch.filter(sampling_weights(batch) > 0)
        ranges |= {row["clip_id"]: longest_kept_range(row) for row in used.filter(~pc.field("keep")).to_pylist()}
        excluded |= {row["clip_id"]: exclusions for row in used.to_pylist() if (exclusions := _exclusions_of(row))}

    def make_kept_row(row: IndexRow) -> IndexRow:
        clip_id = row["clip_id"]
        return _add_exclusions(shards_folder, row, ranges.get(clip_id), excluded.get(clip_id, {}), pixel_filter)

    return map_ahead(make_kept_row, rows, shards_folder, depth=_ROWS_AHEAD)


def _exclusions_of(selected: SelectionRow) -> ColumnValues:
    """Returns the columns of a selection row that tell `read_kept` which pixels to exclude."""
    has_scene_flow = not exclusion_columns.lacks_label(selected, "scene_flow")
    all_instances = has_scene_flow and kept_exclusions(selected).excludes_all_object_motion
    return exclusion_columns.for_index_row(selected, all_instances=all_instances)


def _add_exclusions(
    folder: str, row: IndexRow, frames: Frames | None, exclusions: ColumnValues, pixels: PixelFilter
) -> IndexRow:
    """Returns a clip's metadata row, extended by which frames curation kept and which pixels it excluded.

    The cache key of the clip's labels (`work_key`) changes too, so that the filtered clip is not mistaken for the
    original.
    """
    if pixels.parts:
        options = pixels.model_dump(exclude={"soft_weights"})
        row = with_columns(row, {"pixels": options, "work_key": f"{row['work_key']}:{config.digest(options)}"})
    for column, excluded in exclusions.items():
        suffix = exclusion_columns.name_behind_scene() if column == "behind_scene" else excluded
        row = with_columns(row, {column: excluded, "work_key": f"{row['work_key']}:{suffix}"})
    if frames is None:
        return row

    # A damaged clip must not end the list of rows. Whoever reads its labels gets the same error, and reports it.
    with suppress(InputError):
        frame_numbers = shards.read_clip(folder, row, ()).frames
        row = with_columns(
            row, {"first_frame": int(frame_numbers[frames.first]), "last_frame": int(frame_numbers[frames.last])}
        )
    return with_columns(
        row,
        {
            "keep": False,
            "kept_frames": [frames._asdict()],
            "num_frames": frames.length,
            "work_key": f"{row['work_key']}:{frames.first}-{frames.last}",
        },
    )


def describe_left_out(left_out: Counter[str]) -> str:
    """Lists the most frequent reasons why clips were left out, for the error that no clip remains."""
    return "; ".join(f"{count} {reason}" for reason, count in left_out.most_common(3)) or "it has none"
