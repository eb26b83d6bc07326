"""Chooses the clips of the training readers, and the length and size of their items."""

import contextlib
import itertools
import os
import platform
import tempfile
import warnings
import weakref
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
import torch
from torch.utils.data import default_collate, get_worker_info

from ....shared import files
from ....shared.dataset.choice import Request, Withheld, choose
from ....shared.dataset.folder import HELD_OUT, DatasetFolder
from ....shared.errors import InputError
from ....shared.process import heap
from ....shared.process.terminal import number
from ....shared.shards import exclusion_columns, kept, selection, undecided
from ....shared.shards.distinct_rows import map_rows
from ....shared.shards.index import distinct_texts
from ....shared.shards.removals import removed_uri
from ....shared.shards.resizing import ResizeCounter
from ....shared.shards.row_types import SelectionRow, with_columns
from ..folders import MixedFolders, find_withheld, list_shares
from ..splits import Split, check_split
from .building import Item, build_item
from .labels import LABELS, LENGTHS, parse_label_names
from .plan import Pick, Plan
from .sizes import Sizes, choose_size, index_sizes, parse_sizes
from .windows import find_first_window, list_windows, pick_window

_COLUMNS = ("clip_id", "dataset", "split", "height", "width", "caption", "source", "shard", "parts", "jumps", "fps")
_COLUMNS += (*kept.EXCLUSION_COLUMNS, *kept.WEIGHTING)
_SCHEMA = pa.schema(map(selection.CURATED.field, _COLUMNS))
"""The rows of all folders get this schema, because releases differ in the order and the types of their columns."""
_RATE_TOLERANCE = 0.002
"""A clip of 23.976 fps counts as one of 24."""


