"""Reads the camera path that a user asks for, and fits it to a clip."""

import logging
import zipfile
import zlib
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from jaxtyping import Float, Float64

from ....shared import camera, files, tables
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.geometry import metrics, poses
from ....shared.geometry.resize import Resize
from . import rays

log = logging.getLogger(__name__)

DEPTH_FRAMES = 13
"""The number of frames whose depth gives the unit of length."""
_POSE_FILE_COLUMNS = 19
_NOMINAL_HEIGHT = 1080
"""A pose file gives only the shape of its images."""


@dataclass(frozen=True, kw_only=True, eq=False)
class CameraPath:
    """Cameras with OpenCV's axes, in any world frame and any unit."""

    name: str
    """Where the path comes from, for messages."""
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]
    size: tuple[int, int]
    """The height and width of the images that the intrinsics belong to."""
    depth: Float[np.ndarray, "T H W"] | None = None
    """The depth of those images in the unit of the translations; 0 where it is not known."""

    def __post_init__(self) -> None:
        if not np.isfinite(self.intrinsics).all() or (self.intrinsics <= 0).any():
            raise InputError(f"{self.name}: has intrinsics that are not positive numbers, expected fx, fy, cx and cy")

    @classmethod
    def of(cls, clip: AnnotatedClip) -> "CameraPath":
        """The path of a clip that has cameras."""
        assert clip.cameras is not None
        return cls(
            name=clip.id,
            world_from_cam=clip.cameras.world_from_cam,
            intrinsics=clip.cameras.intrinsics,
            size=clip.shape[1:],
            depth=clip.depth and clip.depth.z,
        )


def read(uri: str) -> CameraPath:
    """Reads an `npz` as `export` writes it, or a pose file of RealEstate10K. Raises InputError for anything else."""
    with files.open_input(uri) as file:
        if file.peek(2)[:2] == b"PK":
            try:
                with np.load(file, allow_pickle=False) as arrays:
                    return _from_arrays(uri, arrays)
            except InputError:
                raise
            except (ValueError, EOFError, zipfile.BadZipFile, zlib.error) as error:
                raise InputError(f"{uri}: is not an npz of plain numbers ({error}); export it again") from None
    return _read_pose_file(uri)


def _read_pose_file(uri: str) -> CameraPath:
    rows = tables.numbers(uri)
    if rows.shape[1] != _POSE_FILE_COLUMNS:
        raise InputError(
            f"{uri}: has {rows.shape[1]} numbers in a line, expected the {_POSE_FILE_COLUMNS} of a RealEstate10K pose file; "
            "`worldreel export --format npz` writes the path of a video"
        )
    world_from_cam = camera.invert(poses.checked(uri, rows[:, 7:].reshape(-1, 3, 4)))
    fx, fy = rows[0, 1:3]
    aspect = fy / fx if fx > 0 and 0.1 < fy / fx < 10 else 1.0  # pixels are square
    width = round(_NOMINAL_HEIGHT * aspect)
    if (rows[:, 3:5] > 1).any():
        raise InputError(f"{uri}: has intrinsics in pixels; divide fx and cx by the width, and fy and cy by the height")
    intrinsics = rows[:, 1:5] * np.tile((width, _NOMINAL_HEIGHT), 2)
    return CameraPath(name=uri, world_from_cam=world_from_cam, intrinsics=intrinsics, size=(_NOMINAL_HEIGHT, width))


