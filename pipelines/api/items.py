"""Chooses the clips of `ClipDataset` and `stream_clips`, and reads each clip as a dictionary of tensors."""

import contextlib
import os
import platform
import random
import tempfile
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.compute as pc
import torch
from torch.utils.data import get_worker_info

from ...shared import files
from ...shared.clip import AnnotatedClip, Motion
from ...shared.errors import InputError
from ...shared.geometry.resize import Resize
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.labels.weights import LabelWeights
from ...shared.process import heap
from ...shared.process.terminal import number
from ...shared.shards import exclusion_columns, kept, undecided
from ...shared.shards.distinct_rows import map_rows
from ...shared.shards.removals import removed_uri
from ...shared.shards.resizing import ResizeCounter
from ...shared.shards.row_types import ClipRow, SelectionRow, with_columns
from ...shared.shards.selection import check_current, in_shards, iter_row_groups, read_schema, selection_uri
from .splits import Split, check_split

WindowChoice = Literal["first", "random"]
Item = dict[str, Any]

_MEMBERS = {
    "rgb": ("rgb",),
    "cameras": ("cameras",),
    "depth": ("depth",),
    "flow": ("flow.forward",),
    "dynamic": ("motion.dynamic",),
    "scene_flow": ("motion.scene_flow", "motion.scene_flow_valid"),
}
"""For each label of an item, the members of a shard that hold it."""
_REQUIRED = ("cameras", "depth", "flow")
"""The labels that a clip must have if they are asked for. Motion is optional: without it, all pixels are `unknown`."""
_COLUMNS = ("clip_id", "dataset", "split", "height", "width", "caption", "source", "shard", "parts", "jumps")
_COLUMNS += (*kept.EXCLUSION_COLUMNS, *kept.WEIGHTING)


