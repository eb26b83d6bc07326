"""Finds the labels of all videos of a dataset folder, a dataset, packed .npz files, or a folder that others published.

A published folder has one folder per video, with any of these: depth as `*.npy`, `*.npz` or `*.exr`, or in `depth/`
also as 16-bit `*.png`; one trajectory of TUM, KITTI or COLMAP as `*.txt`; `masks/*.png` (or MonST3R's
`dynamic_mask_*.png`). Files are sorted by number.
"""

import re
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from jaxtyping import Float32

from ....annotate.datasets import reading
from ....annotate.datasets.dataset import Dataset
from ....shared import files, output, shards
from ....shared.clip import Clip
from ....shared.errors import InputError
from ....shared.output import kinds
from ....shared.shards import current
from ....shared.shards.row_types import ClipRow, IndexRow
from ... import sources
from ...sources import datasets
from . import layouts, npz, trajectories
from .frame_check import check_frames
from .truth import GroundTruth, LazyFrames, match_name, video_name

_TRAJECTORY = r"(?i)(truth|traj|pose|images).*\.txt$"
"""Preferred names of trajectory files, because datasets also list images and measurements in text files."""

Readers = dict[str, list[Callable[[], GroundTruth]]]
"""Maps a video's name to the functions that load its labels. A dataset folder has one per clip, and others just one."""


def find_ground_truth(uri: str) -> Readers:
    """Finds the ground truth at `uri`, and returns functions that load it, by video name.

    Unless `uri` is a dataset given as `KIND:FOLDER`, it looks for .npz files first, then for the clips of a dataset
    folder, and then for benchmark sequences such as those of TUM RGB-D. Raises InputError if there is none of these.
    """
    if sources.parse_dataset(uri):
        return find_benchmark(uri)

    packed = [path for path in files.list_files(uri, (".npz",)) if _is_packed(path)]
    if not is_npz_or_dataset_folder(uri) and not any(map(_has_packed_depth, packed)) and (found := find_benchmark(uri)):
        return found  # whatever else lies below a benchmark, such as labels or an export, is not its ground truth

    readers = _group_by_video_name(((path, partial(npz.read_packed, path)) for path in packed), _name_packed_file)
    if not readers and any(files.list_files(uri, (".tar", ".parquet"))):
        readers = _group_by_video_name((row["source"], partial(_read_clip, uri, row)) for row in annotated_rows(uri))
    readers = readers or find_benchmark(uri)
    if not readers:
        raise InputError(
            f"{uri}: holds no ground truth. Expected a dataset folder, .npz files, or sequences of {layouts.NAMES}; "
            "docs/evaluate.md describes the layouts."
        )
    return readers


def find_benchmark(uri: str, skip: Collection[str] = ()) -> Readers:
    """Finds the sequences of a dataset given as `KIND:FOLDER`, or of the benchmarks below a local folder.

    `skip` names subfolders that are not searched.
    """
    if parsed_source := sources.parse_dataset(uri):
        dataset = datasets.DATASETS[parsed_source[0]]
        if not isinstance(dataset, Dataset):
            raise InputError(f"{uri}: {parsed_source[0]} has no ground truth")
        return _group_by_video_name(
            (entry.uri, partial(layouts.read_scene, dataset, entry.uri)) for entry in sources.entries(uri)
        )

    sequences = layouts.find_all(Path(uri), skip) if Path(uri).is_dir() else {}
    return {name: [sequence.ground_truth] for name, sequence in sequences.items() if sequence.ground_truth}


def find_published(uri: str, values_per_unit: float, convention: str) -> Readers:
    """Finds labels in third-party formats, and returns functions that load them, by video name.

    `uri` is a dataset given as `KIND:FOLDER`, or a folder with one subfolder of label files for each video. Depth in
    16-bit PNG files is divided by `values_per_unit`, and `convention` has words such as `wxyz` for the poses.
    """
    if sources.parse_dataset(uri):
        return find_benchmark(uri)

    folders = [name for name in reading.folders_in(uri) if name not in ("depth", "masks")]
    if not folders:
        raise InputError(f"{uri}: holds neither annotated clips nor a folder of labels for each video")
    return {name: [partial(_read_label_folder, files.join(uri, name), values_per_unit, convention)] for name in folders}


