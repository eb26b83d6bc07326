"""Finds real benchmark sequences below a folder by their file layouts, which docs/evaluate.md lists."""

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

import numpy as np

from ....annotate.datasets import reading
from ....annotate.datasets.dataset import Dataset
from ....annotate.datasets.readers.sintel import Sintel
from ....shared import tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from ....shared.label_files import bonn
from ...sources import VIDEO_SUFFIXES
from . import npz, trajectories
from .filmed import RealSequence
from .truth import GroundTruth, LazyFrames, PerFrame

NAMES = "DAVIS, TUM RGB-D, Bonn, Sintel, 7-Scenes or KITTI odometry"

TUM_INTRINSICS = {
    "1": (517.3, 516.5, 319.1, 255.8),
    "2": (520.9, 521.0, 325.6, 250.2),
    "3": (535.4, 539.2, 320.6, 248.1),
}
"""The intrinsics of the color cameras freiburg1, freiburg2 and freiburg3, with the corners of pixels at integers."""
TUM_SIZE = (480, 640)
TUM_DYNAMIC = ("desk_with_person", "sitting", "walking")
"""The sequences of the dataset's category "Dynamic Objects"."""
TUM_MAX_GAP_S = 0.02
"""The longest time between a frame and its depth or pose, as in the dataset's own tools."""

KINECT_DEPTH_INTRINSICS = np.array([585.0, 585.0, 320.0, 240.0])
KINECT_COLOR_MATRIX = np.array([[525.0, 0, 320], [0, 525, 240], [0, 0, 1]])
KINECT_COLOR_FROM_DEPTH = poses.pose(
    poses.rotation(np.array([1, 0.00408, -0.00395, -0.00135])), np.array([-0.02556, 0.0001, 0.00203])
)
"""The customary extrinsics for the color camera of 7-Scenes, which publishes none. They are from LIRIS's Kinect."""


def find(folder: Path, only: Sequence[str] = ()) -> dict[str, RealSequence]:
    """Finds the videos and benchmark sequences below a folder, and returns them by name.

    `only` keeps the names that match one of these shell patterns. Raises InputError if nothing is found.
    """
    if not folder.is_dir():
        raise InputError(f"{folder}: is not a folder, expected one with videos or a dataset")
    if not (sequences := find_all(folder)):
        raise InputError(f"{folder}: holds no video, and no dataset in the layout of {NAMES}")
    return {name: sequences[name] for name in match_names(list(sequences), only)} if only else sequences


def find_all(folder: Path, skip: Collection[str] = ()) -> dict[str, RealSequence]:
    """Returns all videos and benchmark sequences below a folder by name. Raises InputError if two share a name.

    `skip` names subfolders that are not searched.
    """
    root = folder.resolve()
    sequences = dict[str, RealSequence]()
    for sequence in _find_below(root, root, skip):
        if sequences.setdefault(sequence.name, sequence) is not sequence:
            raise InputError(
                f"{folder}: holds two sequences called {sequence.name}; pass a folder that contains only one of them"
            )
    return sequences


def match_names(names: Sequence[str], patterns: Sequence[str]) -> list[str]:
    """Returns the names that match a shell pattern. Raises InputError for a pattern that matches none."""
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise InputError(f"{pattern}: matches no sequence, expected a name such as {names[0]}")
    return [name for name in names if any(fnmatchcase(name, pattern) for pattern in patterns)]


def _find_below(folder: Path, root: Path, skip: Collection[str] = ()) -> Iterator[RealSequence]:
    """Searches a folder recursively for sequences, and recognizes each dataset by its file layout.

    It finds videos with a `truth.npz`, the datasets in `NAMES`, and plain videos. The last have no ground truth, and
    are named by their path below `root`. Bonn has the layout of TUM RGB-D.
    """
    if (folder / "truth.npz").exists():
        yield RealSequence(name=folder.name, video=folder / "video.mp4", ground_truth=partial(npz.read_plain, folder))
    elif (folder / "JPEGImages" / "480p").is_dir() or (folder / "Annotations" / "480p").is_dir():
        yield from _find_davis(folder)
    elif (folder / "camdata_left").is_dir():
        yield from _find_sintel(folder)
    elif (folder / "rgb.txt").exists():
        images = _read_tum_list(folder / "rgb.txt")[1]
        yield RealSequence(name=folder.name, images=images, fps=30.0, ground_truth=partial(_read_tum, folder))
    elif images := sorted(folder.glob("frame-*.color.png")) or sorted(folder.glob("frame-*.color.jpg")):
        name = f"{folder.parent.name}_{folder.name}"
        yield RealSequence(name=name, images=images, fps=30.0, ground_truth=partial(_read_seven_scenes, images))
    elif (folder / "calib.txt").exists() and (images := _list_kitti_images(folder)):
        yield RealSequence(
            name=f"kitti_{folder.name}", images=images, fps=10.0, ground_truth=partial(_read_kitti, images)
        )
    else:
        for path in sorted(folder.glob("[!.]*")):
            if path.is_dir() and path.name not in skip:
                yield from _find_below(path, root)
            elif path.suffix.lower() in VIDEO_SUFFIXES:
                yield RealSequence(name="_".join(path.relative_to(root).with_suffix("").parts), video=path)


