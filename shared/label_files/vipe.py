"""Parses the folder that ViPE writes, in which each video has poses and intrinsics, and may have depth and masks.

The files in its subfolder `vipe/` are pickles and previews, and are never read.
"""

import math
import re
from dataclasses import replace

import numpy as np
from jaxtyping import Float64, Int64

from .. import files, tables
from ..errors import InputError
from ..files.npz import NpzFile, open_npz
from ..files.read_errors import blaming
from ..files.reading import refuse_broken_link
from ..geometry import poses
from . import image_geometry
from .image_geometry import Size
from .label_file import LabelFile
from .npz_formats import check_camera_count
from .vipe_zips import DepthZip, MaskZip

_POSE_PATH = re.compile(r"(?P<folder>.*/)?pose/(?P<name>[^/]+)\.npz", re.DOTALL)
_NUMBERED_LINE = re.compile(r"(?P<number>\d{1,9})[\s:,;]+(?P<text>.*)")
_MAX_FRAME_NUMBER = 1_000_000_000


class VipeFiles:
    """The URIs of the files that ViPE may write for the video `name`."""

    def __init__(self, folder: str, name: str) -> None:
        self.pose = files.join(folder, "pose", f"{name}.npz")
        self.intrinsics = files.join(folder, "intrinsics", f"{name}.npz")
        self.camera_models = files.join(folder, "intrinsics", f"{name}_camera.txt")
        self.depth = files.join(folder, "depth", f"{name}.zip")
        self.masks = files.join(folder, "mask", f"{name}.zip")
        self.phrases = files.join(folder, "mask", f"{name}.txt")
        self.unknown = files.join(folder, "unknown", f"{name}.zip")
        """The masks of unknown motion, which only `worldreel export` writes."""

    @classmethod
    def from_pose_file(cls, uri: str) -> "VipeFiles | None":
        """Returns the files that belong to `FOLDER/pose/NAME.npz`, or None for a file in any other place."""
        match = _POSE_PATH.fullmatch(uri)
        return cls(match["folder"] or ".", match["name"]) if match else None


def open_vipe(pose_arrays: NpzFile, *, with_depth: bool) -> LabelFile:
    """Opens ViPE's output for one video: its poses, and the intrinsics, depth and masks in the neighboring folders.

    If the pose file is not in a folder named `pose`, only its poses are returned.
    """
    uri = pose_arrays.uri
    numbers, world_from_cam = read_poses(pose_arrays)
    labels = LabelFile(uri=uri, format="vipe", world_from_cam=poses.validate(uri, world_from_cam), numbers=numbers)
    paths = VipeFiles.from_pose_file(uri)
    if paths is None:
        return labels

    intrinsics = read_intrinsics(paths, numbers)
    depth = DepthZip(paths.depth) if with_depth and _exists(paths.depth) else None
    masks = MaskZip(paths.masks) if _exists(paths.masks) else None

    unknown = MaskZip(paths.unknown) if masks and _exists(paths.unknown) else None
    maps = depth or masks
    with blaming(paths.intrinsics):
        size = image_geometry.find_image_size(paths.intrinsics, intrinsics[:, :4], maps.size if maps else None)
        intrinsics, scores = to_pinhole(intrinsics, size)
        images = f"the images in {maps.uri}" if maps else "the images"
        fractions = image_geometry.to_fractions(paths.intrinsics, intrinsics, size, images)
    return replace(
        labels,
        intrinsics=fractions,
        intrinsics_uri=paths.intrinsics,
        size=size,
        depth=depth,
        masks=masks,
        unknown=unknown,
        has_motion_masks=unknown is not None,
        phrases=read_phrases(paths) if masks else {},
        scores=scores,
    )


def with_depth_encoding(labels: LabelFile, length_factor: float, sky_depth: float) -> LabelFile:
    """Reads files whose lengths `worldreel export` has multiplied by `length_factor`, and whose sky has `sky_depth`."""
    world_from_cam = labels.world_from_cam.copy()
    world_from_cam[:, :3, 3] /= length_factor
    depth = labels.depth and DepthZip(labels.depth.uri, far=sky_depth, unit=1 / length_factor)
    return replace(labels, world_from_cam=world_from_cam, depth=depth)


def read_poses(arrays: NpzFile) -> tuple[Int64[np.ndarray, " N"], Float64[np.ndarray, "N 4 4"]]:
    """Returns the frame numbers of a pose file, and its camera-to-world matrices as they are stored."""
    return _read_by_frame(arrays, (4, 4), "a 4x4 pose")


