"""Describes images and their cameras in one form, for both COLMAP models and `transforms.json`."""

import math
import posixpath
import re
from dataclasses import dataclass

import numpy as np
from jaxtyping import Float64

from ....shared import files
from ....shared.errors import InputError
from ....shared.geometry.distortion import Model
from .. import reading


@dataclass(frozen=True, kw_only=True)
class Camera:
    """The calibration of one camera of a COLMAP or nerfstudio capture: its intrinsics and its lens distortion.

    The intrinsics are fractions of the image's width and height, because images are often downscaled after calibration.
    """

    intrinsics: tuple[float, float, float, float]
    aspect: float
    """Width over height of the calibrated image."""
    model: Model | None = None
    """The distortion model; None for a pinhole."""
    distortion: tuple[float, ...] = ()

    @classmethod
    def from_pixels(
        cls,
        where: str,
        size: tuple[float, float],
        intrinsics: tuple[float, float, float, float],
        model: Model,
        distortion: tuple[float, ...],
    ) -> "Camera":
        """Creates a camera from intrinsics (fx, fy, cx, cy) in pixels of an image of `size` (height, width).

        Raises an InputError that begins with `where` if the values are implausible.
        """
        height, width = size
        fx, fy, cx, cy = intrinsics
        is_finite = all(map(math.isfinite, (*size, *intrinsics, *distortion)))
        if not (is_finite and min(fx, fy) > 0 and 0 < cx < width and 0 < cy < height):
            raise InputError(
                f"{where}: has the focal length ({fx:g}, {fy:g}) and the principal point ({cx:g}, {cy:g}), expected "
                f"finite, positive values in pixels of a {width:g} x {height:g} image"
            )

        return cls(
            intrinsics=(fx / width, fy / height, cx / width, cy / height),
            aspect=width / height,
            model=model if model == "fisheye" or any(distortion) else None,
            distortion=distortion,
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class View:
    """One posed image of a COLMAP or nerfstudio capture: its file, calibration, pose and optional depth file."""

    image: str
    camera: Camera
    world_from_cam: Float64[np.ndarray, "4 4"]
    depth: str | None = None
    depth_unit: float | None = None
    """The factor from the values of the depth file to the unit of the poses; None if the capture does not say."""
    model: int = 0
    """The reconstruction that the view belongs to. Views of different reconstructions have unrelated poses."""


def with_downscaled(folder: str) -> dict[str, int]:
    """Maps a folder and its downscaled copies, such as `images_4`, to their downscale factors, largest images first."""
    parent, _, name = folder.rpartition("/")
    pattern = re.compile(rf"{re.escape(name)}s?_(\d+)")  # nerfstudio puts `depth` into `depths_4`
    copies = sorted((int(match[1]), match[0]) for match in map(pattern.fullmatch, reading.folders_in(parent)) if match)
    return {folder: 1} | {files.join(parent, copy): factor for factor, copy in copies}


def resolve_inside(folder: str, path: str, where: str) -> str:
    """Resolves a path from a camera file against `folder`, and returns its URI.

    Raises InputError if the path leads outside the folder, because camera files may come from untrusted sources.
    """
    relative = posixpath.normpath(path.strip().replace("\\", "/"))
    if relative.startswith(f"{folder}/"):
        return relative
    if relative.startswith(("/", "../")) or ":/" in relative:
        raise InputError(f"{where}: names {path!r}, expected a relative path inside {folder}")
    return files.join(folder, relative)
