"""Labels of whole videos at their own size, from an annotated run, a dataset, .npz files, or a folder that others published.

Such a folder has one folder per video, with any of these: depth as `*.npy`, `*.npz` or `*.exr`, or in `depth/` also as 16-bit
`*.png`; one trajectory of TUM, KITTI or COLMAP as `*.txt`; `masks/*.png` (or MonST3R's `dynamic_mask_*.png`). Files are sorted
by number.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from jaxtyping import Bool, Float32, Float64, Int64

from annotate.datasets import reading
from annotate.datasets.dataset import Dataset, Scene
from pipelines import sources
from pipelines.evaluate.ground_truth import trajectories, truth
from pipelines.sources import datasets
from shared import files, shards
from shared.clip import AnnotatedClip
from shared.errors import InputError

Depth = tuple[Float32[np.ndarray, "H W"], Bool[np.ndarray, "H W"] | None]
"""Depth and its validity mask. Without a mask, depth is valid wherever it is above 0."""
_TRAJECTORY = r"(?i)(truth|traj|pose|images).*\.txt$"
"""Preferred names of trajectory files, because datasets also list images and measurements in text files."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Labels:
    """Labels of one video. Depth and masks are functions of the frame's position, so that one frame at a time is read."""

    name: str
    num_frames: int
    depth: Callable[[int], Depth] | None = None
    world_from_cam: Float64[np.ndarray, "T 4 4"] | None = None
    mask: Callable[[int], Bool[np.ndarray, "H W"]] | None = None
    clip: AnnotatedClip | None = None
    """Set for the labels of an annotated run. Its frames are cut and resized, and the ground truth has to match them."""

    def select(self, frames: Int64[np.ndarray, " N"]) -> "Labels":
        """The labels of these frames only, by position."""
        return replace(
            self,
            num_frames=len(frames),
            depth=self.depth and (lambda t, read=self.depth: read(int(frames[t]))),
            world_from_cam=None if self.world_from_cam is None else self.world_from_cam[frames],
            mask=self.mask and (lambda t, read=self.mask: read(int(frames[t]))),
        )


def find_videos(uri: str, values_per_unit: float) -> dict[str, Callable[[], Labels]]:
    """Map the name of each video at `uri` to a function that reads its labels. Raises InputError if there is none.

    `values_per_unit` is the scale of depth in 16-bit PNG files.
    """
    videos: dict[str, Callable[[], Labels]]
    if named := sources.parse_dataset(uri):
        dataset = datasets.DATASETS[named[0]]
        if not isinstance(dataset, Dataset):
            raise InputError(f"{uri}: {named[0]} has no ground truth")
        videos = {
            truth.stem(scene): partial(_from_scene, dataset, scene) for scene in datasets.scenes(dataset, named[1])
        }
    elif next(files.list_files(uri, (".parquet",)), None):
        rows = (row for table in shards.iter_index(uri) for row in table.to_pylist() if row["status"] == "annotated")
        videos = {row["clip_id"]: partial(_from_row, uri, row) for row in rows}
    else:
        folders = [name for name in reading.folders_in(uri) if name not in ("depth", "masks")]
        videos = {name: partial(_from_folder, files.join(uri, name), values_per_unit) for name in folders}
    if not videos:
        raise InputError(f"{uri}: holds neither an annotated run nor a folder of labels for each video")
    return videos


def is_run_or_truth_files(uri: str) -> bool:
    """Whether `uri` is an annotated run, or holds ground-truth files (see `pipelines.evaluate.ground_truth.truth`)."""
    if sources.parse_dataset(uri) is not None:
        return False
    names = reading.folder(uri) if files.is_folder(uri) else [uri]
    return any(name.endswith(".npz") for name in names) or next(files.list_files(uri, (".parquet",)), None) is not None


def from_truth(true: truth.Truth) -> Labels:
    z, valid, dynamic = true.z, true.valid, true.dynamic
    return Labels(
        name=true.name,
        num_frames=len(true.frames),
        depth=None if z is None else lambda t: (z[t], None if valid is None else valid[t]),
        world_from_cam=true.world_from_cam,
        mask=None if dynamic is None else lambda t: dynamic[t],
    )