def _find_davis(folder: Path) -> Iterator[RealSequence]:
    """Yields the DAVIS 2016 validation sequences of a 2016 or 2017 archive, or all sequences if it lacks that list."""
    frames = folder / "JPEGImages" / "480p"
    if not frames.is_dir():
        raise InputError(f"{frames}: is missing, expected the frames of DAVIS there")
    names = reading.folders_in(str(frames))
    for listing in (folder / "ImageSets" / "480p" / "val.txt", folder / "ImageSets" / "2016" / "val.txt"):
        if listing.exists():
            entries = [Path(line.split()[0]) for _, line in tables.names(str(listing)) if line.strip()]
            names = sorted({entry.parent.name or entry.name for entry in entries})

    for name in names:
        if not (images := sorted((frames / name).glob("*.jpg"))):
            raise InputError(f"{frames / name}: holds no .jpg file, expected the frames of a sequence of DAVIS")
        truth = partial(_read_davis, images, folder / "Annotations" / "480p" / name)
        yield RealSequence(name=name, images=images, fps=24.0, ground_truth=truth)


def _read_davis(images: Sequence[Path], annotations: Path) -> GroundTruth:
    masks = [annotations / f"{image.stem}.png" for image in images]
    annotated_images = [images[0].with_stem(mask.stem) for mask in sorted(annotations.glob("*.png"))]
    return GroundTruth(
        frames=range(len(images)),
        images=images,
        missing_files=_list_missing(*masks, *annotated_images),
        size=_read_size(images),
        dynamic=LazyFrames(reading.read_mask, _index_existing_files(masks)),
    )


def _find_sintel(split: Path) -> Iterator[RealSequence]:
    dataset = Sintel()
    for name in reading.folders_in(str(split / "camdata_left")):
        truth = partial(read_scene, dataset, str(split / name))
        yield RealSequence(name=name, images=_list_sintel_images(split, name), fps=dataset.fps, ground_truth=truth)


def _list_sintel_images(split: Path, name: str) -> list[Path]:
    return sorted((split / "final" / name).glob("*.png")) or sorted((split / "clean" / name).glob("*.png"))


def read_scene(dataset: Dataset, uri: str) -> GroundTruth:
    """Opens a dataset's scene as ground truth. Its frames are numbered from 0, and are loaded on access."""
    scene = dataset.open(uri)
    numbers = np.concatenate(scene.facts.shots).tolist()
    first_frame = scene.frame(numbers[0])

    def read(label_name: str, number: int) -> np.ndarray:
        if (values := getattr(scene.frame(number), label_name)) is None:
            raise InputError(
                f"{uri}: frame {number} has no {label_name}, although the first frame has this label. "
                "All frames need the same labels."
            )
        return values

    def load_lazily(label_name: str) -> PerFrame:
        if getattr(first_frame, label_name) is None:
            return {}
        return LazyFrames(partial(read, label_name), dict(zip(numbers, numbers)))

    truth = GroundTruth(
        frames=numbers,
        size=(scene.facts.height, scene.facts.width),
        depth=load_lazily("z"),
        world_from_cam=load_lazily("world_from_cam"),
        intrinsics=load_lazily("intrinsics"),
    )
    path = Path(uri)
    if isinstance(dataset, Sintel) and (images := _list_sintel_images(path.parent, path.name)):
        return _number_like_sintel_images(truth, path.parent, images)
    return truth.renumbered(dict(enumerate(numbers)))


def _number_like_sintel_images(truth: GroundTruth, split: Path, images: Sequence[Path]) -> GroundTruth:
    """Numbers Sintel's labels by the position of their image, so that a missing file does not shift the others."""
    name = images[0].parent.name
    depths = [split / "depth" / name / f"{image.stem}.dpt" for image in images]
    cameras = [split / "camdata_left" / name / f"{image.stem}.cam" for image in images]
    labeled_images = [images[0].with_stem(path.stem) for path in sorted(cameras[0].parent.glob("*.cam"))]
    numbers = {index: trajectories.frame_order(image.name)[0] for index, image in enumerate(images)}
    return replace(
        truth.renumbered(numbers), images=images, missing_files=_list_missing(*depths, *cameras, *labeled_images)
    )


