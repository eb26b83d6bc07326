"""Reads camera trajectories in the text formats of TUM, KITTI and COLMAP, tolerating comments and headers."""

import re

import numpy as np
from jaxtyping import Float64

from ....shared import tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from ....shared.label_files import text_formats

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
    """Reads a camera trajectory from a TUM, KITTI or COLMAP text file, and returns each pose as world_from_cam.

    TUM has lines of time, position and quaternion with the real part last. KITTI has the first three rows of
    world_from_cam. COLMAP's `images.txt` has cam_from_world, which is sorted here by the last number in the image's
    name. Raises InputError for other formats.
    """
    images = [match for line in tables.lines(uri) if (match := _COLMAP_IMAGE.match(line))]
    if images:
        images.sort(key=lambda match: frame_order(match[2]))
        rows = np.array([match[1].split() for match in images], np.float64)
        return poses.inverse(poses.pose(poses.rotation(rows[:, :4]), rows[:, 4:]))

    rows = tables.numbers(uri)
    if rows.shape[1] == text_formats.KITTI_COLUMNS:
        return text_formats.parse_kitti(uri, rows)

    if rows.shape[1] != text_formats.TUM_COLUMNS:
        expected = "8 (TUM: time, x y z, qx qy qz qw), 12 (KITTI) or the images.txt of COLMAP"
        raise InputError(f"{uri}: lines of {rows.shape[1]} numbers, expected {expected}")
    if text_formats.has_real_part_first(uri):
        rows[:, 4:] = np.roll(rows[:, 4:], -1, axis=1)
    _, world_from_cam = text_formats.parse_tum(rows)
    return world_from_cam
