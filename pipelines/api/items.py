"""What `ClipDataset` and `stream_clips` share: which kept clips they take, and how a clip becomes an item of tensors."""

import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import torch
from pyarrow import parquet

from pipelines.curate.kept import read_kept
from shared import files
from shared.clip import AnnotatedClip, Motion
from shared.errors import InputError
from shared.geometry.resize import Resize
from shared.shards.selection import has_selection, kept_lengths, no_selection, selection_uri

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
"""A clip that lacks one of these is left out, if the label was asked for. A clip without motion labels counts as static."""
_COLUMNS = ["clip_id", "keep", "split", "weight", "num_frames", "height", "width", "caption", "shard", "parts"]
_COLUMNS += ["partial_weight", "kept_frames"]  # older selections lack these


class Items:
    """The kept clips of a run that can be items of one shape. It holds no rows, so it is cheap to send to a loader's workers.

    A clip that is not kept as a whole is an item if it has enough consecutive kept frames. Warns if clips are left out, or
    shortened by default. Raises InputError if the run was not curated or no clip is left.
    """

    def __init__(
        self,
        out: str,
        split: Split | None,
        frames: int | None,
        size: tuple[int, int] | None,
        labels: Collection[str] | None,
    ) -> None:
        if (frames is not None and frames < 2) or (size is not None and min(size) < 1):
            raise InputError(f"frames is {frames} and size is {size}, expected at least 2 frames and a size above 0")
        self._labels = _chosen_labels(labels)
        if not has_selection(out):
            raise no_selection(out)
        self._out, self._split, self._min_frames = out, split, frames or 2
        self._required = [name for name in _REQUIRED if name in self._labels]
        self._identity = files.identity(selection_uri(out))
        self._min_run = frames or self._shortest_kept()
        self.counts: list[int] = []
        """The number of items in each row group of the selection."""
        lengths, sizes = self._survey()
        self.frames: int = frames or min(lengths)
        self.size: tuple[int, int] = (size[0], size[1]) if size else sizes.most_common(1)[0][0]
        if frames is None and max(lengths) > self.frames:
            cut = f"clips of up to {max(lengths)} frames are shortened to {self.frames}, the length of the shortest"
            warnings.warn(f"{out}: {cut}; pass `frames` to choose the length", stacklevel=3)

    def rows(self, groups: Sequence[int] | None = None) -> Iterator[pa.Table]:
        """Yields the rows of the items, for each of these row groups of the selection; by default for all."""
        if files.identity(selection_uri(self._out)) != self._identity:
            raise InputError(f"{self._out}: was curated again since the dataset was made; make the dataset again")
        for kept in self._kept_rows(self._min_run, groups):
            yield kept.filter(self._is_long(kept) & self._is_labeled(kept))

    def read(self, row: dict[str, Any]) -> Item:
        """Reads the item of a row. Only the bytes of the chosen labels are read."""
        clip = read_kept(self._out, row, [member for name in self._labels for member in _MEMBERS[name]])
        item: Item = {"id": clip.id, "caption": clip.caption, "fps": clip.fps}
        if scaled := ("cameras" in self._labels and clip.cameras) or clip.depth:
            item["metric"] = scaled.metric
        return item | {name: torch.tensor(array) for name, array in self._arrays(clip)}

    def _shortest_kept(self) -> int:
        """The length of the shortest item that is a whole clip. Runs of frames must not shorten the items further."""
        wholes = (rows.filter(rows["keep"]) for rows in self._kept_rows(min_run=0))
        items = (rows.filter(self._is_long(rows) & self._is_labeled(rows)) for rows in wholes)
        return min((int(rows["num_frames"].to_numpy().min()) for rows in items if len(rows)), default=2)

    def _survey(self) -> tuple[set[int], Counter[tuple[int, int]]]:
        """Fills `counts`, says what is left out, and returns the lengths and the sizes of the clips that are left."""
        lengths, sizes = set[int](), Counter[tuple[int, int]]()
        num_kept = num_short = num_unlabeled = 0
        for kept in self._kept_rows(self._min_run):
            is_long, is_labeled = self._is_long(kept), self._is_labeled(kept)
            num_kept += len(kept)
            num_short += np.sum(~is_long)
            num_unlabeled += np.sum(~is_labeled)
            rows = kept.filter(is_long & is_labeled)
            self.counts.append(len(rows))
            lengths.update(rows["num_frames"].to_pylist())
            sizes.update(zip(rows["height"].to_pylist(), rows["width"].to_pylist()))
        in_split = f" in the split {self._split}" if self._split else ""
        why = f"of {num_kept} kept clips{in_split}, {num_short} have fewer than {self._min_frames} frames"
        if self._required:
            why += f" and {num_unlabeled} lack {' or '.join(self._required)}"
        if not lengths:
            raise InputError(f"{self._out}: has no clip for the dataset ({why})")
        if sum(self.counts) < num_kept:
            warnings.warn(f"{self._out}: some clips are left out ({why})", stacklevel=4)
        return lengths, sizes

    def _kept_rows(self, min_run: int, groups: Sequence[int] | None = None) -> Iterator[pa.Table]:
        """Yields the kept clips, and those with a run of `min_run` kept frames, which get its length and `partial_weight`."""
        with files.open_input(selection_uri(self._out)) as file:
            selection = parquet.ParquetFile(file)
            for group in range(selection.num_row_groups) if groups is None else groups:
                table = selection.read_row_group(group, _COLUMNS, use_threads=False)  # threads do not survive a fork
                keep, lengths = table["keep"].to_numpy(), kept_lengths(table)
                if "kept_frames" in table.column_names:
                    weight = np.where(keep, table["weight"].to_numpy(), table["partial_weight"].to_numpy())
                    table = table.drop_columns(["weight", "num_frames"])
                    table = table.append_column("weight", [weight]).append_column("num_frames", [lengths])
                table = table.filter(keep | (lengths >= min_run))
                yield table if self._split is None else table.filter(table["split"].to_numpy() == self._split)

    def _is_long(self, rows: pa.Table) -> np.ndarray:
        return rows["num_frames"].to_numpy() >= self._min_frames

    def _is_labeled(self, rows: pa.Table) -> np.ndarray:
        parts = rows["parts"].combine_chunks()
        names, row_of_part = parts.flatten().field("name"), parts.value_parent_indices().to_numpy()
        is_labeled = np.ones(len(rows), bool)
        for label in self._required:
            is_of_label = pc.call_function("starts_with", [names], pc.MatchSubstringOptions(f"{label}."))
            is_labeled &= np.isin(np.arange(len(rows)), row_of_part[np.asarray(is_of_label, bool)])
        return is_labeled

    def _arrays(self, clip: AnnotatedClip) -> Iterator[tuple[str, np.ndarray]]:
        view, steps = Resize.covering(clip.shape[1:], self.size), self.frames - 1

        def resize_frames(fit: Callable[[np.ndarray], np.ndarray], label: np.ndarray) -> np.ndarray:
            return label if view.source == view.size else np.stack([fit(frame) for frame in label])

        if "rgb" in self._labels:
            yield "rgb", resize_frames(view.rgb, clip.rgb[: self.frames])
        if clip.cameras and "cameras" in self._labels:
            yield "world_from_cam", clip.cameras.world_from_cam[: self.frames].astype(np.float32)
            yield "intrinsics", view.intrinsics(clip.cameras.intrinsics[: self.frames]).astype(np.float32)
        if clip.depth:
            yield "depth", resize_frames(view.depth, clip.depth.z[: self.frames])
        if clip.flow:
            yield "flow", resize_frames(view.flow, clip.flow.forward[:steps])
        if self._labels.isdisjoint({"dynamic", "scene_flow"}):
            return
        motion = clip.motion or Motion.of_masks(np.zeros(clip.shape, bool), "")
        if "dynamic" in self._labels:
            yield "dynamic", resize_frames(view.nearest, motion.dynamic[: self.frames])
        if "scene_flow" in self._labels:
            yield "scene_flow", resize_frames(view.nearest, motion.scene_flow[:steps])
            yield "scene_flow_valid", resize_frames(view.nearest, motion.scene_flow_valid[:steps])


def _chosen_labels(labels: Collection[str] | None) -> set[str]:
    """The labels of an item. `motion` means both motion labels, as it does for `read_clips`."""
    chosen = set(_MEMBERS if labels is None else labels)
    if "motion" in chosen:
        chosen = (chosen - {"motion"}) | {"dynamic", "scene_flow"}
    if not chosen or not chosen.issubset(_MEMBERS):
        raise InputError(f"labels is {labels!r}, expected a list with some of {', '.join(_MEMBERS)}")
    return chosen