class ItemReader:
    """Reads the clips of a curated dataset as training samples: dictionaries of tensors of one length and size.

    A clip that curation kept only in part is included if that part is long enough. The reader keeps no per-clip
    metadata in memory, so it is cheap to send to data loader workers.

    Warns if clips are left out, upscaled, or trimmed to the default length. Raises InputError if the results of
    curation are missing or out of date, or if no clip is left.
    """

    def __init__(
        self,
        out: str,
        split: Split,
        frames: int | None,
        size: tuple[int, int] | None,
        labels: Collection[str] | None,
        weights: bool,
        window: str,
        partial_clips: bool = False,
    ) -> None:
        """Scans a curated dataset's selection to choose the sample length and size, and to count the usable clips.

        The arguments are those of `ClipDataset`.
        """
        if (frames is not None and frames < 2) or (size is not None and min(size) < 1):
            raise InputError(f"frames is {frames} and size is {size}, expected at least 2 frames and a size above 0")
        if window not in ("first", "random"):
            raise InputError(f"window is {window!r}, expected 'first' or 'random'")
        check_split(split)

        self._labels = _parse_label_names(labels)
        out = out if files.is_remote(out) else files.absolute(out)  # the caller may change its working directory
        self._missing_shards = check_current(out)
        self.dataset_folder = out
        self.split = split
        self._has_weights = weights
        self._window = window
        self._partial_clips = partial_clips
        self._pixels = PixelFilter.of(read_schema(out).metadata).model_dump()
        self._required = [name for name in _REQUIRED if name in self._labels]
        self._withholding_uris = (removed_uri(out), undecided.list_uri(out))
        self._identities = {uri: _identify(uri) for uri in (selection_uri(out), *self._withholding_uris)}
        self._copy = ""
        """The path of a temporary file with the usable rows, if `keep_selection` has written one."""

        self.frames: int = frames or 2  # the search for the default length considers clips of any length
        self.frames = frames or self._find_shortest_length()
        self.counts: list[int] = []
        """The number of items in each row group of the selection."""
        longest, sizes = self._count_usable_clips()
        self.size: tuple[int, int] = (size[0], size[1]) if size else sizes.most_common(1)[0][0]

        resized = ResizeCounter()
        for stored_size, count in sizes.items():
            resized.add(stored_size, self.size, count)
        if sentence := resized.describe("size"):
            warnings.warn(f"{out}: {sentence}", stacklevel=3)
        if frames is None and longest > self.frames:
            shortening = f"clips of up to {longest} frames are shortened to {self.frames}, the length of the shortest"
            warnings.warn(f"{out}: {shortening}; pass `frames` to choose the number of frames per sample", stacklevel=3)

    def rows(self, groups: Sequence[int] | None = None) -> Iterator[pa.RecordBatch]:
        """Yields the metadata of the usable clips, as one batch for each Parquet row group of `selection.parquet`.

        `groups` chooses the row groups and their order, by default all. Raises InputError if clips were removed, or if
        the file has changed and no copy of it is at hand.
        """
        has_copy = os.path.exists(self._copy)
        uris = self._withholding_uris if has_copy else self._identities
        if any(_identify(uri) != self._identities[uri] for uri in uris):
            raise InputError(
                f"{self.dataset_folder}: was curated again after this dataset object was created, or lost clips. "
                "Create the object again."
            )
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

    def choose_window(self, row: SelectionRow, seed: int, epoch: int) -> SelectionRow:
        """Returns the row from which `read` gets a clip's frames for this epoch, as if only those had been kept."""
        if self._window == "first":
            return row
        windows = kept.windows(row, kept.GEOMETRY_IF_POSSIBLE, self.frames, partial_clips=False)
        random.Random(f"{seed} {row['clip_id']}").shuffle(windows)
        return with_columns(row, {"keep": False, "kept_frames": [windows[epoch % len(windows)]._asdict()]})

    def read(self, row: ClipRow) -> Item:
        """Loads the clip that `row` describes as a training sample: a dictionary of tensors and metadata.

        It reads only the requested labels from the shard, and those that are needed to mask or weight them.
        """
        if get_worker_info() is not None:  # fresh memory is slow, but the main process's allocator is the user's
            heap.keep()
        parts = [member for name in self._labels for member in _MEMBERS[name]]
        row = with_columns(row, {"pixels": self._pixels})
        try:
            weights = kept.read_weighted(self.dataset_folder, row, parts) if self._has_weights else None
            clip = kept.read_kept(self.dataset_folder, row, parts) if weights is None else weights.clip
        except InputError:
            check_current(self.dataset_folder)  # the shard may have been replaced since the dataset was made
            raise
        if weights is not None:  # an excluded label keeps its values, so that all items have the same keys
            clip = weights.unfiltered.with_(motion=clip.motion)
        clip = clip.cut(0, self.frames - 1)

        item: Item = {
            "id": clip.id,
            "caption": clip.caption,
            "fps": clip.fps,
            "source": clip.source,
            "split": row["split"],
        }
        cameras = clip.cameras if "cameras" in self._labels else None
        depth = clip.depth if "depth" in self._labels else None
        if scaled_label := cameras or depth:
            item["metric"] = scaled_label.metric
            item["scale_source"] = scaled_label.scale_source

        arrays = dict(self._resize_labels(clip), source_frames=clip.frames)
        if weights is not None:
            arrays.update(self._resize_loss_weights(weights))
        return item | _to_tensors(arrays)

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
        explanation = f"of {num_kept} kept clips{in_split}, {num_short} have fewer than {self.frames} frames"
        if self._required:
            explanation += f" and {num_unlabeled} lack {' or '.join(self._required)}"
        with_partial = () if self._partial_clips else map(self._drop_unfit, self._kept_rows(partial_clips=True))
        num_partial = sum(map(len, with_partial)) - sizes.total()
        advice = f"partial_clips=True would add {number(num_partial, 'partly usable clip')}" if num_partial > 0 else ""
        if not sizes:
            other_splits = 'split="all" reads the other splits too' if in_split and not num_kept else ""
            reasons = "; ".join(filter(None, [explanation, advice, other_splits]))
            raise InputError(
                f"{self.dataset_folder}: has no clip that fits the arguments of this ClipDataset ({reasons})"
            )
        if example_ids or advice:
            examples = f", such as {', '.join(example_ids)} ({explanation})" if example_ids else ""
            message = f"{self.dataset_folder}: some clips are left out of this dataset{examples}"
            warnings.warn("; ".join(filter(None, [message, advice])), stacklevel=4)
        return longest, sizes

    def _kept_rows(self, partial_clips: bool, groups: Sequence[int] | None = None) -> Iterator[pa.RecordBatch]:
        """Yields the rows of the split's clips that have usable frames, and whose tars are there."""
        for rows in iter_row_groups(self.dataset_folder, _COLUMNS, groups):
            if partial_clips:
                rows = rows.filter(kept.sampling_weights(rows, partial_clips=True) > 0)
                ranges = map_rows(rows, kept.RANGE_COLUMNS, self._find_partial_ranges)
                rows = rows.select([name for name in rows.schema.names if name != "kept_frames"])
                rows = rows.append_column("kept_frames", pa.array(ranges, exclusion_columns.FRAMES))
            rows = rows.filter((kept.sampling_weights(rows) > 0) & ~in_shards(rows, self._missing_shards))
            yield rows if self.split == "all" else rows.filter(pc.field("split") == self.split)

    def _find_partial_ranges(self, row: Any) -> list[Any]:
        """Returns the frame ranges that `partial_clips` takes from a clip, in place of those that passed every check.

        It prefers the frames in which the requested labels are trusted, and then those that it gets by default. A clip
        without a long enough range keeps its short ones, so that it counts as too short.
        """

        def find(labels: Collection[str], min_frames: int, *, partial_clips: bool) -> list[Any]:
            return kept.usable_ranges(row, (tuple(labels),), min_frames, partial_clips=partial_clips)

        return (
            find(self._labels - {"rgb"}, self.frames, partial_clips=True)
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

    def _resize_labels(self, clip: AnnotatedClip) -> Iterator[tuple[str, np.ndarray]]:
        """Yields (name, array) for the clip's frames and each requested label, resized and cropped to `size`."""
        resize = Resize.covering(clip.shape[1:], self.size)

        def resize_frames(resize_frame: Callable[[np.ndarray], np.ndarray], label: np.ndarray) -> np.ndarray:
            return label if resize.source == resize.size else np.stack([resize_frame(frame) for frame in label])

        if "rgb" in self._labels:
            yield "rgb", resize_frames(resize.rgb, clip.rgb)
        if clip.cameras and "cameras" in self._labels:
            yield "world_from_cam", clip.cameras.world_from_cam.astype(np.float32)
            yield "intrinsics", resize.intrinsics(clip.cameras.intrinsics).astype(np.float32)
        if clip.depth and "depth" in self._labels:
            yield "depth", resize_frames(resize.depth, clip.depth.z)
        if clip.flow and "flow" in self._labels:
            yield "flow", resize_frames(resize.flow, clip.flow.forward)
        if self._labels.isdisjoint({"dynamic", "scene_flow"}):
            return

        # Without motion labels, the motion of every pixel is unknown.
        nowhere = np.zeros(clip.shape, bool)
        motion = clip.motion or Motion.of_masks(nowhere, "", unknown=~nowhere)
        if "dynamic" in self._labels:
            yield "dynamic", resize_frames(resize.nearest, motion.dynamic)
            yield "unknown", resize_frames(resize.nearest, nowhere if motion.unknown is None else motion.unknown)
        if "scene_flow" in self._labels:
            yield "scene_flow", resize_frames(resize.nearest, motion.scene_flow)
            yield "scene_flow_valid", resize_frames(resize.nearest, motion.scene_flow_valid)

    def _resize_loss_weights(self, weights: LabelWeights) -> Iterator[tuple[str, np.ndarray]]:
        """Yields (name, array) for the loss weights of each requested label, at the sample's length and size."""
        resize = Resize.covering(weights.clip.shape[1:], self.size).nearest_frames
        frames = slice(self.frames)
        frame_pairs = slice(self.frames - 1)

        if "rgb" in self._labels:
            yield "rgb_weight", resize(weights.video()[frames])
        if "cameras" in self._labels:
            yield "camera_weight", np.array(weights.cameras(), np.float32)
        if "depth" in self._labels:
            yield "depth_weight", resize(weights.depth()[frames])
        if "flow" in self._labels:
            yield "flow_weight", resize(weights.flow()[frame_pairs])
        if "dynamic" in self._labels:
            yield "dynamic_weight", resize(weights.dynamic()[frames])
        if "scene_flow" in self._labels:
            scene_flow = weights.scene_flow()
            yield "across_weight", resize(scene_flow.across[frame_pairs])
            yield "along_weight", resize(scene_flow.along[frame_pairs])


def _identify(uri: str) -> str | None:
    return files.identity(uri) if files.exists(uri) else None


def _to_tensors(arrays: dict[str, np.ndarray]) -> dict[str, torch.Tensor]:
    """Wraps arrays as tensors. It copies only an array that shares its memory, or would keep a larger one alive."""
    tensors = dict[str, torch.Tensor]()
    for name, array in arrays.items():
        is_part = isinstance(array.base, np.ndarray) and array.base.nbytes > array.nbytes
        is_shared = any(np.may_share_memory(array, arrays[earlier]) for earlier in tensors)
        own = array.copy() if is_part or is_shared else np.require(array, requirements=["C", "W"])
        tensors[name] = torch.from_numpy(own)
    return tensors


def _parse_label_names(labels: Collection[str] | None) -> set[str]:
    """Validates the names of the labels to read. None means all, and `motion` means `dynamic` and `scene_flow`."""
    chosen = set(_MEMBERS if labels is None else labels)
    if "motion" in chosen:
        chosen = (chosen - {"motion"}) | {"dynamic", "scene_flow"}
    if not chosen or not chosen.issubset(_MEMBERS):
        raise InputError(f"labels is {labels!r}, expected a list with some of {', '.join(_MEMBERS)}")
    return chosen