class ItemReader:
    """Reads the clips of curated datasets as training samples: dictionaries of tensors of one length and size.

    A clip that curation kept only in part is included if that part is long enough. The reader keeps no per-clip
    metadata in memory, so it is cheap to send to data loader workers.

    Warns if clips are left out, upscaled, or trimmed to the default length. Raises InputError if the results of
    curation are missing or out of date, or if no clip is left.
    """

    def __init__(
        self,
        out: MixedFolders,
        split: Split,
        frames: int | None,
        size: Sizes | None,
        labels: Collection[str] | None,
        weights: bool,
        window: str | None,
        partial_clips: bool = False,
        fps: tuple[float, float] | None = None,
        normalize: bool = False,
        batch_size: int | None = None,
    ) -> None:
        """Scans the folders' selections to choose the sample length and size, and to count the usable clips.

        The arguments are those of `ClipDataset`.
        """
        if frames is not None and frames < 2:
            raise InputError(f"frames is {frames}, expected at least 2 frames")
        given_sizes = parse_sizes(size, batch_size)
        if window not in ("first", "random", None):
            raise InputError(f"window is {window!r}, expected 'first' or 'random'")
        if fps is not None and not (np.shape(fps) == (2,) and None not in fps and 0 <= fps[0] <= fps[1]):
            raise InputError(f"fps is {fps}, expected the lowest and the highest frame rate, such as (7, 11)")
        check_split(split)

        self.split: Split = split
        self._labels = parse_label_names(labels)
        if normalize and self._labels.isdisjoint(LENGTHS):
            raise InputError(f"normalize=True would have no effect, unless labels has one of {', '.join(LENGTHS)}")
        self._normalize = normalize
        self._judged = {name for label in self._labels for name in LABELS[label].judged_as}
        self._required = sorted({name for label in self._labels for name in LABELS[label].required})
        self._has_weights = weights
        self._window = window
        self._partial_clips = partial_clips
        self._fps = None if fps is None else tuple(fps)
        self._copy = ""
        """The path of a temporary file with the usable rows, if `keep_selection` has written one."""

        paths, shares = list_shares(out)
        if split in HELD_OUT or len(paths) == 1:  # an evaluation sees each clip once, as in `train`
            shares = None

        # The caller may change its working directory.
        self.folders = [path if files.is_remote(path) else files.absolute(path) for path in paths]
        self._name = ", ".join(self.folders)
        self._folders = [DatasetFolder.open_curated(path) for path in self.folders]
        self._withholding_uris = [uri(path) for path in self.folders for uri in (removed_uri, undecided.list_uri)]
        uris = (*map(selection.selection_uri, self.folders), *self._withholding_uris)
        self._identities = {uri: _identify(uri) for uri in uris}
        request = Request(splits=None if split == "all" else (split,))
        self._requests = [replace(request, withheld=[Withheld(clips)]) for clips in find_withheld(self.folders, split)]
        self._factors = [dict[str, float]() for _ in self.folders]
        """The factor for the weights of each dataset, with which all shares hold over the usable clips."""

        self.frames: int = frames or 2  # the search for the default length considers clips of any length
        self.frames = frames or self._find_shortest_length()
        self.counts: list[int] = []
        """The number of items in each row group of the selections, one folder after the other."""
        longest, stored_sizes = self._count_usable_clips()
        self.sizes = given_sizes or [stored_sizes.most_common(1)[0][0]]
        self._fit_mixtures(shares)
        self.plan = self._make_plan(shares, batch_size)

        resized = ResizeCounter()
        for stored_size, count in stored_sizes.items():
            resized.add(stored_size, choose_size(stored_size, self.sizes), count)
        if sentence := resized.describe("size", for_other_shapes="pass a list of sizes and a `batch_size`"):
            warnings.warn(f"{self._name}: {sentence}", stacklevel=3)
        if frames is None and longest > self.frames:
            shortening = f"clips of up to {longest} frames are shortened to {self.frames}, the length of the shortest"
            advice = "pass `frames` to choose the number of frames per sample"
            warnings.warn(f"{self._name}: {shortening}; {advice}", stacklevel=3)

    def rows(self, groups: Sequence[int] | None = None) -> Iterator[pa.RecordBatch]:
        """Yields the metadata of the usable clips, as one batch for each Parquet row group of the selections.

        The column `folder` is an index into `folders`, and `sampling_weight` is the item's `weight`. `groups` chooses
        the row groups and their order, by default all. Raises InputError if clips were removed, or if a selection has
        changed and no copy of it is at hand.
        """
        has_copy = os.path.exists(self._copy)
        self._check_unchanged(self._withholding_uris if has_copy else self._identities)
        if has_copy:
            with pa.OSFile(self._copy) as file:
                copy = pa.ipc.open_file(file, options=pa.ipc.IpcReadOptions(use_threads=False))
                yield from map(copy.get_batch, range(len(self.counts)) if groups is None else groups)
        else:
            yield from map(self._drop_unfit, self._kept_rows(self._partial_clips, groups))

    def keep_selection(self) -> None:
        """Copies the usable rows to a temporary file, so that `rows` gives the same after the dataset is curated again.

        The file is deleted with this object, but not with its copies in other processes. If the process is killed, the
        next stream on this machine deletes it.
        """
        suffix = f"@{platform.node()}"  # machines may share the folder, but not their process IDs
        for leftover in Path(tempfile.gettempdir()).glob(f"worldreel-[0-9]*-selection-*{suffix}"):
            if not psutil.pid_exists(int(leftover.name.split("-")[1])):
                with contextlib.suppress(OSError):  # it may be another user's
                    leftover.unlink()
        owner = os.getpid()
        descriptor, path = tempfile.mkstemp(suffix, prefix=f"worldreel-{owner}-selection-")
        weakref.finalize(self, lambda: os.getpid() == owner and Path(path).unlink(missing_ok=True))
        options = pa.ipc.IpcWriteOptions(compression="zstd", use_threads=False)
        with open(descriptor, "wb") as file, pa.ipc.new_file(file, next(self.rows()).schema, options=options) as copy:
            for batch in self.rows():
                copy.write_batch(batch)
        self._copy = path

    def check_removals(self) -> None:
        """Raises InputError if clips were removed since this reader was made. A new curation does not matter."""
        self._check_unchanged(self._withholding_uris)

    def _check_unchanged(self, uris: Collection[str]) -> None:
        if any(_identify(uri) != self._identities[uri] for uri in uris):
            raise InputError(
                f"{self._name}: was curated again after this dataset object was created, or lost clips. "
                "Create the object again."
            )

    def check_current(self) -> None:
        """Raises InputError if the shards of a folder have changed since it was curated."""
        for folder in self._folders:
            folder.check_current()

    def choose_window(self, row: SelectionRow, seed: int, epoch: int) -> SelectionRow:
        """Returns the row from which `read` gets a clip's frames for this epoch, as if only those had been kept."""
        if self._window == "random" or (self._window is None and row["split"] not in HELD_OUT):
            # Excluded scene flow is masked. Other excluded labels are marked only by their loss weights.
            trusted = () if self._has_weights else self._judged - {"scene_flow"}
            has_keys = any(label.startswith("key_") for label in self._labels)
            windows = list_windows(row, self.frames, trusted, has_keys=has_keys)
            window = pick_window(windows, seed, row["clip_id"], epoch)
        else:
            window = find_first_window(row, self.frames)
        if window.length == row["num_frames"]:
            return row
        return with_columns(row, {"keep": False, "kept_frames": [window._asdict()]})

    def read_pick(self, row: Any, pick: Pick, seed: int, epoch: int) -> Item:
        """Loads one appearance of a clip in an epoch. Each has the clip's next window, and a part of its weight."""
        item = self.read(self.choose_window(row, seed, epoch * pick.num_repeats + pick.repeat))
        return item | {"weight": self.plan.weigh(item["weight"], pick.num_repeats)}

    def collate(self, items: list[Item]) -> Item:
        """Returns the element that these items form: a batch, or without a `batch_size`, the only item."""
        return default_collate(items) if self.plan.batch_size else items[0]

    def read(self, row: Any) -> Item:
        """Loads the item for a row that `choose_window` has returned."""
        if get_worker_info() is not None:  # fresh memory is slow, but the main process's allocator is the user's
            heap.keep()
        folder = self._folders[row["folder"]]
        try:
            with torch.autocast("cpu", enabled=False):  # it would round weights and scales
                return build_item(
                    folder.path,
                    with_columns(row, {"pixels": folder.pixel_filter.model_dump()}),
                    self._labels,
                    choose_size((row["height"], row["width"]), self.sizes),
                    has_weights=self._has_weights,
                    normalize=self._normalize,
                    weight=row["sampling_weight"],
                )
        except InputError:
            folder.check_current()  # the shard may have been replaced since the dataset was made
            raise

    def _find_shortest_length(self) -> int:
        """Returns the default number of frames per sample: the length of the shortest clip that `curate` kept in full.

        If all clips were trimmed to the frames that passed the checks, it is the shortest trimmed length.
        """
        lengths_by_is_whole = {True: set[int](), False: set[int]()}
        for batch in self._kept_rows(self._partial_clips):
            rows = self._drop_unfit(batch)
            for is_whole, length in zip(rows["keep"].to_pylist(), kept.kept_lengths(rows).tolist()):
                lengths_by_is_whole[is_whole].add(length)
        return min(lengths_by_is_whole[True] or lengths_by_is_whole[False], default=2)

    def _count_usable_clips(self) -> tuple[int, Counter[tuple[int, int]]]:
        """Counts the usable clips of each row group into `counts`, and warns about clips that are left out.

        A clip is left out if it is too short or lacks a required label. Raises InputError if none remains.

        Returns:
            The length of the longest usable clip, and the number of usable clips for each (height, width).
        """
        sizes = Counter[tuple[int, int]]()
        example_ids = list[str]()
        longest = num_kept = num_short = num_unlabeled = 0
        for batch in self._kept_rows(self._partial_clips):
            is_long = kept.kept_lengths(batch) >= self.frames
            is_labeled = self._has_required_labels(batch)
            num_kept += len(batch)
            num_short += np.sum(~is_long)
            num_unlabeled += np.sum(~is_labeled)
            left_out_ids = batch["clip_id"].filter(~(is_long & is_labeled))
            example_ids += left_out_ids[: kept.NAMED_CLIPS - len(example_ids)].to_pylist()

            rows = batch.filter(is_long & is_labeled)
            self.counts.append(len(rows))
            longest = int(kept.kept_lengths(rows).max(initial=longest))
            sizes.update(zip(rows["height"].to_pylist(), rows["width"].to_pylist()))

        in_split = "" if self.split == "all" else f" in the split {self.split}"
        at_rate = f" with {self._fps[0]:g} to {self._fps[1]:g} fps" if self._fps else ""
        explanation = f"of {num_kept} kept clips{in_split}{at_rate}, {num_short} have fewer than {self.frames} frames"
        if self._required:
            explanation += f" and {num_unlabeled} lack {' or '.join(self._required)}"
        with_partial = () if self._partial_clips else map(self._drop_unfit, self._kept_rows(partial_clips=True))
        num_partial = sum(map(len, with_partial)) - sizes.total()
        advice = f"partial_clips=True would add {number(num_partial, 'partly usable clip')}" if num_partial > 0 else ""
        if not sizes:
            other_splits = 'split="all" reads the other splits too' if in_split and not num_kept else ""
            reasons = "; ".join(filter(None, [explanation, advice, other_splits]))
            raise InputError(f"{self._name}: has no clip that fits the arguments of this reader ({reasons})")
        if example_ids or advice:
            examples = f", such as {', '.join(example_ids)} ({explanation})" if example_ids else ""
            message = f"{self._name}: some clips are left out of this dataset{examples}"
            warnings.warn("; ".join(filter(None, [message, advice])), stacklevel=4)
        return longest, sizes

    def _make_plan(self, shares: Sequence[float] | None, batch_size: int | None) -> Plan:
        groups = np.cumsum([0, *(folder.num_row_groups for folder in self._folders)])
        clips_per_folder = [sum(self.counts[first:stop]) for first, stop in itertools.pairwise(groups)]
        size_of_clip = np.concatenate([index_sizes(rows, self.sizes) for rows in self.rows()]) if batch_size else None
        return Plan(clips_per_folder, shares, batch_size, size_of_clip)

    def _fit_mixtures(self, shares: Sequence[float] | None) -> None:
        """Finds the factors with which the folders' `shares` and their own mixtures hold over the usable clips."""
        mixtures = [selection.mixture_of(folder.schema) for folder in self._folders]
        totals = [dict[str, float]() for _ in self._folders]
        for rows in self.rows() if shares or any(mixtures) else ():
            sums = pa.Table.from_batches([rows]).group_by(["folder", "dataset"], use_threads=False)
            for row in sums.aggregate([("sampling_weight", "sum")]).to_pylist():
                total, name = totals[row["folder"]], row["dataset"] or ""
                total[name] = total.get(name, 0.0) + row["sampling_weight_sum"]

        for factors, mixture, total in zip(self._factors, mixtures, totals):
            if total:
                weights = np.array(list(total.values()), np.float32)
                rescaled = selection.rescale_to_mixture(weights, pa.chunked_array([list(total)]), mixture)
                factors.update(zip(total, (rescaled / weights).tolist()))
        if shares:
            self._fit_shares(shares, totals)

    def _fit_shares(self, shares: Sequence[float], totals: Sequence[dict[str, float]]) -> None:
        """Scales each folder's factors to its share. `totals` has the weight of each of its datasets without them."""
        sums = [sum(total[name] * factors[name] for name in total) for factors, total in zip(self._factors, totals)]
        for folder, factors, share, own_sum in zip(self.folders, self._factors, shares, sums):
            if not own_sum:
                raise InputError(f"{folder}: has a share, but no clip that fits the arguments of this reader")
            factors.update({name: factor * share * sum(sums) / own_sum for name, factor in factors.items()})

    def _kept_rows(self, partial_clips: bool, groups: Sequence[int] | None = None) -> Iterator[pa.RecordBatch]:
        """Yields the rows of the chosen clips, whether or not they fit the length and the labels of an item."""
        places = [(i, group) for i, folder in enumerate(self._folders) for group in range(folder.num_row_groups)]
        wanted = places if groups is None else [places[group] for group in groups]
        for index, in_folder in itertools.groupby(wanted, key=lambda place: place[0]):
            folder = self._folders[index]
            request = replace(self._requests[index], partial_clips=partial_clips)
            for stored in folder.iter_selection(_COLUMNS, (group for _, group in in_folder)):
                rows = stored.select(_COLUMNS).cast(_SCHEMA)
                choice = choose(rows, request, [folder])

                names, codes = distinct_texts(rows["dataset"])
                factors = np.array([self._factors[index].get(name, 1.0) for name in names], np.float32)
                rows = rows.append_column("sampling_weight", pa.array(choice.weights * factors[codes]))
                rows = rows.append_column("folder", pa.array(np.full(len(rows), index, np.int32)))
                rows = rows.filter(choice.is_chosen & self._has_wanted_rate(rows))
                yield self._take_partial_ranges(rows) if partial_clips else rows

    def _has_wanted_rate(self, rows: pa.RecordBatch) -> np.ndarray:
        lowest, highest = self._fps or (0, np.inf)
        rates = rows["fps"].fill_null(0).to_numpy()
        return (rates >= lowest * (1 - _RATE_TOLERANCE)) & (rates <= highest * (1 + _RATE_TOLERANCE))

    def _take_partial_ranges(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Returns the rows with the `kept_frames` that `partial_clips` gives, unless a clip has none."""
        ranges = pa.array(map_rows(rows, kept.RANGE_COLUMNS, self._find_partial_ranges), exclusion_columns.FRAMES)
        rows = rows.set_column(_COLUMNS.index("kept_frames"), "kept_frames", ranges)
        return rows.filter(kept.kept_lengths(rows) > 0)

    def _find_partial_ranges(self, row: Any) -> list[Any]:
        """Returns the frame ranges that `partial_clips` takes from a clip, in place of those that passed every check.

        It prefers the frames in which the requested labels are trusted, and then those that it gets by default. A clip
        without a long enough range keeps its short ones, so that it counts as too short.
        """

        def find(labels: Collection[str], min_frames: int, *, partial_clips: bool) -> list[Any]:
            return kept.usable_ranges(row, (tuple(labels),), min_frames, partial_clips=partial_clips)

        return (
            find(self._judged, self.frames, partial_clips=True)
            or find((), self.frames, partial_clips=False)
            or (self._has_weights and find((), self.frames, partial_clips=True))
            or find((), 2, partial_clips=False)
        )

    def _drop_unfit(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Returns the rows of the clips that are long enough and have the required labels."""
        return rows.filter((kept.kept_lengths(rows) >= self.frames) & self._has_required_labels(rows))

    def _has_required_labels(self, rows: pa.RecordBatch) -> np.ndarray:
        """Returns a boolean for each clip in `rows`: whether its shard stores all the required labels."""
        parts = rows["parts"]
        names = parts.flatten().field("name")
        row_of_part = parts.value_parent_indices().to_numpy()

        is_labeled = np.ones(len(rows), bool)
        for label in self._required:
            is_of_label = pc.call_function("starts_with", [names], pc.MatchSubstringOptions(f"{label}."))
            is_labeled &= np.isin(np.arange(len(rows)), row_of_part[np.asarray(is_of_label, bool)])
        return is_labeled


def _identify(uri: str) -> str | None:
    return files.identity(uri) if files.exists(uri) else None
