"""Reads the selection, the table of curated clips. A few numbers of each clip stay in memory for sampling."""

import copy
import hashlib
import logging
import posixpath
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from jaxtyping import Bool, Float32, Int32, Int64

from ...shared import files
from ...shared.dataset.choice import COLUMNS, Request, Withheld, choose
from ...shared.dataset.folder import DatasetFolder
from ...shared.errors import InputError, StorageError
from ...shared.files import stamps
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.process import terminal
from ...shared.shards import current
from ...shared.shards import selection as selections
from ...shared.shards.distinct_rows import map_rows
from ...shared.shards.exclusion_columns import fingerprints, further_fingerprints, map_unusable_labels
from ...shared.shards.index import check_paths
from ...shared.shards.kept import (
    EXCLUSION_COLUMNS,
    GEOMETRY_IF_POSSIBLE,
    NAMED_CLIPS,
    RANGE_COLUMNS,
    Needs,
    usable_ranges,
)
from ...shared.shards.row_types import SelectionRow
from ...shared.shards.selection import selection_uri, stored_schema
from .mapped_table import MappedTable

log = logging.getLogger(__name__)

TOO_SHORT_REMEDY = "Add a shorter size to `sizes` or, if time jumps in the clips, curate with `split_at_jumps=false`."
MIN_SHARED_ROWS = 5_000
"""A smaller selection is not worth a temporary file, so each process has its own copy."""
HASHED = ("clip_id", "dataset", "weight", "num_frames", "height", "width", "work_key", "shard")
"""The columns that determine the training samples, and that are therefore hashed into `Clips.hash`."""
_ALWAYS_HASHED_FILTERS = ("edge_px", "residual_px", "cycle_px", "uncertainty")
JUMP_REMEDY = "To train across jumps in time, curate with `--set split_at_jumps=false`."
SUMMARY = (*HASHED, "split", "fps", "jumps", *EXCLUSION_COLUMNS)
"""Columns that are read for every clip."""
MAX_CACHED_ROWS = 1000
"""The size of the cache of rows. Reading ahead asks for each row several times."""


def find(folder: str) -> str:
    """Returns the URI of a folder's selection, or `folder` if it is a Parquet file. Raises InputError if missing."""
    uri = folder if folder.endswith(".parquet") else selection_uri(folder)
    if not files.exists(uri):
        raise InputError(f"{uri} does not exist: run `worldreel curate {folder}` first")
    return uri


def check_current(dataset_folder: str) -> frozenset[str]:
    """Raises InputError if a dataset was never curated, or if its shards have changed since.

    Returns the shards that are missing because the folder is a partial copy. A Parquet file that is named directly only
    has to exist.
    """
    return frozenset() if find(dataset_folder) == dataset_folder else selections.check_current(dataset_folder)


