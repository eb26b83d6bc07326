"""Finds the labels of all videos of a dataset folder, a dataset, packed .npz files, or a folder that others published.

A published folder has one folder per video, with any of these: depth as `*.npy`, `*.npz` or `*.exr`, or in `depth/` also as 16-bit
`*.png`; one trajectory of TUM, KITTI or COLMAP as `*.txt`; `masks/*.png` (or MonST3R's `dynamic_mask_*.png`). Files are sorted
by number.
"""

import re
import zipfile
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path, PurePosixPath

import numpy as np
from jaxtyping import Float32

from ....annotate.datasets import reading
from ....annotate.datasets.dataset import Dataset
from ....shared import files, shards
from ....shared.clip import Clip
from ....shared.errors import InputError
from ....shared.shards.row_types import ClipRow, IndexRow
from ... import sources
from ...sources import datasets
from . import layouts, npz, trajectories
from .truth import GroundTruth, OnDemand, PerFrame, video_name

_TRAJECTORY = r"(?i)(truth|traj|pose|images).*\.txt$"
"""Preferred names of trajectory files, because datasets also list images and measurements in text files."""

Readers = dict[str, list[Callable[[], GroundTruth]]]
"""By the name of a video, the functions that read its labels: one, or in a dataset folder one for each clip."""


def find_files_or_run(uri: str) -> Readers:
    """Finds packed .npz files, or else the clips of a dataset folder, or else real sequences in one of the `layouts`.

    Raises InputError if there is none of these.
    """
    packed = (path for path in files.list_files(uri, (".npz",)) if _is_packed(path))
    readers = _by_name((path, partial(npz.read_packed, path)) for path in packed)
    if not readers and any(files.list_files(uri, (".tar", ".parquet"))):
        readers = _by_name((row["source"], partial(_read_clip, uri, row)) for row in annotated_rows(uri))
    if not readers and Path(uri).is_dir():
        sequences = layouts.find_all(Path(uri))
        readers = {name: [one.ground_truth] for name, one in sequences.items() if one.ground_truth}
    if not readers:
        raise InputError(
            f"{uri}: holds no ground truth. Expected a dataset folder, .npz files, or sequences of DAVIS, TUM RGB-D, "
            "7-Scenes or KITTI odometry; docs/evaluate.md describes the layouts."
        )
    return readers


def match_name(readers: Readers, source: str) -> str:
    """Returns the name of a video's ground truth: that of the file, or for `NAME/video.mp4` that of its folder."""
    path = PurePosixPath(source)
    is_named_by_folder = path.name == "video.mp4" and path.stem not in readers and path.parent.name in readers
    return path.parent.name if is_named_by_folder else video_name(source)


def find_published(uri: str, values_per_unit: float) -> Readers:
    """The scenes of a dataset, or the videos of a published folder, whose 16-bit depth has `values_per_unit`."""
    if named := sources.parse_dataset(uri):
        dataset = datasets.DATASETS[named[0]]
        if not isinstance(dataset, Dataset):
            raise InputError(f"{uri}: {named[0]} has no ground truth")
        return _by_name((entry.uri, partial(_read_scene, dataset, entry.uri)) for entry in sources.entries(uri))
    folders = [name for name in reading.folders_in(uri) if name not in ("depth", "masks")]
    if not folders:
        raise InputError(f"{uri}: holds neither annotated clips nor a folder of labels for each video")
    return {name: [partial(_read_folder, files.join(uri, name), values_per_unit)] for name in folders}


def read_covering(readers: Readers, clip: Clip) -> GroundTruth | None:
    """Reads the ground truth that has the name of the clip's source and all its frames."""
    candidates = (read() for read in readers.get(match_name(readers, clip.source), []))
    return next((truth for truth in candidates if truth.covers(clip)), None)


def is_run(uri: str) -> bool:
    return sources.parse_dataset(uri) is None and any(files.list_files(uri, (".parquet",)))


def is_files_or_run(uri: str) -> bool:
    """Whether `uri` is a dataset folder or has .npz files at its top. Those further down are the depth of a published folder."""
    if sources.parse_dataset(uri) is not None:
        return False
    names = reading.folder(uri) if files.is_folder(uri) else [uri]
    return any(name.endswith(".npz") for name in names) or is_run(uri)


def annotated_rows(run: str) -> Iterator[IndexRow]:
    """The index rows of a dataset folder's annotated clips, with the columns that say where a clip is."""
    for table in shards.iter_index(run):
        for row in table.select(["clip_id", "status", "source", "shard", "parts"]).to_pylist():
            if row["status"] == "annotated":
                yield row


