"""Recognizes the format of a label file by its content, and calls its parser."""

from dataclasses import replace

import numpy as np

from ..errors import InputError
from ..files import zips
from ..files.npz import open_npz
from ..files.read_errors import blaming
from . import npz_formats, text_formats, vipe
from .label_file import LabelFile, LabelFormat

_IDENTIFYING_ARRAYS: tuple[tuple[set[str], LabelFormat], ...] = (
    ({"data", "inds"}, "vipe"),
    ({"cam_c2w"}, "megasam"),
    ({"poses", "intrinsics"}, "worldreel"),
    ({"extrinsics"}, "depth_anything_3"),
    # These files lack a part of their cameras, which their parsers report.
    ({"images", "depths", "intrinsic"}, "megasam"),
    ({"video", "depth", "poses"}, "worldreel"),
    ({"video", "depth", "intrinsics"}, "worldreel"),
)
"""The arrays by which each format is recognized."""
_MONOCULAR_ARRAYS = {"depth", "conf", "image", "intrinsics"}
"""The arrays that Depth Anything 3 may write if its model gives no poses."""


def open_labels(uri: str, with_depth: bool = True) -> LabelFile:
    """Opens a label file on a disk or in a bucket, and reads its cameras. Depth and masks are read later, clip by clip.

    Without `with_depth`, the result has no depth even if the file does.
    Raises InputError if the file is missing, damaged or in none of the known formats.
    """
    with blaming(uri), np.errstate(over="ignore"):  # the parsers refuse the numbers that overflow
        return _parse(uri, with_depth)


def _parse(uri: str, with_depth: bool) -> LabelFile:
    # An npz whose first bytes are damaged must not be reported as bad text.
    if not uri.lower().endswith(".npz") and not zips.is_zip(uri):
        return text_formats.open_text(uri)

    with open_npz(uri) as arrays:
        match _recognize_npz_format(arrays.names):
            case "vipe":
                labels = vipe.open_vipe(arrays, with_depth=with_depth)
            case "megasam":
                labels = npz_formats.open_megasam(arrays)
            case "depth_anything_3":
                labels = npz_formats.open_depth_anything_3(arrays)
            case "worldreel":
                labels = npz_formats.open_export(arrays)
            case _:
                raise InputError(
                    f"{uri}: holds {', '.join(sorted(arrays.names)[:10]) or 'nothing'}, expected the cameras of ViPE "
                    "(data, inds), MegaSaM (cam_c2w), "
                    "Depth Anything 3 (extrinsics) or `worldreel export` (poses, intrinsics)"
                )
    return labels if with_depth else replace(labels, depth=None)


def npz_format(uri: str) -> LabelFormat | None:
    """Recognizes an npz file by the names of its arrays, without reading them. Returns None if it is no label file."""
    with open_npz(uri) as arrays:
        label_format = _recognize_npz_format(arrays.names)
    if label_format is None:
        zips.verify_directory(uri)  # damage may have renamed or hidden an array
    return label_format


def files_of(uri: str) -> list[str]:
    """Lists all files that `open_labels` may read for this URI, beginning with the URI. They need not exist."""
    paths = vipe.VipeFiles.from_pose_file(uri)
    if paths is None:
        return [uri]
    return [uri, paths.intrinsics, paths.camera_models, paths.depth, paths.masks, paths.phrases]


def _recognize_npz_format(array_names: frozenset[str]) -> LabelFormat | None:
    for required_names, label_format in _IDENTIFYING_ARRAYS:
        if required_names <= array_names:
            return label_format
    if "depth" in array_names and array_names <= _MONOCULAR_ARRAYS:
        return "depth_anything_3"
    return None