class Selection:
    """Gives access by row number to the selection, the table in which `curate` lists a dataset's clips.

    It can be sent to other processes.
    """

    def __init__(
        self,
        selection: str | Path | pa.Table,
        *,
        shards_elsewhere: bool = False,
        absent: Collection[str] = (),
        is_shared: bool = False,
    ) -> None:
        """Opens a selection.

        Args:
            selection: A dataset folder, a Parquet file, or a table.
            shards_elsewhere: Whether to allow shards outside the dataset folder. Otherwise they raise InputError.
            absent: The shards that are missing. Their clips keep their row numbers, but are never sampled.
            is_shared: Whether the other ranks of this machine should find the temporary file of a large selection.
                Call `unlink_shared_file` once all ranks have opened the selection.
        """
        self._folders: list[DatasetFolder] = []
        self._withheld: tuple[Withheld, ...] = ()
        self._elsewhere = shards_elsewhere
        self._cached_rows: dict[int, SelectionRow] = {}

        self.uri = "" if isinstance(selection, pa.Table) else find(str(selection))
        self._stored = selection if isinstance(selection, pa.Table) else _load(self.uri)
        if not is_shared:
            self.unlink_shared_file()
        self.metadata: Mapping[bytes, bytes] | None = self._table.schema.metadata
        self.num_rows: int = len(self._table)
        if self.uri:
            self._folders = self._open_folders(absent)

    def _open_folders(self, absent: Collection[str]) -> list[DatasetFolder]:
        """Opens the folders whose removals apply: that of the selection, and those of its shards on a disk.

        Other buckets are not asked, because merely opening a selection must not contact the addresses that it names.
        """
        own_path = posixpath.dirname(files.absolute(self.uri))
        paths = set[str]()
        if self._elsewhere:
            tars = self._table["shard"].unique().drop_null().to_pylist()
            shard_folders = {posixpath.dirname(files.join(own_path, tar)) for tar in tars}
            paths = {current.locate(folder)[0] for folder in shard_folders if folder.startswith(("/", "file://"))}
        folders = [DatasetFolder(own_path, absent), *map(DatasetFolder, sorted(paths - {own_path}))]
        # This reads their records now, so that a later removal cannot change the rows of one rank or worker alone.
        return [folder for folder in folders if any((folder.removed_ids, folder.undecided_ids, folder.missing_shards))]

    def without(self, reasons: Mapping[str, str], splits: Sequence[str]) -> "Selection":
        """Returns a selection in which these clips have the sampling weight 0, where they are in one of `splits`."""
        selection = copy.copy(self)
        selection._withheld += (Withheld(reasons, splits),)
        return selection

    def unlink_shared_file(self) -> None:
        """Makes sure that no temporary file remains, however the run ends. The selection stays readable."""
        if isinstance(self._stored, MappedTable):
            self._stored.unlink()

    @property
    def _table(self) -> pa.Table:
        return self._stored.table if isinstance(self._stored, MappedTable) else self._stored

    def batches(self, columns: Sequence[str] = SUMMARY) -> Iterator[pa.RecordBatch]:
        """Yields all rows of the clip table as Arrow batches, with `columns` and those that `choose` needs.

        Columns that the table lacks are left out. A clip that no request may get keeps its row number, but has the
        sampling weight 0. A shard path outside the dataset folder raises InputError, unless `shards_elsewhere` is set.
        """
        columns = [name for name in dict.fromkeys((*columns, *COLUMNS)) if name in self._table.column_names]
        for batch in self._table.select(columns).to_batches():
            if self.uri and not self._elsewhere:
                check_paths(pa.Table.from_batches([batch]), self.uri)
            choice = choose(batch, Request(curation="ignored", withheld=self._withheld), self._folders)
            yield batch if choice.is_chosen.all() else _without_weight(batch, ~choice.is_chosen)

    def has(self, column: str, partial_clips: bool = False) -> bool:
        """Returns whether any clip with a sampling weight, in any split, has a non-empty value in `column`."""
        request = Request(partial_clips=partial_clips)
        batches = (batch for batch in self.batches([column]) if column in batch.schema.names)
        return any(any(batch[column].filter(choose(batch, request).is_chosen).to_pylist()) for batch in batches)

    def rescale_to_mixture(
        self, rows: Int32[np.ndarray, " n"], weights: Float32[np.ndarray, " n"]
    ) -> Float32[np.ndarray, " n"]:
        """Rescales the weights of the sampled rows, so that each dataset has the share that `curate` was asked for.

        The stored weights give those shares only if all clips are sampled, including the partly usable and the short
        ones. The sum of the weights stays the same.
        """
        mixture = selections.mixture_of(self._table.schema)
        if not mixture or not len(rows):
            return weights

        return selections.rescale_to_mixture(weights, self._table["dataset"].take(rows), mixture)

    def row(self, number: int) -> SelectionRow:
        if number not in self._cached_rows:
            if len(self._cached_rows) >= MAX_CACHED_ROWS:
                self._cached_rows.clear()
            self._cached_rows[number] = self._table.slice(number, 1).to_pylist()[0]
        return self._cached_rows[number]


def _load(uri: str) -> pa.Table | MappedTable:
    """Reads a small selection into memory, and maps a temporary copy of a large one, so that any row is at hand."""
    version = files.identity(uri), stamps.read(uri)
    # Arrow's own reader of buckets does not wait for one that is busy
    file = pq.ParquetFile(files.split(uri)[1] if files.has_path(uri) else files.open_input(uri))
    schema = stored_schema(file.schema_arrow, uri).with_metadata(file.schema_arrow.metadata or {})

    def read_batches() -> Iterator[pa.RecordBatch]:
        return (batch.cast(schema) for batch in file.iter_batches(columns=schema.names))

    if file.metadata.num_rows >= MIN_SHARED_ROWS:
        try:
            return MappedTable(repr((files.absolute(uri), version, schema.names)), schema, read_batches)
        except (OSError, InputError, StorageError) as error:
            log.warning(
                f"{uri}: could not be copied to the temporary folder, so each process keeps it in memory. "
                f"Set TMPDIR to a local disk with free space. The error was: {error}"
            )
    return file.read(schema.names).cast(schema)


