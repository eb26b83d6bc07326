"""Chooses the clips that are published, exported or read from Python: all, or only those that `curate` kept."""

from collections import Counter
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

import pyarrow.compute as pc

from ...curate.config import Licences
from ...curate.corpus.sorted_rows import hash_texts
from ...curate.verdicts import licences
from ...shared import config, shards
from ...shared.errors import InputError
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.shards import current, exclusion_columns
from ...shared.shards.kept import EXCLUSION_COLUMNS, WEIGHTING, kept_exclusions, longest_kept_range, sampling_weights
from ...shared.shards.read_ahead import map_ahead
from ...shared.shards.row_types import ColumnValues, IndexRow, SelectionRow, with_columns
from ...shared.shards.selection import Frames, check_current, iter_row_groups, read_schema

_ROWS_AHEAD = 64
"""The number of rows that are prepared at once in a bucket, where each partly usable clip costs a request."""


@dataclass(frozen=True, kw_only=True)
class ClipFilter:
    """Filters the clips of a dataset by the result of curation (`--kept`) and by licence (`--commercial`)."""

    kept: bool = False
    """Only what `curate` kept. The rows must be read by `read_kept`."""
    commercial: bool = False
    """Only clips whose pixels and annotators are known to allow commercial use."""

    def rows(self, dataset_folder: str, left_out: Counter[str]) -> Iterator[IndexRow]:
        """Iterates over the index rows of the clips that pass the filters. `left_out` counts the others by reason.

        With `kept`, each row also says which frames and pixels `curate` excluded, and InputError is raised if the
        dataset has not been curated since its labels last changed.
        """
        if not self.kept:
            return self._filter_rows(dataset_folder, None, {}, left_out)

        check_current(dataset_folder)
        pixel_filter = PixelFilter.of(read_schema(dataset_folder).metadata)
        folder = shards.folder_of(dataset_folder)

        ranges = dict[str, Frames | None]()
        excluded: dict[str, ColumnValues] = {}
        for batch in iter_row_groups(dataset_folder, ["clip_id", *EXCLUSION_COLUMNS, *WEIGHTING]):
            used = batch.filter(sampling_weights(batch) > 0)
            ranges |= {row["clip_id"]: longest_kept_range(row) for row in used.filter(~pc.field("keep")).to_pylist()}
            excluded |= {row["clip_id"]: exclusions for row in used.to_pylist() if (exclusions := _exclusions_of(row))}
        tars = _read_kept_tars(dataset_folder)
        rows = self._filter_rows(dataset_folder, tars.keys(), tars, left_out)

        def make_kept_row(row: IndexRow) -> IndexRow:
            return _add_exclusions(
                folder, row, ranges.get(row["clip_id"]), excluded.get(row["clip_id"], {}), pixel_filter
            )

        return map_ahead(make_kept_row, rows, folder, depth=_ROWS_AHEAD)

    def rows_with_dropped(self, dataset_folder: str) -> Iterator[IndexRow]:
        """Iterates like `rows`, and in the same order, but with the clips, frames and pixels that `curate` dropped."""
        tars = _read_kept_tars(dataset_folder) if self.kept else {}
        return self._filter_rows(dataset_folder, None, tars, Counter())

    def _filter_rows(
        self, dataset_folder: str, kept: Container[int] | None, tars: Mapping[int, str | None], left_out: Counter[str]
    ) -> Iterator[IndexRow]:
        """Yields the index row of each labeled clip that passes the curation and licence filters, once per clip ID.

        `kept` holds the ID hashes of the clips that `curate` kept, or is None to accept all. A clip that is in several
        shards comes from the one that `tars` names, or else from the first. `left_out` counts the rejected clips by
        reason.
        """
        rule = Licences(commercial_ok=self.commercial)
        seen = set[int]()
        for table in shards.iter_index(dataset_folder):
            for row, id_hash in zip(table.to_pylist(), hash_texts(table["clip_id"]).tolist()):
                if row["status"] != "annotated" or id_hash in seen:
                    continue
                if tars.get(id_hash) not in (None, row["shard"]):
                    continue  # `curate` chose the labels that another shard has for this clip
                seen.add(id_hash)
                if kept is not None and id_hash not in kept:
                    left_out["not kept by `worldreel curate`"] += 1
                elif reason := licences.refusal(rule, row["licence"], row["annotator_licences"] or ()):
                    left_out[reason] += 1
                else:
                    yield row


ALL_CLIPS = ClipFilter()


def _read_kept_tars(dataset_folder: str) -> dict[int, str | None]:
    """Maps the ID hash of each kept clip to the name of its tar, or to None if that is not a shard of this dataset."""
    listing = current.list_shards(shards.folder_of(dataset_folder))
    _, prefix = current.locate(listing.folder)
    tar_names = {f"{prefix}{name}.tar": f"{name}.tar" for name in (*listing.present, *listing.absent)}

    tars = {}
    for batch in iter_row_groups(dataset_folder, ["clip_id", "shard", *WEIGHTING]):
        used = batch.filter(sampling_weights(batch) > 0)
        tars.update(zip(hash_texts(used["clip_id"]).tolist(), map(tar_names.get, used["shard"].to_pylist())))
    return tars


def _exclusions_of(selected: SelectionRow) -> ColumnValues:
    """Returns the columns of a selection row that tell `read_kept` which pixels to exclude."""
    return exclusion_columns.for_index_row(selected, all_instances=kept_exclusions(selected).excludes_all_object_motion)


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
