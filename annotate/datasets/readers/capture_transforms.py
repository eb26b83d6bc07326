"""Reads `transforms.json` of nerfstudio and Instant-NGP. Poses have OpenGL's axes; intrinsics may vary by frame."""

import functools
import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from ....shared.geometry.distortion import COEFFICIENTS, Model
from ....shared.video import frame_folder
from .. import reading
from .capture_views import Camera, View, resolve_inside, with_downscaled

NAME = "transforms.json"
_PERSPECTIVE = ("OPENCV", "FULL_OPENCV", "PINHOLE", "SIMPLE_PINHOLE", "SIMPLE_RADIAL", "RADIAL")


def read(folder: str) -> list[View]:
    """Reads the posed images of a folder's `transforms.json`. A missing or wrong value raises InputError."""
    uri = files.join(folder, NAME)
    content = tables.read_json(uri)
    frames = content.get("frames") if isinstance(content, dict) else None
    if not isinstance(frames, list) or not frames or not all(isinstance(frame, dict) for frame in frames):
        raise InputError(f"{uri}: expected a JSON object whose `frames` is a list of images with their poses")
    reader = _FrameParser(folder)
    return [reader.parse_view(f"{uri}, frame {number}", content | frame) for number, frame in enumerate(frames)]


class _FrameParser:
    """Parses the entries of `frames` in a `transforms.json`, and finds their files with cached folder listings."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._names = functools.cache(lambda folder: set(reading.folder(folder)))
        self._copies = functools.cache(self._find_copies)
        self._first_size: list[int] | None = None

    def parse_view(self, where: str, values: Mapping[str, Any]) -> View:
        """Parses one frame of `transforms.json` into its image file, calibration, pose and depth file.

        `where` names the frame in error messages.
        """
        if not isinstance(path := values.get("file_path"), str) or not path.strip():
            raise InputError(f"{where}: has no `file_path`, expected the path of its image")
        image, factor = self._find_file(resolve_inside(self._folder, path, where))
        depth = values.get("depth_file_path") or values.get("depth_path")
        return View(
            image=image,
            camera=self._parse_camera(where, values, image, factor),
            world_from_cam=_parse_pose(where, values.get("transform_matrix")),
            depth=self._find_file(resolve_inside(self._folder, str(depth), where))[0] if depth else None,
            depth_unit=_parse_number(where, values, "depth_unit_scale_factor")
            or _parse_number(where, values, "integer_depth_scale"),
        )

    def _find_file(self, uri: str) -> tuple[str, int]:
        """Finds a file or else its largest downscaled copy, and returns that URI and its downscale factor.

        Image suffixes are tried too, because scenes from Blender name their files without one. If nothing is found,
        `uri` is returned with the factor 1.
        """
        folder, _, name = uri.rpartition("/")
        for candidate_folder, factor in self._copies(folder).items():
            for suffix in ("", *frame_folder.SUFFIXES):
                if name + suffix in self._names(candidate_folder):
                    return files.join(candidate_folder, name + suffix), factor
        return uri, 1

    def _find_copies(self, folder: str) -> dict[str, int]:
        """Maps a folder and its downscaled copies to their factors. A copy of `images/left` may be `images_4/left`."""
        if len(folder) <= len(self._folder):
            return {folder: 1}
        parent, _, name = folder.rpartition("/")
        return with_downscaled(folder) | {files.join(copy, name): by for copy, by in self._copies(parent).items()}

    def _parse_camera(self, where: str, values: Mapping[str, Any], image: str, factor: int) -> Camera:
        """Parses the intrinsics and distortion of one frame of `transforms.json`.

        If the file gives no image size, the size of the first image is used, multiplied by its downscale `factor`.
        """
        read_number = functools.partial(_parse_number, where, values)
        height, width = read_number("h"), read_number("w")
        if not (height and width):
            self._first_size = self._first_size or [factor * side for side in reading.read_pixels(image).shape[:2]]
            height, width = self._first_size

        fx = read_number("fl_x") or _focal_from_fov(width, read_number("camera_angle_x"))
        fy = read_number("fl_y") or _focal_from_fov(height, read_number("camera_angle_y"))
        if not (focal := fx or fy):
            raise InputError(f"{where}: has no focal length, expected `fl_x` in pixels or `camera_angle_x` in radians")
        intrinsics = focal, fy or focal, read_number("cx") or width / 2, read_number("cy") or height / 2
        return Camera.from_pixels(where, (height, width), intrinsics, *_parse_distortion(where, values))


def _parse_distortion(where: str, values: Mapping[str, Any]) -> tuple[Model, tuple[float, ...]]:
    """Returns the lens distortion model and its coefficients for one frame of `transforms.json`."""
    name = str(values.get("camera_model") or "OPENCV").strip().upper()
    is_fisheye = name == "OPENCV_FISHEYE" or values.get("is_fisheye") is True
    if not is_fisheye and name not in _PERSPECTIVE:
        raise InputError(f"{where}: has the camera model {name!r}, expected OPENCV or OPENCV_FISHEYE")

    if (parameters := values.get("distortion_params")) is not None:
        if not isinstance(parameters, list) or len(parameters) != len(COEFFICIENTS["nerfstudio"]):
            raise InputError(
                f"{where}: `distortion_params` is {str(parameters)[:60]}, expected [k1, k2, k3, k4, p1, p2]"
            )
        values = dict(zip(COEFFICIENTS["nerfstudio"], parameters))

    # In OpenCV's rational model, k4 to k6 are in the denominator. nerfstudio's model has no denominator.
    is_rational = parameters is None and (
        name == "FULL_OPENCV" or any(_parse_number(where, values, k) for k in ("k5", "k6"))
    )
    perspective_model = "radial_tangential" if is_rational else "nerfstudio"
    model = "fisheye" if is_fisheye else perspective_model
    return model, tuple(_parse_number(where, values, coefficient) or 0.0 for coefficient in COEFFICIENTS[model])


def _focal_from_fov(side: float, angle: float | None) -> float | None:
    return side / 2 / math.tan(angle / 2) if angle else None


def _parse_number(where: str, values: Mapping[str, Any], name: str) -> float | None:
    if (value := values.get(name)) is None:
        return None
    try:
        return tables.parse_number(str(value))
    except ValueError:
        raise InputError(f"{where}: `{name}` is {str(value)[:40]!r}, expected a number") from None


def _parse_pose(where: str, matrix: Any) -> np.ndarray:
    """Validates a `transform_matrix` with OpenGL's axes, and returns the camera-to-world pose with OpenCV's axes."""
    try:
        rows = np.array(matrix, np.float64).reshape(-1, 4)
    except TypeError, ValueError:
        rows = np.zeros((0, 4))
    if len(rows) not in (3, 4):
        raise InputError(f"{where}: expected a `transform_matrix` of 4 x 4 numbers")
    return poses.validate(where, rows) @ poses.BLENDER_FROM_OPENCV