def _from_arrays(uri: str, arrays: Any) -> CameraPath:
    if missing := [name for name in ("poses", "intrinsics") if name not in arrays]:
        raise InputError(
            f"{uri}: lacks {' and '.join(missing)}, expected the arrays of `worldreel export --format npz`"
        )
    matrices = arrays["poses"]
    count = len(matrices) if matrices.ndim else 0
    if not count or matrices.shape[1:] not in ((4, 4), (3, 4)):
        raise InputError(f"{uri}: `poses` has the shape {matrices.shape}, expected a 4x4 world_from_cam for each frame")
    intrinsics = arrays["intrinsics"].astype(np.float64)
    if intrinsics.shape[-2:] == (3, 3):
        intrinsics = intrinsics[..., (0, 1, 0, 1), (0, 1, 2, 2)]
    if intrinsics.shape not in ((4,), (count, 4)):
        raise InputError(
            f"{uri}: `intrinsics` has the shape {intrinsics.shape}, expected fx, fy, cx, cy for {count} poses"
        )
    intrinsics = np.broadcast_to(intrinsics, (count, 4))
    depth = arrays["depth"].astype(np.float32) if "depth" in arrays else None
    if depth is not None and (depth.ndim != 3 or len(depth) != count or not depth.size):
        raise InputError(f"{uri}: `depth` has the shape {depth.shape}, expected one map for each of {count} poses")
    centered = np.nan_to_num(2 * intrinsics[0, :1:-1], posinf=1).round().clip(min=1)
    height, width = centered if depth is None else depth.shape[1:]
    if (intrinsics[:, 2:] > (width, height)).any():
        raise InputError(f"{uri}: the principal point lies outside the depth maps; give the intrinsics in their pixels")
    return CameraPath(
        name=uri,
        world_from_cam=poses.checked(uri, matrices),
        intrinsics=intrinsics,
        size=(int(height), int(width)),
        depth=depth,
    )


def fit(path: CameraPath, frames: int, height: int, width: int) -> Float64[np.ndarray, "T 20"]:
    """The values of the condition for a clip that takes the whole path. It says what had to be fitted."""
    count = len(path.world_from_cam)
    crop = Resize.covering(path.size, (height, width))
    first_from_cam = camera.invert(path.world_from_cam[0]) @ path.world_from_cam
    intrinsics = crop.intrinsics(path.intrinsics)
    notes = []
    if count != frames:
        notes.append(f"its {count} poses are resampled to {frames} frames")
    if crop.resized != crop.size:
        notes.append(f"its field of view is cropped to the clip's shape, {height}x{width}")
    elif crop.source != crop.size and path.size[0] != _NOMINAL_HEIGHT:
        notes.append(f"its intrinsics are scaled to {height}x{width}")
    if unit := _scene_distance(path, first_from_cam, intrinsics, crop):
        first_from_cam[:, :3, 3] /= unit
    elif farthest := np.linalg.norm(first_from_cam[:, :3, 3], axis=1).max().round(6):
        notes.append(f"it has no depth, so the camera moves by {farthest:.2g} times the scene's distance")
    if notes:
        log.warning(f"{path.name}: {'; '.join(notes)}")
    known = np.arange(count)
    wanted = np.linspace(0, count - 1, frames)
    first_from_cam = poses.interpolate(known, first_from_cam, wanted)
    intrinsics = np.stack([np.interp(wanted, known, column) for column in intrinsics.T], axis=1)
    return rays.pack(torch.from_numpy(first_from_cam), torch.from_numpy(intrinsics), height, width).numpy()


def _scene_distance(
    path: CameraPath, first_from_cam: Float64[np.ndarray, "T 4 4"], intrinsics: Float64[np.ndarray, "T 4"], crop: Resize
) -> float | None:
    """The mean distance of the points in the crop from the first camera, as in a training sample; None without any depth."""
    if path.depth is None:
        return None
    chosen = np.linspace(0, len(path.depth) - 1, DEPTH_FRAMES).round().astype(int)
    z = torch.from_numpy(crop.nearest_frames(path.depth[chosen])).double()
    points = camera.pointmap(z, torch.from_numpy(first_from_cam[chosen]), torch.from_numpy(intrinsics[chosen]))
    distances = points.norm(dim=-1)[z.isfinite() & (z > 0)]
    return float(distances.mean()) if len(distances) else None


def describe_distance(values: Float64[np.ndarray, "T 20"], generated: Float64[np.ndarray, "T 4 4"]) -> str:
    """A sentence that compares the cameras of a generated clip with those that were asked for."""
    requested = rays.unpack(torch.from_numpy(values))[0]
    errors = camera.invert(requested) @ torch.from_numpy(generated)
    angle, requested_angle = (float(metrics.angle_deg(one[:, :3, :3]).max()) for one in (errors, requested))
    distance, requested_distance = (float(one[:, :3, 3].norm(dim=-1).max()) for one in (errors, requested))
    return (
        f"the generated cameras are up to {angle:.1f}° and {distance:.2f} of the scene's distance from the requested ones, "
        f"which turn by {requested_angle:.1f}° and move by {requested_distance:.2f}"
    )