def find_prepared(uri: str, values_per_unit: float, convention: str, *, is_unit_given: bool) -> Readers:
    """Finds the folders of label files that an `rgb.txt` in or beside them would otherwise hide.

    Users often prepare them from TUM RGB-D or Bonn. A download needs no unit of depth, so a given unit decides the
    case in which a folder can be read in both ways.
    """
    if not any(Path(uri).glob("*/rgb.txt")):
        return {}

    prepared = Readers()
    for name, (read,) in find_published(uri, values_per_unit, convention).items():
        folder = Path(uri, name)
        if (folder / "truth.npz").exists():
            continue
        try:
            labels = read()
        except InputError:  # most downloads have different numbers of poses and depth maps
            continue
        if (is_unit_given and labels.depth) or not layouts.is_tum_download(folder, labels):
            prepared[name] = [read]
    return prepared


def read_covering(readers: Readers, clip: Clip) -> GroundTruth | None:
    """Loads ground truth that is named like the clip's video and covers all its frames, or returns None."""
    for read in readers.get(match_name(readers, clip.source), []):
        whole = read()
        if (truth := whole.for_source(clip.source)).covers(clip):
            check_frames(clip.source, [clip], whole, clip.frames.tolist())
            return truth
    return None


def is_dataset_folder(uri: str) -> bool:
    """Returns whether `uri` itself holds clips. A dataset further below it does not count, nor does another table."""
    if sources.parse_dataset(uri) is not None:
        return False
    if not files.is_folder(uri):
        return any(files.list_files(uri, (".parquet",)))
    return output.kind_of(uri) in kinds.WITH_CLIPS or bool(current.list_current(shards.folder_of(uri)))


def is_npz_or_dataset_folder(uri: str) -> bool:
    """Returns whether `uri` is a dataset folder, an .npz file, or a folder with .npz files at its top level.

    Those in subfolders do not count, because they are the depth maps of other tools.
    """
    if sources.parse_dataset(uri) is not None:
        return False
    paths = [files.join(uri, name) for name in reading.folder(uri)] if files.is_folder(uri) else [uri]
    return any(path.endswith(".npz") and _is_packed(path) for path in paths) or is_dataset_folder(uri)


def annotated_rows(dataset_folder: str) -> Iterator[IndexRow]:
    """Yields the index rows of a dataset folder's annotated clips, with the columns that locate each clip."""
    for table in shards.iter_index(dataset_folder):
        for row in table.select(["clip_id", "status", "source", "dataset", "shard", "parts"]).to_pylist():
            if row["status"] == "annotated":
                yield row


def _is_packed(uri: str) -> bool:
    """Returns whether to read an .npz file as bit-packed ground truth.

    A file beside `video.mp4` and `truth.npz` counts only if it has the array `depth_delta`.
    """
    is_in_sequence = all(Path(uri).with_name(name).exists() for name in ("video.mp4", "truth.npz"))
    return not is_in_sequence or _has_packed_depth(uri)


def _name_packed_file(uri: str) -> str:
    """Returns the name of a packed file's video. A `truth.npz` beside a `video.mp4` has the name of their folder."""
    path = Path(uri).absolute()
    return path.parent.name if path.name == "truth.npz" and path.with_name("video.mp4").exists() else video_name(uri)


def _has_packed_depth(uri: str) -> bool:
    return zipfile.is_zipfile(uri) and zipfile.Path(uri, "depth_delta.npy").exists()