def _read_tum(folder: Path) -> GroundTruth:
    """Reads the ground truth of a TUM RGB-D sequence, and matches its depth and poses to the frames by timestamp.

    The depth maps are already registered to the color camera.
    """
    seconds, images = _read_tum_list(folder / "rgb.txt")
    depth_files = {}
    if (depth_list := folder / "depth.txt").exists():
        depth_seconds, depths = _read_tum_list(depth_list)
        depth_files = {number: depths[index] for number, index in match_times(seconds, depth_seconds).items()}
    camera = re.search(r"(?:freiburg|fr)([123])", folder.name)
    intrinsics = TUM_INTRINSICS[camera[1]] if camera else None
    world_from_cam = {}
    if (trajectory := folder / "groundtruth.txt").exists():  # the validation sequences have none
        captured = trajectories.read(str(trajectory))
        nearest = match_times(seconds, tables.numbers(str(trajectory))[:, 0])
        world_from_cam = {number: captured[index] for number, index in nearest.items()}
        if bonn.is_ground_truth(str(trajectory), seconds[0]):
            intrinsics = bonn.INTRINSICS

    frames = range(len(images))
    return GroundTruth(
        frames=frames,
        seconds=seconds.tolist(),
        images=images,
        missing_files=_list_missing(trajectory, depth_list, *images, *depth_files.values()),
        size=_read_size(images) if images[0].exists() else TUM_SIZE,
        world_from_cam=world_from_cam,
        intrinsics=dict.fromkeys(frames, np.array(intrinsics)) if intrinsics else {},
        depth=LazyFrames(_read_tum_depth, {number: path for number, path in depth_files.items() if path.exists()}),
        static=camera is not None and not any(word in folder.name for word in TUM_DYNAMIC),
    )


def is_tum_download(folder: Path, labels: GroundTruth) -> bool:
    """Returns whether a folder that can be read as `labels`, file by file, is an unedited sequence of TUM or Bonn."""
    if labels.dynamic or not (folder / "rgb.txt").exists() or not (folder / "groundtruth.txt").exists():
        return False
    try:
        if not labels.depth:  # motion capture has a higher rate than the camera
            return len(labels.frames) > len(_read_tum_list(folder / "rgb.txt")[1])
        depth_list = folder / "depth.txt"
        return depth_list.exists() and set(_read_tum_list(depth_list)[1]) == set(folder.glob("depth/*.png"))
    except InputError:
        return False


def _read_tum_list(path: Path) -> tuple[np.ndarray, list[Path]]:
    """Reads a TUM RGB-D list such as `rgb.txt`, and returns the timestamps in seconds and the paths of the files."""
    rows = [words for line in tables.lines(str(path)) if (words := line.partition("#")[0].split())]
    with reading.expect(str(path), "lines of a timestamp and a file name"):
        seconds, names = zip(*rows, strict=True)
        return np.array(seconds, np.float64), [path.parent / name for name in names]


def _read_tum_depth(path: Path) -> np.ndarray:
    return reading.read_uint16(str(path)) / 5000


def match_times(seconds: np.ndarray, measured: np.ndarray) -> dict[int, int]:
    """Maps each frame to the index of the measurement nearest in time, if that is within `TUM_MAX_GAP_S`."""
    order = np.argsort(measured)
    nearest = order[np.interp(seconds, measured[order], np.arange(len(order))).round().astype(int)]
    return {int(n): int(nearest[n]) for n in np.flatnonzero(np.abs(measured[nearest] - seconds) <= TUM_MAX_GAP_S)}


def _read_seven_scenes(images: Sequence[Path]) -> GroundTruth:
    """Reads a 7-Scenes sequence, and moves its poses and depth from the depth camera to the color camera."""
    frames = range(len(images))
    folder = images[0].parent
    pose_files, depth_files = (
        [folder / image.stem.replace("color", suffix) for image in images] for suffix in ("pose.txt", "depth.png")
    )
    image_suffix = f"color{images[0].suffix}"
    posed_images = [folder / path.name.replace("pose.txt", image_suffix) for path in sorted(folder.glob("*.pose.txt"))]
    published = {number: _read_kinect_pose(uri) for number, uri in _index_existing_files(pose_files).items()}
    return GroundTruth(
        frames=frames,
        seconds=[trajectories.frame_order(image.name)[0] / 30 for image in images],
        images=images,
        missing_files=_list_missing(*pose_files, *depth_files, *posed_images),
        size=_read_size(images),
        world_from_cam={number: pose @ poses.inverse(KINECT_COLOR_FROM_DEPTH) for number, pose in published.items()},
        published_poses=published,
        intrinsics=dict.fromkeys(frames, KINECT_COLOR_MATRIX[(0, 1, 0, 1), (0, 1, 2, 2)]),
        depth=LazyFrames(_read_kinect_depth, _index_existing_files(depth_files)),
        static=True,
    )