def _is_packed(uri: str) -> bool:
    """Whether to read an .npz file as packed ground truth. In the folder of a real sequence, its arrays decide."""
    is_in_sequence = all(Path(uri).with_name(name).exists() for name in ("video.mp4", "truth.npz"))
    return not is_in_sequence or (zipfile.is_zipfile(uri) and zipfile.Path(uri, "depth_delta.npy").exists())


def _by_name(found: Iterable[tuple[str, Callable[[], GroundTruth]]]) -> Readers:
    """Groups readers by the names of their videos. Raises InputError if two videos have one name, because names match them."""
    readers = Readers()
    videos = dict[str, str]()
    for uri, read in found:
        if (other := videos.setdefault(name := video_name(uri), uri)) != uri:
            raise InputError(
                f"{uri}: has the same name as {other}, but videos are matched with their ground truth by name. "
                "Evaluate the two videos separately."
            )
        readers.setdefault(name, []).append(read)
    return readers


def _read_clip(run: str, row: ClipRow) -> GroundTruth:
    return GroundTruth.from_clip(shards.read_clip(shards.folder_of(run), row))


def _read_scene(dataset: Dataset, uri: str) -> GroundTruth:
    scene = dataset.open(uri)
    numbers = np.concatenate(scene.facts.shots).tolist()
    first = scene.frame(numbers[0])

    def read(part: str, number: int) -> np.ndarray:
        if (values := getattr(scene.frame(number), part)) is None:
            raise InputError(
                f"{uri}: frame {number} has no {part}, although the first frame has this label. "
                "All frames need the same labels."
            )
        return values

    def label(part: str) -> PerFrame:
        return {} if getattr(first, part) is None else OnDemand(partial(read, part), dict(zip(numbers, numbers)))

    return GroundTruth(frames=numbers, depth=label("z"), world_from_cam=label("world_from_cam"))


def _read_folder(folder: str, values_per_unit: float) -> GroundTruth:
    if "depth/" in reading.folder(folder):
        depth_files = _list_files(files.join(folder, "depth"), r"\.(npy|npz|exr|png)$")
    else:
        depth_files = _list_files(folder, r"\.(npy|npz|exr)$")
    if len(depth_files) == 1 and (array := reading.array(depth_files[0])).ndim > 2:
        depth = OnDemand(_squeeze, dict(enumerate(array)))
    else:
        depth = OnDemand(partial(_read_depth, values_per_unit=values_per_unit), dict(enumerate(depth_files)))
    masks = _list_files(folder, r"dynamic_mask.*\.png$") or _list_files(files.join(folder, "masks"), r"\.png$")
    texts = _list_files(folder, _TRAJECTORY) or [
        uri for uri in _list_files(folder, r"\.txt$") if "intrinsics" not in uri
    ]
    if len(texts) > 1:
        names = ", ".join(uri.rpartition("/")[2] for uri in texts)
        raise InputError(f"{folder}: holds {names}, expected one trajectory; move the others away")
    poses = dict(enumerate(trajectories.read(texts[0]))) if texts else {}
    counts = {"poses": len(poses), "masks": len(masks), "depths": len(depth)}
    count = next(filter(None, counts.values()), 0)
    if not count:
        raise InputError(f"{folder}: holds no depth, masks or trajectory, expected files as in docs/evaluate.md")
    for kind, found in counts.items():
        if found not in (0, count):
            raise InputError(
                f"{folder}: holds {found} {kind}, but {count} frames of the other labels. "
                "All labels must have the same number of frames."
            )
    dynamic = OnDemand(lambda uri: reading.pixels(uri) > 0, dict(enumerate(masks)))
    return GroundTruth(frames=range(count), world_from_cam=poses, depth=depth, dynamic=dynamic)


def _list_files(folder: str, pattern: str) -> list[str]:
    """The files whose names match, in the order of their frames."""
    names = sorted((name for name in reading.folder(folder) if re.search(pattern, name)), key=trajectories.frame_order)
    return [files.join(folder, name) for name in names]


def _read_depth(uri: str, values_per_unit: float) -> Float32[np.ndarray, "H W"]:
    if uri.endswith(".png"):
        return (reading.uint16(uri) / values_per_unit).astype(np.float32)
    return _squeeze(reading.exr_channel(uri, ("Z", "depth", "R")) if uri.endswith(".exr") else reading.array(uri))


def _squeeze(values: np.ndarray) -> Float32[np.ndarray, "H W"]:
    z = np.squeeze(values).astype(np.float32)
    if z.ndim != 2:
        raise InputError(f"a depth map has the shape {values.shape}, expected (height, width)")
    return z