def read_intrinsics(paths: VipeFiles, numbers: Int64[np.ndarray, " N"]) -> Float64[np.ndarray, "N C"]:
    """Reads and validates ViPE's intrinsics, and interpolates them at the frames `numbers`.

    Each row has fx, fy, cx, cy in pixels, followed by ξ if the camera follows Mei's unified model.
    """
    models = {model.upper() for model in _read_numbered_lines(paths.camera_models).values()}
    if "PANORAMA" in models:
        raise InputError(f"{paths.camera_models}: the video is a panorama, expected the camera model PINHOLE or MEI")
    if models not in (set(), {"PINHOLE"}, {"MEI"}):
        raise InputError(f"{paths.camera_models}: camera model {', '.join(sorted(models))}, expected PINHOLE or MEI")

    with open_npz(paths.intrinsics) as arrays:
        if "MEI" in models:
            stored_numbers, intrinsics = _read_by_frame(arrays, (5,), "fx, fy, cx, cy and ξ of the camera model MEI")
        else:
            stored_numbers, intrinsics = _read_by_frame(arrays, (4,), "fx, fy, cx, cy of a pinhole camera")
    if not intrinsics.any():
        raise InputError(f"{paths.intrinsics}: holds only zeros, so the video is a panorama, expected a pinhole camera")
    image_geometry.check_positive(paths.intrinsics, intrinsics[:, :4])
    if (intrinsics[:, 4:] <= -1).any():
        raise InputError(f"{paths.intrinsics}: the distortion ξ is {intrinsics[:, 4].min():g}, expected more than -1")

    # The intrinsics have their own frame numbers, which may differ from those of the poses.
    return np.stack([np.interp(numbers, stored_numbers, column) for column in intrinsics.T], axis=1)


def to_pinhole(
    intrinsics: Float64[np.ndarray, "N C"], size: Size
) -> tuple[Float64[np.ndarray, "N 4"], dict[str, float]]:
    """Converts intrinsics of Mei's unified camera model to the pinhole that agrees with it at the image's center.

    Returns the pinhole intrinsics, and the score `lens_distortion_px`: the largest distance between the two models'
    projections at an image corner. Pinhole intrinsics are returned as they are, without a score.
    """
    if intrinsics.shape[1] == 4:
        return intrinsics, {}
    focal = intrinsics[:, 0]
    xi = intrinsics[:, 4]
    pinhole = np.hstack((intrinsics[:, :2] / (1 + xi[:, None]), intrinsics[:, 2:4]))

    # In Mei's model, a ray at the angle θ from the axis lands at the radius f sin θ / (cos θ + ξ).
    corner_px = np.hypot(*size) / 2
    angle = np.arctan(corner_px * (1 + xi) / focal)
    distortion_px = np.abs(focal * np.sin(angle) / (np.cos(angle) + xi) - corner_px).max()
    return pinhole, {"lens_distortion_px": float(distortion_px)}


def read_phrases(paths: VipeFiles) -> dict[int, str]:
    """Returns the class name of each instance ID, in lower case."""
    return {instance: phrase.lower() for instance, phrase in _read_numbered_lines(paths.phrases).items()}


def _read_by_frame(arrays: NpzFile, entry_shape: tuple[int, ...], expected: str) -> tuple[np.ndarray, np.ndarray]:
    """Reads one of ViPE's npz files, and returns its frame numbers and its poses or intrinsics, sorted by frame.

    Each entry must have the shape `entry_shape`, which `expected` describes for the error message.
    """
    numbers_shape = arrays.read_header("inds").shape
    shape = arrays.read_header("data").shape
    if len(numbers_shape) != 1 or shape != (*numbers_shape, *entry_shape) or 0 in shape:
        raise InputError(
            f"{arrays.uri}: `data` has the shape {shape}, expected {expected} for each of the "
            f"{math.prod(numbers_shape)} frames in `inds`"
        )
    check_camera_count(arrays.uri, shape[0])

    numbers = arrays.read("inds")
    entries = arrays.read("data")
    if not np.isfinite(entries).all():
        raise InputError(f"{arrays.uri}: holds values that are not finite")

    sorted_numbers, order = np.unique(numbers.astype(np.float64), return_index=True)
    are_frame_numbers = np.array_equal(sorted_numbers, sorted_numbers.round().clip(0, _MAX_FRAME_NUMBER))
    if len(sorted_numbers) < len(numbers) or not are_frame_numbers:
        raise InputError(f"{arrays.uri}: `inds` has repeated, negative or invalid frame numbers")
    return sorted_numbers.astype(np.int64), entries[order].astype(np.float64)


def _read_numbered_lines(uri: str) -> dict[int, str]:
    """Parses a text file with lines such as `2: sky` into {number: text}. A missing file gives no entries."""
    if not _exists(uri):
        return {}
    texts = {}
    with blaming(uri):
        for where, line in tables.names(uri):
            match = _NUMBERED_LINE.fullmatch(line)
            if match is None:
                raise InputError(f"{where}: holds {line[:60]!r}, expected a number, a colon and a name")
            number = int(match["number"])
            text = match["text"].partition(" #")[0].strip()
            if texts.setdefault(number, text).lower() != text.lower():
                raise InputError(f"{where}: gives {number} another name than an earlier line. Remove one of the two.")
    return texts


def _exists(uri: str) -> bool:
    """Tells whether an optional file exists.

    A broken link is an error, so that its labels are not silently estimated.
    """
    refuse_broken_link(uri)
    return files.exists(uri)
