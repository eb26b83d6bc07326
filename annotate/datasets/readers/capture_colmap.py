"""Reads the cameras of a COLMAP model, text or binary, and its depth maps. COLMAP has our axes and pixel convention."""

import os
import posixpath
import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from jaxtyping import Float32

from ....shared import files, tables
from ....shared.errors import InputError
from ....shared.geometry import poses
from ....shared.geometry.distortion import COEFFICIENTS
from ....shared.video import frame_folder
from .. import reading
from .capture_views import Camera, View, resolve_inside, with_downscaled

_MODELS = {
    "SIMPLE_PINHOLE": "f cx cy",
    "PINHOLE": "fx fy cx cy",
    "SIMPLE_RADIAL": "f cx cy k1",
    "RADIAL": "f cx cy k1 k2",
    "OPENCV": "fx fy cx cy k1 k2 p1 p2",
    "OPENCV_FISHEYE": "fx fy cx cy k1 k2 k3 k4",
    "FULL_OPENCV": "fx fy cx cy k1 k2 p1 p2 k3 k4 k5 k6",
    "FOV": "",
    "SIMPLE_RADIAL_FISHEYE": "f cx cy k1",
    "RADIAL_FISHEYE": "f cx cy k1 k2",
}
"""The parameters of the camera models, in the order of their numbers in binary files; empty: not supported."""
_POINT_BYTES = 24
_MAX_NAME_BYTES = 4096


@dataclass(frozen=True, kw_only=True)
class _Image:
    """One entry of COLMAP's `images.txt` or `images.bin`. `where` locates the entry for error messages."""

    where: str
    pose: Sequence[float]
    """cam_from_world: a quaternion, w first, and a translation."""
    camera_id: int
    name: str


def find_models(folder: str) -> list[tuple[str, str]]:
    """Finds the COLMAP models in a folder, and returns the URIs of each model's cameras file and images file.

    There are several if the reconstruction has split into `sparse/0`, `sparse/1` and so on.
    """
    for sparse_name in ("sparse", "colmap/sparse"):
        sparse_folder = files.join(folder, sparse_name)
        if not files.is_folder(sparse_folder):
            continue
        names = sorted(reading.folders_in(sparse_folder), key=lambda name: name.zfill(9))
        subfolders = [files.join(sparse_folder, name) for name in names]
        for candidates in (subfolders, [sparse_folder]):
            models = [_find_model(candidate, may_be_partial=True) for candidate in candidates]
            if any(models):
                return [model for model in models if model]

    model = _find_model(folder, may_be_partial=False)
    return [model] if model else []


def _find_model(folder: str, *, may_be_partial: bool) -> tuple[str, str] | None:
    """Returns the cameras file and the images file of the COLMAP model directly in a folder, or None if it has none.

    With `may_be_partial`, one of the two files is enough. An incomplete model then causes an error later, instead of
    its images being mistaken for a plain video.
    """
    models = [(files.join(folder, f"cameras.{kind}"), files.join(folder, f"images.{kind}")) for kind in ("bin", "txt")]
    num_files, model = max(((sum(map(files.exists, model)), model) for model in models), key=lambda pair: pair[0])
    return model if num_files >= (1 if may_be_partial else 2) else None


def read(folder: str) -> list[View]:
    """Reads the posed images of all COLMAP models in a folder. Raises InputError if a model is missing or damaged.

    An image that is in several models gets its camera from the largest.
    """
    if not (model_files := find_models(folder)):
        raise InputError(f"{folder}: holds no capture, expected transforms.json or a COLMAP model in sparse/0")
    models = sorted(
        (_read_model(folder, model, number) for number, model in enumerate(model_files)), key=len, reverse=True
    )
    if not models[0]:
        raise InputError(f"{model_files[0][1]}: lists no image, expected a model that COLMAP has reconstructed")
    return list({view.image: view for views in reversed(models) for view in views}.values())


def _read_model(folder: str, model: tuple[str, str], number: int) -> list[View]:
    """Reads the posed images of one COLMAP model, and finds their image and depth files in `folder`.

    `model` holds the URIs of the cameras file and the images file, and `number` is the index of the model.
    """
    is_binary = model[0].endswith(".bin")
    cameras = dict((_read_binary_cameras if is_binary else _read_text_cameras)(model[0]))
    images = list((_read_binary_images if is_binary else _read_text_images)(model[1]))
    image_folder = _find_image_folder(folder, images)
    depths = _find_depths(folder)

    views = []
    for image in images:
        if image.camera_id not in cameras:
            raise InputError(f"{image.where}: this image has camera {image.camera_id}, which {model[0]} does not list")
        pose = np.array(image.pose)
        cam_from_world = poses.validate(image.where, poses.from_quaternions(image.where, pose[:4], pose[4:]))
        views.append(
            View(
                image=resolve_inside(image_folder, image.name, image.where),
                camera=cameras[image.camera_id],
                world_from_cam=poses.inverse(cam_from_world),
                depth=depths.get(posixpath.splitext(image.name)[0]),
                model=number,
            )
        )
    return views


def read_depth_map(uri: str) -> Float32[np.ndarray, "H W"]:
    """Reads a depth map of COLMAP's dense reconstruction: the header `width&height&1&`, then rows of float32."""
    with reading.expect(uri, "a depth map of COLMAP"):
        width, height, _, data = files.read_bytes(uri).split(b"&", 3)
        return np.frombuffer(data, "<f4").reshape(int(height), int(width))


