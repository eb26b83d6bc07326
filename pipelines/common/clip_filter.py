"""Lists the index rows of the clips that are exported, published, repaired or read whole.

It turns a consumer's options into a request to `shared.dataset.choice`, and adds what only `curate` can find out: which
clips show withheld footage, and which licences allow commercial use.
"""

import functools
import itertools
import logging
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pyarrow as pa
import pyarrow.compute as pc

from ...curate.config import Licences
from ...curate.corpus.footage import datasets
from ...curate.verdicts import licences
from ...shared import config, output, shards
from ...shared.dataset.choice import COLUMNS, NOT_ALLOWED, NOT_JUDGED, Request, Withheld, choose
from ...shared.dataset.folder import HELD_OUT, DatasetFolder, locate
from ...shared.dataset.verdicts import Verdicts
from ...shared.errors import InputError
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.output import kinds
from ...shared.process import terminal
from ...shared.shards import exclusion_columns, selection
from ...shared.shards.kept import EXCLUSION_COLUMNS, kept_exclusions, longest_kept_range
from ...shared.shards.read_ahead import map_ahead
from ...shared.shards.row_types import ColumnValues, IndexRow, SelectionRow, with_columns

log = logging.getLogger(__name__)

SHOWS_HELD_OUT = "found to show held-out footage"
"""Why a training clip of an uncurated folder is left out."""

_refuse_noncommercial = functools.partial(licences.refusal, Licences(commercial_ok=True))
_ROWS_AHEAD = 64
"""The number of rows that are prepared at once in a bucket, where each partly usable clip costs a request."""


