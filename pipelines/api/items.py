"""What `ClipDataset` and `stream_clips` share: which kept clips they take, and how a clip becomes an item of tensors."""

import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import torch

from ...shared import files
from ...shared.clip import AnnotatedClip, Motion
from ...shared.errors import InputError
from ...shared.geometry.resize import Resize
from ...shared.labels.pixel_filter import PixelFilter
from ...shared.labels.weights import LabelWeights
from ...shared.shards.enlarged import Enlarged
from ...shared.shards.kept import (
    EXCLUSION_COLUMNS,
    NAMED_CLIPS,
    WEIGHTING,
    kept_lengths,
    read_kept,
    read_weighted,
    sampling_weights,
)
from ...shared.shards.row_types import ClipRow, with_columns
from ...shared.shards.selection import check_current, in_shards, iter_row_groups, read_schema, selection_uri

Split = Literal["train", "validation", "test"]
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
_COLUMNS = ("clip_id", "split", "height", "width", "caption", "shard", "parts", *EXCLUSION_COLUMNS, *WEIGHTING)


class Items:
    """The kept clips of a dataset folder that can be items of one shape. It holds no rows, so it is cheap to send to a
    loader's workers.

    A clip that is not kept as a whole is an item if it has enough consecutive kept frames. Warns if clips are left out,
    enlarged, or shortened by default. Raises InputError if the selection is missing or out of date, or if no clip is left.
    """

    def __init__(
        self,
        out: str,
        split: Split | None,
        frames: int | None,
        size: tuple[int, int] | None,
        labels: Collection[str] | None,
        weights: bool,
    ) -> None:
        if (frames is not None and frames < 2) or (size is not None and min(size) < 1):
            raise InputError(f"frames is {frames} and size is {size}, expected at least 2 frames and a size above 0")
        self._labels = _chosen_labels(labels)
        out = out if files.is_remote(out) else files.absolute(out)  # the caller may change its working directory
        self._absent = check_current(out)
        self._out = out
        self._split = split
        self._has_weights = weights
        self._pixels = PixelFilter.of(read_schema(out).metadata).model_dump()
        self._required = [name for name in _REQUIRED if name in self._labels]
        self._identity = files.identity(selection_uri(out))
        self.frames: int = frames or self._shortest()
        self.counts: list[int] = []
        """The number of items in each row group of the selection."""
        longest, sizes = self._survey()
        self.size: tuple[int, int] = (size[0], size[1]) if size else sizes.most_common(1)[0][0]
        enlarged = Enlarged()
        for stored, count in sizes.items():
            enlarged.add(stored, self.size, count)
        if sentence := enlarged.describe("size"):
            warnings.warn(f"{out}: {sentence}", stacklevel=3)
        if frames is None and longest > self.frames:
            cut = f"clips of up to {longest} frames are shortened to {self.frames}, the length of the shortest"
            warnings.warn(f"{out}: {cut}; pass `frames` to choose the number of frames per sample", stacklevel=3)

    def rows(self, groups: Sequence[int] | None = None) -> Iterator[pa.RecordBatch]:
        """Yields the rows of the items, for each of these row groups of the selection; by default for all."""
        if files.identity(selection_uri(self._out)) != self._identity:
            raise InputError(
                f"{self._out}: was curated again after this dataset object was created. Create the object again."
            )
        for kept in self._kept_rows(groups):
            yield kept.filter((kept_lengths(kept) >= self.frames) & self._is_labeled(kept))

    def read(self, row: ClipRow) -> Item:
        """Reads the item of a row. Only the bytes of the chosen labels are read."""
        parts = [member for name in self._labels for member in _MEMBERS[name]]
        row = with_columns(row, {"pixels": self._pixels})
        try:
            weights = read_weighted(self._out, row, parts) if self._has_weights else None
            clip = read_kept(self._out, row, parts) if weights is None else weights.clip
        except InputError:
            check_current(self._out)  # the shard may have been replaced since the dataset was made
            raise
        clip = clip.cut(0, self.frames - 1)
        item: Item = {"id": clip.id, "caption": clip.caption, "fps": clip.fps}
        if scaled := ("cameras" in self._labels and clip.cameras) or ("depth" in self._labels and clip.depth):
            item["metric"] = scaled.metric
            item["scale_source"] = scaled.scale_source
        arrays = dict(self._arrays(clip))
        if weights is not None:
            arrays.update(self._weight_arrays(weights))
        return item | {name: torch.tensor(array) for name, array in arrays.items()}

    def _shortest(self) -> int:
        """The length of the shortest clip that is kept whole; if there is none, that of the shortest kept frame range."""
        lengths = {True: set[int](), False: set[int]()}
        for kept in self._kept_rows():
            rows = kept.filter((kept_lengths(kept) >= 2) & self._is_labeled(kept))
            for is_whole, length in zip(rows["keep"].to_pylist(), kept_lengths(rows).tolist()):
                lengths[is_whole].add(length)
        return min(lengths[True] or lengths[False], default=2)

    def _survey(self) -> tuple[int, Counter[tuple[int, int]]]:
        """Fills `counts`, says what is left out, and returns the greatest length and the sizes of the clips that are left."""
        sizes = Counter[tuple[int, int]]()
        names = list[str]()
        longest = num_kept = num_short = num_unlabeled = 0
        for kept in self._kept_rows():
            is_long = kept_lengths(kept) >= self.frames
            is_labeled = self._is_labeled(kept)
            num_kept += len(kept)
            num_short += np.sum(~is_long)
            num_unlabeled += np.sum(~is_labeled)
            names += kept["clip_id"].filter(~(is_long & is_labeled))[: NAMED_CLIPS - len(names)].to_pylist()
            rows = kept.filter(is_long & is_labeled)
            self.counts.append(len(rows))
            longest = int(kept_lengths(rows).max(initial=longest))
            sizes.update(zip(rows["height"].to_pylist(), rows["width"].to_pylist()))
        in_split = f" in the split {self._split}" if self._split else ""
        why = f"of {num_kept} kept clips{in_split}, {num_short} have fewer than {self.frames} frames"
        if self._required:
            why += f" and {num_unlabeled} lack {' or '.join(self._required)}"
        if not sizes:
            raise InputError(f"{self._out}: has no clip that fits the arguments of this ClipDataset ({why})")
        if names:
            warnings.warn(
                f"{self._out}: some clips are left out of this dataset, such as {', '.join(names)} ({why})",
                stacklevel=4,
            )
        return longest, sizes

    def _kept_rows(self, groups: Sequence[int] | None = None) -> Iterator[pa.RecordBatch]:
        """Yields the rows of the split's clips that have kept frames, and whose tars are there."""
        for rows in iter_row_groups(self._out, _COLUMNS, groups):
            rows = rows.filter((sampling_weights(rows) > 0) & ~in_shards(rows, self._absent))
            yield rows if self._split is None else rows.filter(pc.field("split") == self._split)

    def _is_labeled(self, rows: pa.RecordBatch) -> np.ndarray:
        parts = rows["parts"]
        names = parts.flatten().field("name")
        row_of_part = parts.value_parent_indices().to_numpy()
        is_labeled = np.ones(len(rows), bool)
        for label in self._required:
            is_of_label = pc.call_function("starts_with", [names], pc.MatchSubstringOptions(f"{label}."))
            is_labeled &= np.isin(np.arange(len(rows)), row_of_part[np.asarray(is_of_label, bool)])
        return is_labeled

    def _arrays(self, clip: AnnotatedClip) -> Iterator[tuple[str, np.ndarray]]:
        view = Resize.covering(clip.shape[1:], self.size)

        def resize_frames(fit: Callable[[np.ndarray], np.ndarray], label: np.ndarray) -> np.ndarray:
            return label if view.source == view.size else np.stack([fit(frame) for frame in label])

        if "rgb" in self._labels:
            yield "rgb", resize_frames(view.rgb, clip.rgb)
        if clip.cameras and "cameras" in self._labels:
            yield "world_from_cam", clip.cameras.world_from_cam.astype(np.float32)
            yield "intrinsics", view.intrinsics(clip.cameras.intrinsics).astype(np.float32)
        if clip.depth and "depth" in self._labels:
            yield "depth", resize_frames(view.depth, clip.depth.z)
        if clip.flow and "flow" in self._labels:
            yield "flow", resize_frames(view.flow, clip.flow.forward)
        if self._labels.isdisjoint({"dynamic", "scene_flow"}):
            return
        nowhere = np.zeros(clip.shape, bool)
        motion = clip.motion or Motion.of_masks(nowhere, "", unknown=~nowhere)
        if "dynamic" in self._labels:
            yield "dynamic", resize_frames(view.nearest, motion.dynamic)
            yield "unknown", resize_frames(view.nearest, nowhere if motion.unknown is None else motion.unknown)
        if "scene_flow" in self._labels:
            yield "scene_flow", resize_frames(view.nearest, motion.scene_flow)
            yield "scene_flow_valid", resize_frames(view.nearest, motion.scene_flow_valid)

    def _weight_arrays(self, weights: LabelWeights) -> Iterator[tuple[str, np.ndarray]]:
        resize = Resize.covering(weights.clip.shape[1:], self.size).nearest_frames
        frames = slice(self.frames)
        steps = slice(self.frames - 1)
        if "rgb" in self._labels:
            yield "rgb_weight", resize(weights.video()[frames])
        if "cameras" in self._labels:
            yield "camera_weight", np.array(weights.cameras(), np.float32)
        if "depth" in self._labels:
            yield "depth_weight", resize(weights.depth()[frames])
        if "flow" in self._labels:
            yield "flow_weight", resize(weights.flow()[steps])
        if "dynamic" in self._labels:
            yield "dynamic_weight", resize(weights.dynamic()[frames])
        if "scene_flow" in self._labels:
            scene_flow = weights.scene_flow()
            yield "across_weight", resize(scene_flow.across[steps])
            yield "along_weight", resize(scene_flow.along[steps])


def _chosen_labels(labels: Collection[str] | None) -> set[str]:
    """The labels of an item. `motion` means both motion labels, as it does for `read_clips`."""
    chosen = set(_MEMBERS if labels is None else labels)
    if "motion" in chosen:
        chosen = (chosen - {"motion"}) | {"dynamic", "scene_flow"}
    if not chosen or not chosen.issubset(_MEMBERS):
        raise InputError(f"labels is {labels!r}, expected a list with some of {', '.join(_MEMBERS)}")
    return chosen