def _without_weight(batch: pa.RecordBatch, rows: Bool[np.ndarray, " n"]) -> pa.RecordBatch:
    """Returns the batch with the sampling weight 0 in the marked rows."""
    for name in {"weight", "partial_weight"} & set(batch.schema.names):
        weights = np.where(rows, np.float32(0), batch[name].to_numpy(zero_copy_only=False))
        batch = batch.set_column(batch.schema.get_field_index(name), name, pa.array(np.nan_to_num(weights)))
    return batch


@dataclass(frozen=True, kw_only=True, eq=False)
class Clips:
    """A compact in-memory index of the clips that training may sample, with one array entry for each clip.

    The clips have the same order as in the table that `curate` writes, however the dataset is split into files.
    """

    row: Int32[np.ndarray, " n"]
    """Row number in the selection."""
    dataset: Int32[np.ndarray, " n"]
    """Index into `datasets`."""
    shape: Int32[np.ndarray, " n"]
    """Index into `shapes`."""
    weight: Float32[np.ndarray, " n"]
    fps: Float32[np.ndarray, " n"]
    datasets: tuple[str, ...]
    shapes: tuple[tuple[int, int, int], ...]
    """Frames, height and width. The frames are those of a clip's longest usable frame range; 0 if it has none."""
    hash: str
    """A hash of the clips, their weights, their labels and the pixel filter. It names the data in a run's history."""
    exclusions_hash: str
    """A hash of what else `curate` has excluded from these clips. Neither hash depends on the row groups."""
    num_partial: int
    """The number of clips that give samples only with `partial_clips`, whether it is set or not."""
    short_partial: str
    """A message about the partly usable clips that give no samples in either case, or "" if there are none."""
    partial_ids: tuple[str, ...]
    """The IDs of the first few clips that only `partial_clips` uses."""
    lacks_labels: bool
    """Whether any clip has a label that is missing, or excluded in some of its frames."""


def load_clips(
    selection: Selection,
    splits: Sequence[str],
    partial_clips: bool = False,
    min_frames: int = 1,
    needs: Needs = GEOMETRY_IF_POSSIBLE,
) -> Clips:
    """Scans the table of curated clips, and builds an index of those that training may sample.

    Args:
        splits: The splits to use, such as "train".
        partial_clips: Whether to also use frames that `curate` rejected, if the needed labels are reliable there.
        min_frames: The shortest frame range of a partly usable clip that counts.
        needs: The alternative sets of labels that make a frame usable. A clip without such frames stays in the index,
            with a length of 0.

    Raises:
        InputError: If there is no such clip.
    """
    pixel_filter = PixelFilter.of(selection.metadata)
    digest = hashlib.blake2b(digest_size=16)
    exclusions_digest = hashlib.blake2b(digest_size=16)
    datasets = dict[str, int]()
    shapes = dict[int, int]()
    columns: list[tuple[np.ndarray, ...]] = []
    partial_ids: list[str] = []
    num_rows = num_partial = num_short = 0
    lacks_labels = has_jumps = False

    for batch in selection.batches():
        whole, partial = (
            choose(batch, Request(splits=splits, partial_clips=is_partial, min_frames=min_frames))
            for is_partial in (False, True)
        )
        choice = partial if partial_clips else whole

        partial_rows = np.flatnonzero(partial.is_chosen & ~whole.is_chosen)
        is_long = _usable_lengths(batch.take(partial_rows), needs, min_frames, True) > 0
        num_short += int((~is_long).sum())
        has_jumps |= any(row.get("jumps") for row in batch.take(partial_rows[~is_long]).to_pylist())
        partial_rows = partial_rows[is_long]
        num_partial += len(partial_rows)
        partial_ids += batch["clip_id"].take(partial_rows[: NAMED_CLIPS - len(partial_ids)]).to_pylist()

        chosen_rows = np.flatnonzero(choice.is_chosen)
        clips = batch.take(pa.array(chosen_rows))
        digest.update(_serialize_for_hash(clips, choice.weights[chosen_rows]))
        exclusions = further_fingerprints(clips, soft_weights=pixel_filter.soft_weights, partial_clips=partial_clips)
        exclusions_digest.update("".join(f"{text}\n" for text in exclusions).encode())

        # Store datasets and shapes as small integer codes. A shape is first packed into one integer.
        names = clips["dataset"].dictionary_encode()
        codes = np.array([datasets.setdefault(name, len(datasets)) for name in names.dictionary.to_pylist()], np.int32)
        height, width = (clips[name].to_numpy().astype(np.int64) for name in ("height", "width"))
        frames = _usable_lengths(clips, needs, min_frames, partial_clips)
        lacks_labels |= bool(map_unusable_labels(clips, bool).any())
        packed, shape_indices = np.unique(frames << 40 | height << 20 | width, return_inverse=True)
        shape_codes = np.array([shapes.setdefault(int(shape), len(shapes)) for shape in packed], np.int32)

        rows = (chosen_rows + num_rows).astype(np.int32)
        dataset = codes[names.indices.to_numpy()]
        fps = clips["fps"].to_numpy(zero_copy_only=False).astype(np.float32)
        columns.append((rows, dataset, shape_codes[shape_indices], choice.weights[chosen_rows], fps))
        num_rows += len(batch)

    short_remedy = f"{TOO_SHORT_REMEDY} {JUMP_REMEDY}" if has_jumps else TOO_SHORT_REMEDY
    short_clips = terminal.number(num_short, "partly usable clip")
    short_partial = f"Training cannot use {short_clips} without {min_frames} usable frames in a row. {short_remedy}"
    if not any(len(rows) for rows, *_ in columns):
        problem = f"No kept clip is in the split {' or '.join(splits)}."
        remedy = "To train on held-out clips too, add `--set 'splits=[train, validation, test]'`."
        if not selection.has("keep"):
            problem = f"`curate` kept 0 of {terminal.number(num_rows, 'clip')}."
            remedy = "Run `worldreel clips` on the dataset folder to see why."
        if num_partial:
            remedy = f"You can set partial_clips=true to use {terminal.number(num_partial, 'partly usable clip')}."
        elif num_short:
            remedy = f"No partly usable clip has {min_frames} usable frames in a row. {short_remedy}"
        raise InputError(f"{selection.uri or 'the selection'}: has no clip to train on. {problem} {remedy}")

    row, dataset, shape, weights, fps = (np.concatenate(column) for column in zip(*columns))
    return Clips(
        row=row,
        dataset=dataset,
        shape=shape,
        weight=weights,
        fps=fps,
        datasets=tuple(datasets),
        shapes=tuple((packed >> 40, packed >> 20 & 0xFFFFF, packed & 0xFFFFF) for packed in shapes),
        hash=hashlib.blake2b(digest.digest() + _serialize_filter(pixel_filter), digest_size=16).hexdigest(),
        exclusions_hash=exclusions_digest.hexdigest(),
        num_partial=num_partial,
        short_partial=short_partial if num_short else "",
        partial_ids=tuple(partial_ids),
        lacks_labels=lacks_labels,
    )