@dataclass(frozen=True, kw_only=True)
class ClipFilter:
    """Filters the clips of a dataset by the result of curation, by licence and by split.

    Without arguments, it passes every labeled clip. Whoever hands clips out gets the filter from `of` or `for_clip`.
    """

    kept: bool = False
    """Only what `curate` kept. The rows must be read by `read_kept`."""
    allowed: bool = False
    """Only the clips that `curate` has judged and allowed, with all their frames and labels."""
    accepts_outdated: bool = False
    """Goes on with the verdicts of an outdated selection, unless these depend on licences or supplied scores."""
    withheld: Mapping[str, str] = field(default_factory=dict)
    """Clips to leave out, without a need for a current selection, each with its reason."""
    without_copies: bool = False
    """Leaves out the copies of removed footage, which in a curated folder the selection does."""
    uses_splits: bool = True
    """Whether the consumer tells the splits apart. If so, `without_copies` keeps held-out footage out of `train`."""
    commercial: bool = False
    """Only clips whose pixels and annotators are known to allow commercial use."""
    split: str = "all"
    """Only the clips of this split. A clip without a split counts as `train`."""

    @classmethod
    def of(
        cls, dataset_folder: str, *, kept: bool | None = None, commercial: bool = False, split: str = "all"
    ) -> "ClipFilter":
        """Returns the filter for a consumer of a dataset.

        By default, it passes what `curate` kept, or in an uncurated folder all but the copies of withheld footage.
        `kept=True` insists on curation (`--kept`), and `kept=False` adds the clips whose labels failed (`--all`).
        """
        is_curated = DatasetFolder(locate(dataset_folder)).was_curated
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
        folder = DatasetFolder(locate(dataset_folder))
        if kept is None and selection.is_current(folder.path, warn=False):
            own_rows = (rows.filter(pc.field("clip_id") == clip_id) for rows in folder.iter_selection(COLUMNS))
            kept = any(choose(rows, Request(), [folder]).is_chosen.any() for rows in own_rows)
        return replace(cls(kept=True) if kept else cls.without_dropped(folder.path, clip_id), commercial=commercial)

    @classmethod
    def without_dropped(cls, dataset_folder: str, spared_id: str = "") -> "ClipFilter":
        """Returns a filter that leaves out the clips which `curate` has dropped, even if it is out of date."""
        allowed = DatasetFolder(locate(dataset_folder)).read_allowed()
        return cls(withheld={other: NOT_ALLOWED for other in allowed if not allowed[other] and other != spared_id})

    def rows(self, dataset_folder: str, left_out: Counter[str], clip_id: str | None = None) -> Iterator[IndexRow]:
        """Iterates over the index rows of the clips that pass the filters. `left_out` counts the others by reason.

        With `kept`, each row also says which frames and pixels `curate` excluded. With `kept` or `allowed`, InputError
        is raised if the dataset has not been curated since its labels last changed. `clip_id` limits all this to one
        clip.
        """
        folder = DatasetFolder(locate(dataset_folder))
        verdicts = self._read_verdicts(folder) if self.kept or self.allowed else None
        chosen = self._choose(folder, dataset_folder, verdicts, left_out, clip_id)
        if not self.kept:
            return (row for row, _ in chosen)

        shards_folder = shards.folder_of(dataset_folder)
        add_exclusions = functools.partial(_add_exclusions, shards_folder, folder.pixel_filter)
        return map_ahead(lambda clip: add_exclusions(*clip), chosen, shards_folder, depth=_ROWS_AHEAD)

    def check_complete(self, dataset_folder: str) -> None:
        """Raises InputError if clips with failed labels should pass, but the selection does not tell which they are.

        `rows` only warns. Call this before updating a copy of the dataset, which would lose those clips.
        """
        folder = DatasetFolder(locate(dataset_folder))
        if not self.allowed or not folder.has_selection or "allowed" in folder.schema.names:
            return
        if not all(folder.read_allowed().values()):
            raise InputError(
                f"{selection.selection_uri(folder.path)}: comes from an earlier release, and does not tell the clips "
                "whose labels failed from those that you dropped. To get the former, run "
                f"`{terminal.command('worldreel', 'curate', folder.path)}`."
            )

    def rows_with_dropped(self, dataset_folder: str) -> Iterator[IndexRow]:
        """Iterates like `rows`, and in the same order, but with the clips, frames and pixels that `curate` dropped."""
        verdicts = Verdicts(DatasetFolder(locate(dataset_folder))) if self.kept or self.allowed else None
        request = Request(curation="ignored", refuse_licences=_refuse_noncommercial if self.commercial else None)
        for index in _iter_labeled(dataset_folder, verdicts):
            yield from index.filter(choose(index, request).is_chosen).to_pylist()

    def _read_verdicts(self, folder: DatasetFolder) -> Verdicts:
        """Reads the selection. Raises InputError if it is missing, or too old for this filter."""
        is_outdated = self.accepts_outdated and not folder.filters_metadata and folder.is_outdated
        if not is_outdated:
            folder.check_current()
        try:
            self.check_complete(folder.path)
        except InputError as error:
            log.warning(terminal.plain(str(error)))
        return Verdicts(folder, EXCLUSION_COLUMNS if self.kept else (), is_outdated=is_outdated)

    def _choose(
        self, folder: DatasetFolder, uri: str, verdicts: Verdicts | None, left_out: Counter[str], clip_id: str | None
    ) -> Iterator[tuple[IndexRow, SelectionRow]]:
        """Yields the index row and the verdict of each clip that passes, and finally warns about unjudged clips."""
        request = Request(
            curation="kept" if self.kept else "allowed" if self.allowed else "ignored",
            splits=None if self.split == "all" else (self.split,),
            withheld=[Withheld(self.withheld), Withheld(self._find_copies(folder, uri) if self.without_copies else {})],
            refuse_licences=_refuse_noncommercial if self.commercial else None,
        )
        for index in _iter_labeled(uri, verdicts, clip_id):
            index_rows = index.to_pylist()
            judged = verdicts.look_up(index) if verdicts else index.select(["clip_id", "num_frames"])
            facts = {name: index[name] for name in ("clip_id", "licence", "annotator_licences")}
            if request.splits:
                facts["split"] = pa.array([folder.find_split(row) or "train" for row in index_rows])

            choice = choose(pa.record_batch(dict(zip(judged.schema.names, judged.columns)) | facts), request, [folder])
            left_out.update(filter(None, choice.reasons))
            selected = judged if self.kept else judged.select(["clip_id"])  # only kept clips have exclusions
            yield from itertools.compress(zip(index_rows, selected.to_pylist()), choice.is_chosen)

        if count := left_out[NOT_JUDGED]:
            command = terminal.command("worldreel", "curate", folder.path)
            problem = f"`curate` has not judged {terminal.number(count, 'new clip')} yet"
            log.warning(terminal.plain(f"{uri}: {problem}. To get new clips too, run `{command}`."))

    def _find_copies(self, folder: DatasetFolder, uri: str) -> dict[str, str]:
        """Finds the clips of an uncurated folder that show withheld footage, and returns the reason against each."""
        copies = dict.fromkeys(datasets.find_copies_of_removed(folder.path), NOT_ALLOWED)
        # The splits of a publication were separated when it was written, and a lone tar may lie among unrelated files.
        kind = output.kind_of(folder.path)
        is_separate = kind is kinds.PUBLICATION or (kind is None and uri.endswith(".tar"))
        if not self.uses_splits or self.split in HELD_OUT or is_separate:
            return copies

        splits = read_splits(folder.path)
        training_ids = {clip_id for clip_id, split in splits.items() if split not in HELD_OUT}
        if not 0 < len(training_ids) < len(splits):
            return copies
        return dict.fromkeys(datasets.find_withheld(folder.path, training_ids, folder.path), SHOWS_HELD_OUT) | copies