def _read_kinect_pose(uri: str) -> np.ndarray:
    with reading.expect(uri, "a matrix of 4 x 4"):
        return tables.numbers(uri).reshape(4, 4)


def _read_kinect_depth(uri: str) -> np.ndarray:
    """Reads a depth map of 7-Scenes, and reprojects it from the depth camera to the color camera, in meters."""
    millimeters = reading.read_uint16(uri)
    is_valid = (millimeters > 0) & (millimeters < 65535)
    points = poses.unproject((millimeters / 1000).astype(np.float32), KINECT_DEPTH_INTRINSICS)[is_valid]
    return _project_depth(points, KINECT_COLOR_MATRIX @ KINECT_COLOR_FROM_DEPTH[:3], *millimeters.shape)


def _list_kitti_images(folder: Path) -> list[Path]:
    """Lists the images of the left color camera, or else of the left gray one."""
    return sorted(folder.glob("image_2/*.png")) or sorted(folder.glob("image_0/*.png"))


def _read_kitti(images: Sequence[Path]) -> GroundTruth:
    """Reads the poses, intrinsics and lidar depth of a KITTI odometry sequence, for the camera that took `images`."""
    folder = images[0].parents[1]
    height, width = _read_size(images)
    scans = _index_existing_files([folder / "velodyne" / f"{image.stem}.bin" for image in images])

    # The poses and the projection matrices P0 to P3 refer to camera 0. `Tr` maps lidar points to that camera.
    calibration = str(folder / "calib.txt")
    with reading.expect(calibration, "the matrices P0 to P3, and Tr if there are lidar scans"):
        lines = (line.split(":") for line in tables.lines(calibration) if line.strip())
        matrices = {name: np.array(values.split(), np.float64).reshape(3, 4) for name, values in lines}
        projection = matrices[f"P{images[0].parent.name[-1]}"]
        from_lidar = projection @ np.vstack((matrices["Tr"], (0, 0, 0, 1))) if scans else projection

    world_from_cam = {}
    if (trajectory := folder.parents[1] / "poses" / f"{folder.name}.txt").exists():  # the test sequences have none
        zero_from_cam = poses.pose(np.eye(3), -np.linalg.solve(projection[:, :3], projection[:, 3]))
        pose_by_number = dict(enumerate(trajectories.read(str(trajectory)) @ zero_from_cam))
        world_from_cam = {
            n: pose_by_number[int(image.stem)] for n, image in enumerate(images) if int(image.stem) in pose_by_number
        }

    # KITTI has the centers of pixels at integers, and we have their corners there.
    to_pixels = np.array([[1, 0, 0.5], [0, 1, 0.5], [0, 0, 1]]) @ from_lidar
    return GroundTruth(
        frames=range(len(images)),
        images=images,
        size=(height, width),
        world_from_cam=world_from_cam,
        intrinsics=dict.fromkeys(range(len(images)), npz.intrinsics_of(projection)),
        depth=LazyFrames(lambda uri: _read_lidar_depth(uri, to_pixels, height, width), scans),
    )


def _read_lidar_depth(uri: str, projection: np.ndarray, height: int, width: int) -> np.ndarray:
    with reading.expect(uri, "x, y, z and reflectance of each point as float32"):
        points = np.fromfile(uri, "<f4").reshape(-1, 4)[:, :3]
    return _project_depth(points, projection, height, width)


def _project_depth(points: np.ndarray, projection: np.ndarray, height: int, width: int) -> np.ndarray:
    """Projects 3-D points into a depth map with a 3 x 4 matrix. The nearest point wins, and empty pixels are 0."""
    projected = points @ projection[:, :3].T + projection[:, 3]
    projected = projected[projected[:, 2] > 0]
    x, y = (projected[:, :2] / projected[:, 2:]).T
    inside = (x >= 0) & (x < width) & (y >= 0) & (y < height)
    depth = np.full((height, width), np.inf)
    np.minimum.at(depth, (y[inside].astype(int), x[inside].astype(int)), projected[inside, 2])
    return np.where(np.isfinite(depth), depth, 0)


def _index_existing_files(paths: Sequence[Path]) -> dict[int, str]:
    return {number: str(path) for number, path in enumerate(paths) if path.exists()}


def _list_missing(*paths: Path) -> list[Path]:
    return [path for path in paths if not path.exists()]


def _read_size(images: Sequence[Path]) -> tuple[int, int]:
    height, width, _ = reading.read_rgb(str(images[0])).shape
    return height, width