def _from_row(uri: str, row: dict[str, Any]) -> Labels:
    clip = shards.read_clip(shards.folder_of(uri), row)
    return replace(from_truth(truth.from_clip(clip)), clip=clip)


def _from_scene(dataset: Dataset, uri: str) -> Labels:
    scene: Scene = dataset.open(uri)
    numbers = np.concatenate(scene.facts.shots)
    first = scene.frame(int(numbers[0]))

    def depth(t: int) -> Depth:
        z = scene.frame(int(numbers[t])).z
        if z is None:
            raise InputError(f"{uri}: frame {numbers[t]} has no depth")
        return z, None

    def world_from_cam() -> Float64[np.ndarray, "T 4 4"]:
        poses = [scene.frame(int(number)).world_from_cam for number in numbers]
        return np.stack([pose for pose in poses if pose is not None])

    return Labels(
        name=truth.stem(uri),
        num_frames=len(numbers),
        depth=None if first.z is None else depth,
        world_from_cam=None if first.world_from_cam is None else world_from_cam(),
    )


def _from_folder(folder: str, values_per_unit: float) -> Labels:
    names = reading.folder(folder)
    depth_folder = files.join(folder, "depth") if "depth/" in names else folder
    depths = _files(depth_folder, r"\.(npy|npz|exr)$" if depth_folder == folder else r"\.(npy|npz|exr|png)$")
    masks = _files(folder, r"dynamic_mask.*\.png$") or _files(files.join(folder, "masks"), r"\.png$")
    texts = _files(folder, _TRAJECTORY) or [uri for uri in _files(folder, r"\.txt$") if "intrinsics" not in uri]
    labels = Labels(name=truth.stem(folder), num_frames=0)
    if texts:
        trajectory = trajectories.read(texts[0])
        labels = replace(labels, world_from_cam=trajectory, num_frames=len(trajectory))
    if masks:
        labels = _add(labels, "masks", len(masks), folder, mask=lambda t: reading.pixels(masks[t]) > 0)
    if len(depths) == 1 and (stack := reading.array(depths[0])).ndim > 2:
        labels = _add(labels, "depths", len(stack), folder, depth=lambda t: (_squeeze(stack[t]), None))
    elif depths:
        labels = _add(
            labels, "depths", len(depths), folder, depth=lambda t: (_read_depth(depths[t], values_per_unit), None)
        )
    if not labels.num_frames:
        raise InputError(f"{folder}: holds no depth, masks or trajectory, expected files as in `{__name__}`")
    return labels


def _add(labels: Labels, kind: str, count: int, folder: str, **parts: Any) -> Labels:
    """Add one kind of label. Raises InputError if the number of its frames differs from that of the others."""
    if labels.num_frames not in (0, count):
        raise InputError(f"{folder}: holds {count} {kind}, but {labels.num_frames} frames of the other labels")
    return replace(labels, num_frames=count, **parts)


def _files(folder: str, pattern: str) -> list[str]:
    """Files whose names match, sorted by the last number in the name, then by name."""
    names = [name for name in reading.folder(folder) if re.search(pattern, name)]
    names.sort(key=lambda name: (int((re.findall(r"\d+", name) or [-1])[-1]), name))
    return [files.join(folder, name) for name in names]


def _read_depth(uri: str, values_per_unit: float) -> Float32[np.ndarray, "H W"]:
    if uri.endswith(".png"):
        return (reading.uint16(uri) / values_per_unit).astype(np.float32)
    return _squeeze(reading.exr_channel(uri, ("Z", "depth", "R")) if uri.endswith(".exr") else reading.array(uri))


def _squeeze(values: np.ndarray) -> Float32[np.ndarray, "H W"]:
    """Remove axes of length 1."""
    z = np.squeeze(values).astype(np.float32)
    if z.ndim != 2:
        raise InputError(f"an array of {values.shape} is not the depth of a frame, expected height and width")
    return z