def _usable_lengths(
    clips: pa.RecordBatch, needs: Needs, min_frames: int, partial_clips: bool
) -> Int64[np.ndarray, " n"]:
    """Returns, for each clip, the largest number of consecutive frames that have the labels which training needs."""

    def longest_range(row: SelectionRow) -> int:
        ranges = usable_ranges(row, needs, min_frames, partial_clips=partial_clips)
        return max((frames.length for frames in ranges), default=0)

    lengths = clips["num_frames"].to_numpy().astype(np.int64)
    lengths *= map_unusable_labels(clips, lambda labels: any(map(labels.isdisjoint, needs)))

    # Only the clips that `curate` did not keep whole must be inspected one by one.
    partial_rows = np.flatnonzero(~clips["keep"].to_numpy(zero_copy_only=False))
    lengths[partial_rows] = map_rows(clips.take(partial_rows), RANGE_COLUMNS, longest_range)
    return lengths


def _serialize_filter(pixel_filter: PixelFilter) -> bytes:
    """Serializes a pixel filter for `Clips.hash`. Checkpoints store that hash, so this form must not change."""
    changed = pixel_filter.model_dump(exclude_defaults=True)
    options = (f"{name}={value!r}" for name, value in pixel_filter if name in (*_ALWAYS_HASHED_FILTERS, *changed))
    return f"PixelFilter({', '.join(options)})".encode() if changed else b""


def _serialize_for_hash(batch: pa.RecordBatch, weight: Float32[np.ndarray, " n"]) -> bytes:
    """Serializes the columns that determine a sample row by row, so that their hash does not depend on batching."""
    columns = [(pa.array(weight) if name == "weight" else batch[name]).cast(pa.string()) for name in HASHED]
    exclusions = fingerprints(batch)
    joined: pa.StringArray = pc.binary_join_element_wise(*columns, exclusions, "\0", null_handling="replace")  # pyright: ignore[reportAttributeAccessIssue]
    return b"".join(memoryview(buffer) for buffer in joined.buffers()[2:] if buffer is not None)