def _group_by_video_name(
    uris_and_readers: Iterable[tuple[str, Callable[[], GroundTruth]]], name_of: Callable[[str], str] = video_name
) -> Readers:
    """Groups ground-truth readers by the name of their video. Raises InputError if two videos share a name."""
    readers = Readers()
    uri_by_name = dict[str, str]()
    for uri, read in uris_and_readers:
        name = name_of(uri)
        first_uri = uri_by_name.setdefault(name, uri)
        if first_uri != uri:
            raise InputError(
                f"{uri}: has the same name as {first_uri}, but videos are matched with their ground truth by name. "
                "Evaluate the two videos separately."
            )
        readers.setdefault(name, []).append(read)
    return readers


def _read_clip(dataset_folder: str, row: ClipRow) -> GroundTruth:
    clip = shards.read_clip(shards.folder_of(dataset_folder), row)
    return replace(GroundTruth.from_clip(clip), footage=clip)


def _read_label_folder(folder: str, values_per_unit: float, convention: str = "") -> GroundTruth:
    """Reads the depth maps, motion masks and camera trajectory that another tool wrote for one video.

    Depth in 16-bit PNG files is divided by `values_per_unit`. Raises InputError if the folder has no labels, several
    trajectories, or labels of different lengths.
    """
    if "depth/" in reading.folder(folder):
        depth_files = _list_files(files.join(folder, "depth"), r"\.(npy|npz|exr|png)$")
    else:
        depth_files = _list_files(folder, r"\.(npy|npz|exr)$")
    if len(depth_files) == 1 and (array := reading.read_array(depth_files[0])).ndim > 2:
        depth = LazyFrames(_squeeze, dict(enumerate(array)))
    else:
        depth = LazyFrames(partial(_read_depth, values_per_unit=values_per_unit), dict(enumerate(depth_files)))
    masks = _list_files(folder, r"dynamic_mask.*\.png$") or _list_files(files.join(folder, "masks"), r"\.png$")

    pose_files = _list_files(folder, _TRAJECTORY)
    if not pose_files:
        pose_files = [uri for uri in _list_files(folder, r"\.txt$") if "intrinsics" not in uri.rpartition("/")[2]]
    if len(pose_files) > 1:
        names = ", ".join(uri.rpartition("/")[2] for uri in pose_files)
        raise InputError(f"{folder}: holds {names}, expected one trajectory; move the others away")
    poses, pose_convention = trajectories.read_with_convention(pose_files[0], convention) if pose_files else ((), None)

    counts = {"poses": len(poses), "masks": len(masks), "depths": len(depth)}
    num_frames = next(filter(None, counts.values()), 0)
    if not num_frames:
        raise InputError(f"{folder}: holds no depth, masks or trajectory, expected files as in docs/evaluate.md")
    for kind, length in counts.items():
        if length not in (0, num_frames):
            raise InputError(
                f"{folder}: holds {length} {kind}, but {num_frames} frames of the other labels. "
                "All labels must have the same number of frames."
            )

    dynamic = LazyFrames(reading.read_mask, dict(enumerate(masks)))
    seconds = trajectories.read_times(pose_files[0]) if pose_files else ()
    return GroundTruth(
        frames=range(num_frames),
        seconds=seconds,
        world_from_cam=dict(enumerate(poses)),
        pose_convention=pose_convention,
        depth=depth,
        dynamic=dynamic,
    )


def _list_files(folder: str, pattern: str) -> list[str]:
    """Lists the files whose names match a regular expression, in frame order."""
    names = sorted((name for name in reading.folder(folder) if re.search(pattern, name)), key=trajectories.frame_order)
    return [files.join(folder, name) for name in names]


def _read_depth(uri: str, values_per_unit: float) -> Float32[np.ndarray, "H W"]:
    if uri.endswith(".png"):
        return (reading.read_uint16(uri) / values_per_unit).astype(np.float32)
    if uri.endswith(".exr"):
        return _squeeze(reading.read_exr_channel(uri, ("Z", "depth", "R")))
    return _squeeze(reading.read_array(uri))


def _squeeze(values: np.ndarray) -> Float32[np.ndarray, "H W"]:
    z = np.squeeze(values).astype(np.float32)
    if z.ndim != 2:
        raise InputError(f"a depth map has the shape {values.shape}, expected (height, width)")
    return z