def read_splits(dataset_folder: str) -> dict[str, str]:
    """Returns the split of each clip that a consumer may get from a folder, by its ID."""
    if selection.has_selection(dataset_folder):
        batches = selection.iter_row_groups(dataset_folder, ["clip_id", "split", "allowed"])
        tables = (batch.filter(batch["allowed"]) for batch in batches)
    else:
        tables = shards.iter_index(dataset_folder, ["clip_id", "split"])
    return {row["clip_id"]: row.get("split") or "train" for table in tables for row in table.to_pylist()}


def _iter_labeled(uri: str, verdicts: Verdicts | None, clip_id: str | None = None) -> Iterator[pa.RecordBatch]:
    """Yields the index rows of the labeled clips, or only of `clip_id`, once per ID.

    A clip that is in several shards comes from the one that `curate` chose, or else from the first.
    """
    seen = set[str]()
    for table in shards.iter_index(uri) if clip_id is None else _find_rows(uri, clip_id):
        numbers = []
        for number, row in enumerate(table.select(["clip_id", "status", "shard"]).to_pylist()):
            tar = verdicts.find_tar(row["clip_id"]) if verdicts else None
            if row["status"] == "annotated" and row["clip_id"] not in seen and tar in (None, row["shard"]):
                seen.add(row["clip_id"])
                numbers.append(number)
        if numbers:
            yield from table.take(numbers).to_batches()


def _find_rows(dataset_folder: str, clip_id: str) -> Iterator[pa.Table]:
    """Yields the index rows of one clip. Of the shards that do not hold it, only the IDs are read."""
    is_wanted = pc.field("clip_id") == clip_id
    tables = shards.iter_index(dataset_folder, ["clip_id", "shard"])
    tars = {tar for table in tables for tar in table.filter(is_wanted)["shard"].to_pylist()}
    return (table.filter(is_wanted) for table in shards.iter_index(dataset_folder, tars=tars))


def _exclusions_of(selected: SelectionRow) -> ColumnValues:
    """Returns the columns of a selection row that tell `read_kept` which pixels to exclude."""
    has_scene_flow = not exclusion_columns.lacks_label(selected, "scene_flow")
    all_instances = has_scene_flow and kept_exclusions(selected).excludes_all_object_motion
    return exclusion_columns.for_index_row(selected, all_instances=all_instances)


def _add_exclusions(folder: str, pixels: PixelFilter, row: IndexRow, selected: SelectionRow) -> IndexRow:
    """Returns a clip's metadata row, extended by which frames curation kept and which pixels it excluded.

    The cache key of the clip's labels (`work_key`) changes too, so that the filtered clip is not mistaken for the
    original.
    """
    if pixels.parts:
        options = pixels.model_dump(exclude={"soft_weights"})
        row = with_columns(row, {"pixels": options, "work_key": f"{row['work_key']}:{config.digest(options)}"})
    for column, excluded in _exclusions_of(selected).items():
        suffix = exclusion_columns.name_behind_scene() if column == "behind_scene" else excluded
        row = with_columns(row, {column: excluded, "work_key": f"{row['work_key']}:{suffix}"})
    if (frames := longest_kept_range(selected)) is None:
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
