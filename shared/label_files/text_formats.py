"""Parses the text files that have one pose in each line: those of RealEstate10K, TUM and KITTI.

A line of RealEstate10K has the time in microseconds, fx, fy, cx, cy as fractions of the image, two zeros, and a 3 x 4
world-to-camera matrix. A line of TUM has the time in seconds, and the camera's position and quaternion, with the real
part last. A line of KITTI has only a 3 x 4 camera-to-world matrix.
"""

import itertools
import re
from collections import Counter
from typing import NamedTuple

import numpy as np
from jaxtyping import Float64

from .. import tables
from ..errors import InputError
from ..geometry import poses
from . import bonn, clocks, image_geometry
from .conventions import PoseConvention
from .label_file import LabelFile, LabelFormat

_REALESTATE10K_COLUMNS = 19
TUM_COLUMNS = 8
KITTI_COLUMNS = 12
_FORMAT_BY_COLUMNS: dict[int, LabelFormat] = {
    _REALESTATE10K_COLUMNS: "realestate10k",
    TUM_COLUMNS: "tum",
    KITTI_COLUMNS: "kitti",
}
_MIN_POSE_COLUMNS = 7
"""The fewest numbers that describe a pose: a position and a quaternion."""
_SAMPLED_LINES = 12
_MAX_QUATERNION_ERROR = 0.01
_REAL_PART_FIRST = re.compile(r"\bq[_.]?w\W+q[_.]?x\W+q[_.]?y\W+q[_.]?z\b", re.IGNORECASE)
_VIDEO_ADDRESS = re.compile(r"https?://\S+|\S+\.mp4")
"""The first line of a RealEstate10K file."""


class RealEstateCameras(NamedTuple):
    """The content of a RealEstate10K file."""

    microseconds: Float64[np.ndarray, " N"]
    intrinsics: Float64[np.ndarray, "N 4"]
    world_from_cam: Float64[np.ndarray, "N 4 4"]


def is_pose_text(text: str) -> bool:
    """Guesses from its first lines whether a text holds camera poses, rather than prose such as a caption.

    It also accepts formats that worldreel cannot import, such as 4x4 matrices with one row in each line.
    """
    counts = _count_numbers_by_line(text)
    num_pose_lines = sum(count >= _MIN_POSE_COLUMNS for count in counts)
    num_matrix_rows = counts.count(4)
    has_poses = num_pose_lines >= 1 or num_matrix_rows >= 3
    return has_poses and 2 * (num_pose_lines + num_matrix_rows) >= len(counts)


def text_format(text: str) -> LabelFormat | None:
    """Recognizes the format of a pose file by the start of its text, even if a few lines are damaged."""
    if not is_pose_text(text):
        return None
    frequencies = Counter(count for count in _count_numbers_by_line(text) if count)
    [(num_columns, _)] = frequencies.most_common(1)
    return _FORMAT_BY_COLUMNS.get(num_columns)


def is_realestate10k_text(text: str) -> bool:
    """Tells whether a text is a RealEstate10K pose file.

    A damaged file is recognized too, if it has a video's URL or name in its first line and numbers below.
    """
    if label_format := text_format(text):
        return label_format == "realestate10k"
    title, *lines = text.strip().splitlines() or [""]
    if not _VIDEO_ADDRESS.fullmatch(title.strip()):
        return False

    # A caption may also begin with an address, and continue with a time range or a resolution.
    counts = _count_numbers_by_line("\n".join(lines))
    has_only_numbers = all(counts)
    return max(counts, default=0) >= (3 if has_only_numbers else _MIN_POSE_COLUMNS)


def open_text(uri: str) -> LabelFile:
    """Reads a pose file of RealEstate10K, TUM or KITTI. Raises InputError for any other text."""
    return open_rows(uri, tables.numbers(uri, is_header=_is_title))


def open_rows(uri: str, rows: Float64[np.ndarray, "N C"]) -> LabelFile:
    """Does the same as `open_text` with numbers that were already read from the file."""
    label_format = _FORMAT_BY_COLUMNS.get(rows.shape[1])
    if label_format is None:
        raise InputError(
            f"{uri}: has {rows.shape[1]} numbers in a line, expected the {_REALESTATE10K_COLUMNS} of a RealEstate10K "
            f"pose file, the {KITTI_COLUMNS} of KITTI or the {TUM_COLUMNS} of a TUM trajectory "
            "(time, x y z, qx qy qz qw)"
        )
    is_finite = np.isfinite(rows).all(axis=1)
    if not is_finite.all():
        raise InputError(f"{uri}: pose {is_finite.argmin() + 1} of {len(rows)} has a number that is not finite")

    if label_format == "tum":
        return _open_tum(uri, rows)
    if label_format == "kitti":
        world_from_cam = poses.validate(uri, rows.reshape(-1, 3, 4))
        return LabelFile(uri=uri, format="kitti", world_from_cam=world_from_cam, numbers=np.arange(len(rows)))

    microseconds, intrinsics, world_from_cam = parse_realestate10k(uri, rows)
    check_fractions(uri, intrinsics)
    image_geometry.check_plausible(uri, intrinsics)
    return LabelFile(
        uri=uri,
        format=label_format,
        world_from_cam=world_from_cam,
        convention=PoseConvention(direction="world-to-camera"),
        numbers=np.arange(len(rows)),
        seconds=microseconds / 1e6,
        ticks_per_second=1e6,
        intrinsics=intrinsics,
    )


