"""Reads camera trajectories in the text formats of TUM, KITTI and COLMAP, tolerating comments and headers."""

import re

import numpy as np
from jaxtyping import Float64

from ....shared import tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from ....shared.label_files import text_formats
from ....shared.label_files.conventions import PoseConvention

_COLMAP_IMAGE = re.compile(r"\s*\d+((?:\s+[-+.\deE]+){7})\s+\d+\s+(.*[^-+.\deE\s].*)")
"""Matches COLMAP's line IMAGE_ID, QW, QX, QY, QZ, TX, TY, TZ, CAMERA_ID, NAME, but not the numbers after it."""


def frame_order(name: str) -> tuple[int, str]:
    """The key that sorts file names by their last number. A Unix time, as in TUM RGB-D, counts in microseconds."""
    if timestamp := re.search(r"(\d{10}\.\d+)\D*$", name):
        return round(float(timestamp[1]) * 1e6), name
    return int((re.findall(r"\d+", name) or [-1])[-1]), name


def read_times(uri: str) -> list[float]:
    """Reads the time of each pose of a trajectory. The list is empty unless the file is in TUM's format."""
    if any(map(_COLMAP_IMAGE.match, tables.lines(uri))):
        return []
    rows = tables.numbers(uri)
    return rows[:, 0].tolist() if rows.shape[1] == text_formats.TUM_COLUMNS else []


def read(uri: str) -> Float64[np.ndarray, "T 4 4"]:
    """Reads a camera trajectory in the convention of its format, and returns each pose as world_from_cam."""
    return read_with_convention(uri, "")[0]


def read_with_convention(uri: str, words: str) -> tuple[Float64[np.ndarray, "T 4 4"], PoseConvention]:
    """Reads a TUM, KITTI or COLMAP text file, and returns world_from_cam and the convention in which it was read.

    TUM has lines of time, position and quaternion with the real part last. KITTI has the first three rows of
    world_from_cam. COLMAP's `images.txt` has cam_from_world, which is sorted here by the last number in the image's
    name. `words`, such as `wxyz`, state what differs from that. Raises InputError for other formats.
    """
    images = [match for line in tables.lines(uri) if (match := _COLMAP_IMAGE.match(line))]
    if images:
        images.sort(key=lambda match: frame_order(match[2]))
        rows = np.array([match[1].split() for match in images], np.float64)
        world_from_cam = poses.inverse(poses.pose(poses.rotation(rows[:, :4]), rows[:, 4:]))
        usual = PoseConvention(direction="world-to-camera")
        return usual.reread(world_from_cam, usual.with_words(words)), usual.with_words(words)

    rows = tables.numbers(uri)
    if rows.shape[1] not in (text_formats.TUM_COLUMNS, text_formats.KITTI_COLUMNS):
        expected = "8 (TUM: time, x y z, qx qy qz qw), 12 (KITTI) or the images.txt of COLMAP"
        raise InputError(f"{uri}: lines of {rows.shape[1]} numbers, expected {expected}")
    has_swapped_columns = np.allclose(np.linalg.norm(rows[:, 1:5], axis=1), 1, atol=0.01)  # these are refused below
    if rows.shape[1] == text_formats.TUM_COLUMNS and not has_swapped_columns:
        rows[:, 4:] /= np.linalg.norm(rows[:, 4:], axis=1, keepdims=True).clip(1e-9)
    labels = text_formats.open_rows(uri, rows).with_convention(words)
    return labels.world_from_cam, labels.convention
