"""`worldreel.ClipDataset`: the kept clips of a run as a map-style torch dataset, for any trainer."""

import os
import warnings
from collections import Counter
from collections.abc import Callable
from typing import Any, Literal

import numpy as np
import torch
from torch.utils.data import Dataset

from shared import shards
from shared.clip import AnnotatedClip, Motion
from shared.errors import InputError
from shared.geometry.resize import Resize
from shared.shards.selection import no_selection, read_selection

_PARTS = ("rgb", "cameras", "depth", "flow.forward", "motion.dynamic", "motion.scene_flow", "motion.scene_flow_valid")
_REQUIRED = {"cameras", "depth", "flow"}


class ClipDataset(Dataset[dict[str, Any]]):
    """All items have the same keys and shapes, so a plain `DataLoader` can batch them. A `DistributedSampler` divides them among
    ranks, which all see the same order."""

    def __init__(
        self,
        out: str | os.PathLike[str],
        *,
        split: Literal["train", "validation", "test"] | None = None,
        frames: int | None = None,
        size: tuple[int, int] | None = None,
    ) -> None:
        """`split` takes one split of the selection; the default is all kept clips. Items have the first `frames` frames of a clip,
        by default as many as the shortest clip has. They are resized and cropped at the center to `size` (height, width), by
        default the most frequent size.

        Warns if clips are left out, or shortened by default. Raises InputError if the run was not curated or no clip is left.
        """
        if (frames is not None and frames < 2) or (size is not None and min(size) < 1):
            raise InputError(f"frames is {frames} and size is {size}, expected at least 2 frames and a size above 0")
        self._out = os.fspath(out)
        table = read_selection(
            self._out,
            ["clip_id", "keep", "split", "weight", "num_frames", "height", "width", "caption", "shard", "parts"],
        )
        if table is None:
            raise no_selection(self._out)
        table = table.filter(table["keep"])
        table = table if split is None else table.filter(table["split"].to_numpy() == split)
        is_long = table["num_frames"].to_numpy() >= (frames or 2)
        is_labeled = np.array([_has_labels(parts.as_py()) for parts in table["parts"]], bool)
        self._rows = table.filter(is_long & is_labeled)
        if len(self._rows) < len(table) or not len(table):
            counts = (
                f"of {len(table)} kept clips{f' in the split {split}' if split else ''}, {np.sum(~is_long)} have fewer than "
                f"{frames or 2} frames and {np.sum(~is_labeled)} lack cameras, depth or flow"
            )
            if not len(self._rows):
                raise InputError(f"{self._out}: has no clip for the dataset ({counts})")
            warnings.warn(f"{self._out}: some clips are left out ({counts})", stacklevel=2)
        lengths = self._rows["num_frames"].to_numpy()
        self.frames: int = frames or int(lengths.min())
        if frames is None and lengths.max() > self.frames:
            cut = f"clips of up to {lengths.max()} frames are shortened to {self.frames}, the length of the shortest"
            warnings.warn(f"{self._out}: {cut}; pass `frames` to choose the length", stacklevel=2)
        sizes = Counter(zip(self._rows["height"].to_pylist(), self._rows["width"].to_pylist()))
        self.size: tuple[int, int] = (size[0], size[1]) if size else sizes.most_common(1)[0][0]
        self.weights: list[float] = self._rows["weight"].to_pylist()
        """The sampling weight that `curate` gave each item."""

    def __len__(self) -> int:
        return len(self._rows)

    def __getitem__(self, index: int) -> dict[str, Any]:
        (row,) = self._rows.slice(range(len(self))[index], 1).to_pylist()
        clip = shards.read_clip(self._out, row, _PARTS)
        assert clip.cameras is not None
        tensors = {name: torch.tensor(array) for name, array in self._arrays(clip).items()}
        return {"id": clip.id, "caption": clip.caption, "fps": clip.fps, "metric": clip.cameras.metric, **tensors}

    def _arrays(self, clip: AnnotatedClip) -> dict[str, np.ndarray]:
        assert clip.cameras and clip.depth and clip.flow  # noqa: PT018
        view, steps = Resize.covering(clip.shape[1:], self.size), self.frames - 1
        motion = clip.motion or Motion.of_masks(np.zeros(clip.shape, bool), "")

        def resize_frames(fit: Callable[[np.ndarray], np.ndarray], label: np.ndarray) -> np.ndarray:
            return label if view.source == view.size else np.stack([fit(frame) for frame in label])

        return {
            "rgb": resize_frames(view.rgb, clip.rgb[: self.frames]),
            "world_from_cam": clip.cameras.world_from_cam[: self.frames].astype(np.float32),
            "intrinsics": view.intrinsics(clip.cameras.intrinsics[: self.frames]).astype(np.float32),
            "depth": resize_frames(view.depth, clip.depth.z[: self.frames]),
            "dynamic": resize_frames(view.nearest, motion.dynamic[: self.frames]),
            "flow": resize_frames(view.flow, clip.flow.forward[:steps]),
            "scene_flow": resize_frames(view.nearest, motion.scene_flow[:steps]),
            "scene_flow_valid": resize_frames(view.nearest, motion.scene_flow_valid[:steps]),
        }


def _has_labels(parts: list[dict[str, Any]]) -> bool:
    return _REQUIRED.issubset(part["name"].partition(".")[0] for part in parts)