def _open_tum(uri: str, rows: Float64[np.ndarray, "N 8"]) -> LabelFile:
    """Reads a TUM trajectory. Its header is believed if it puts the real part of the quaternions first."""
    _check_quaternions(uri, rows[:, 4:])
    timestamps = rows[:, 0]
    quaternions_wxyz = rows[:, [7, 4, 5, 6]]
    world_from_cam = poses.from_quaternions(uri, quaternions_wxyz, rows[:, 1:4])
    if bonn.is_ground_truth(uri, timestamps[0]):
        world_from_cam = world_from_cam @ bonn.MARKERS_FROM_CAMERA
    ticks_per_second = clocks.find_ticks_per_second(timestamps)
    labels = LabelFile(
        uri=uri,
        format="tum",
        world_from_cam=world_from_cam,
        convention=PoseConvention(quaternion="xyzw"),
        numbers=np.arange(len(rows)),
        seconds=timestamps / ticks_per_second,
        ticks_per_second=ticks_per_second,
    )
    return labels.with_convention("wxyz") if _has_real_part_first(uri) else labels


def _has_real_part_first(uri: str) -> bool:
    """Tells whether the header of a trajectory names the parts of its quaternions in the order qw qx qy qz."""
    return any(map(_REAL_PART_FIRST.search, itertools.islice(tables.lines(uri), _SAMPLED_LINES)))


def read_realestate10k_rows(uri: str) -> Float64[np.ndarray, "N 19"]:
    """Reads the lines of numbers in a file that must be in RealEstate10K's format."""
    rows = tables.numbers(uri, is_header=lambda line: _is_title(line) or tables.begins_with_word(line))
    if rows.shape[1] != _REALESTATE10K_COLUMNS:
        raise InputError(
            f"{uri}: has {rows.shape[1]} numbers in a line, expected the {_REALESTATE10K_COLUMNS} of a RealEstate10K "
            "pose file. To write such a file for a labeled video, run `worldreel export --format realestate10k`."
        )
    return rows


def parse_realestate10k(uri: str, rows: Float64[np.ndarray, "N 19"]) -> RealEstateCameras:
    """Converts RealEstate10K rows to times, intrinsics and camera-to-world poses, which must be rigid."""
    cam_from_world = poses.validate(uri, rows[:, 7:].reshape(-1, 3, 4))
    return RealEstateCameras(rows[:, 0], rows[:, 1:5], poses.inverse(cam_from_world))


def check_fractions(uri: str, intrinsics: Float64[np.ndarray, "N 4"]) -> None:
    """Raises InputError if the intrinsics of a RealEstate10K file are in pixels."""
    if (intrinsics[:, 2:] > 1).any():
        raise InputError(f"{uri}: has intrinsics in pixels; divide fx and cx by the width, and fy and cy by the height")


def _check_quaternions(uri: str, quaternions: Float64[np.ndarray, "N 4"]) -> None:
    """Raises InputError if a quaternion of a TUM trajectory is far from unit length, as with swapped columns."""
    lengths = np.linalg.norm(quaternions, axis=1)
    worst = np.abs(lengths - 1).argmax()
    if abs(lengths[worst] - 1) > _MAX_QUATERNION_ERROR:
        raise InputError(
            f"{uri}: the quaternion of pose {worst + 1} has the length {lengths[worst]:.3g}, expected 1. "
            "Each line must have the time, x y z, and qx qy qz qw, in this order."
        )


def _is_title(line: str) -> bool:
    """Tells whether a line of a pose file is a title, such as `2024/walk.mp4`, that can be skipped.

    A damaged pose does not count as a title, because skipping it would shift the other poses.
    """
    words = re.split(r"[\s,;]+", line)
    num_numbers = sum(_count_numbers(word) for word in words)
    return num_numbers < _MIN_POSE_COLUMNS - 1 and _count_numbers(line) == 0


def _count_numbers_by_line(text: str) -> list[int]:
    """Counts the numbers in each of the first lines that are neither empty nor comments."""
    lines = (tables.strip_number_line(line) for line in text.splitlines())
    return [_count_numbers(line) for line in itertools.islice(filter(None, lines), _SAMPLED_LINES)]


def _count_numbers(line: str) -> int:
    """Returns how many numbers a line consists of, or 0 if it holds anything else."""
    try:
        return len(tables.parse_numbers(line))
    except ValueError:
        return 0