def _find_image_folder(folder: str, images: list[_Image]) -> str:
    """Finds the folder that holds a COLMAP model's images, because the model stores only relative names.

    It tries `images` and its downscaled copies, then `folder` itself, then the other subfolders.
    """
    default_folder = files.join(folder, "images")
    other_names = [name for name in reading.folders_in(folder) if not frame_folder.is_label_name(name)]
    other_folders = [files.join(folder, name) for name in other_names]
    sampled_images = images[:: len(images) // 4 + 1]

    for candidate in (*with_downscaled(default_folder), folder, *other_folders):
        if any(files.exists(resolve_inside(candidate, image.name, image.where)) for image in sampled_images):
            return candidate
    return default_folder


def _find_depths(folder: str) -> dict[str, str]:
    """Maps each image name, without its suffix, to its depth file in `depth/` or else in `stereo/depth_maps/`."""
    for name, pattern in (("depth", r"(.*)\.(png|npy)"), ("stereo/depth_maps", r"(.*)\.\w+\.geometric\.bin")):
        if files.is_folder(depth_folder := files.join(folder, name)):
            matches = (
                (re.fullmatch(pattern, uri.removeprefix(f"{depth_folder}/")), uri)
                for uri in files.list_files(depth_folder)
            )
            return {match[1]: uri for match, uri in matches if match}
    return {}


def _parameter_names(where: str, model: str) -> list[str]:
    if not _MODELS.get(model):
        raise InputError(
            f"{where}: has the camera model {model}, which is not supported; run `colmap image_undistorter` to "
            "convert it to PINHOLE"
        )
    return _MODELS[model].split()


def _parse_camera(where: str, model: str, width: float, height: float, parameters: Sequence[float]) -> Camera:
    """Converts the parameters of a COLMAP camera model to intrinsics and distortion. Errors begin with `where`."""
    names = _parameter_names(where, model)
    if len(parameters) != len(names):
        raise InputError(f"{where}: has {len(parameters)} parameters, expected those of {model}: {', '.join(names)}")
    values = dict(zip(names, parameters))
    fx, fy = (values["f"], values["f"]) if "f" in values else (values["fx"], values["fy"])
    lens = "fisheye" if model.endswith("FISHEYE") else "radial_tangential"
    distortion = tuple(values.get(name, 0.0) for name in COEFFICIENTS[lens])
    return Camera.from_pixels(where, (height, width), (fx, fy, values["cx"], values["cy"]), lens, distortion)


def _read_text_cameras(uri: str) -> Iterator[tuple[int, Camera]]:
    """Yields the ID and the calibration of each camera in COLMAP's `cameras.txt`."""
    for where, line in tables.names(uri):
        with reading.expect(where, "CAMERA_ID MODEL WIDTH HEIGHT PARAMETERS"):
            camera_id, model, width, height, *parameters = line.split()
            number = int(camera_id)
            yield number, _parse_camera(where, model.upper(), int(width), int(height), [*map(float, parameters)])


def _read_text_images(uri: str) -> Iterator[_Image]:
    """Yields the name, pose and camera ID of each image in COLMAP's `images.txt`.

    The lines of 2-D points are recognized by their content, not their position, because editors remove empty lines.
    """
    for where, line in tables.names(uri):
        words = line.split()
        if len(words) % 3 == 0 and re.fullmatch(r"-?\d+", words[-1]):
            continue
        with reading.expect(where, "IMAGE_ID QW QX QY QZ TX TY TZ CAMERA_ID NAME"):
            words = line.split(maxsplit=9)
            yield _Image(where=where, pose=[*map(float, words[1:8])], camera_id=int(words[8]), name=words[9])


def _read_binary_cameras(uri: str) -> Iterator[tuple[int, Camera]]:
    """Yields the ID and the calibration of each camera in COLMAP's `cameras.bin`."""
    with reading.expect(uri, "the cameras of a COLMAP model"), files.open_input(uri) as file:
        for _ in range(*_unpack(file, "Q")):
            camera_id, number, width, height = _unpack(file, "IIQQ")
            where = f"{uri}, camera {camera_id}"
            model = dict(enumerate(_MODELS)).get(number, f"number {number}")
            parameters = _unpack(file, f"{len(_parameter_names(where, model))}d")
            yield camera_id, _parse_camera(where, model, width, height, parameters)


def _read_binary_images(uri: str) -> Iterator[_Image]:
    """Yields the name, pose and camera ID of each image in COLMAP's `images.bin`, skipping its 2-D points."""
    with reading.expect(uri, "the images of a COLMAP model"), files.open_input(uri) as file:
        for _ in range(*_unpack(file, "Q")):
            image_id, *pose, camera_id = _unpack(file, "I7dI")
            start = file.tell()
            name = file.read(_MAX_NAME_BYTES).partition(b"\0")[0]
            file.seek(start + len(name) + 1)
            (num_points,) = _unpack(file, "Q")
            file.seek(num_points * _POINT_BYTES, os.SEEK_CUR)
            yield _Image(where=f"{uri}, image {image_id}", pose=pose, camera_id=camera_id, name=os.fsdecode(name))


def _unpack(file: Any, layout: str) -> tuple[Any, ...]:
    num_bytes = struct.calcsize(f"<{layout}")
    data = file.read(num_bytes)
    if len(data) != num_bytes:
        raise EOFError
    return struct.unpack(f"<{layout}", data)
