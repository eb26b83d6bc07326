"""Reads the camera path that a user asks for, and fits it to a clip."""

import logging
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Float, Float64

from ....shared import camera, limits
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.files import zips
from ....shared.files.npz import open_npz
from ....shared.geometry import metrics, poses
from ....shared.geometry.resize import Resize
from ....shared.label_files import image_geometry, npz_formats, text_formats
from ....shared.process import messages
from . import rays

log = logging.getLogger(__name__)

DEPTH_FRAMES = 13
"""The number of frames whose depth gives the unit of length."""
_NOMINAL_HEIGHT = 1080
"""The image height that is assumed for a pose file, which gives only the aspect ratio."""
_PLAUSIBLE_FOV_DEG = (0.5, 160.0)


@dataclass(frozen=True, kw_only=True, eq=False)
class CameraPath:
    """A camera trajectory for a generated video to follow, with OpenCV's axes, in any world frame and any unit."""

    name: str
    """Where the path comes from, for messages."""
    world_from_cam: Float64[np.ndarray, "T 4 4"]
    intrinsics: Float64[np.ndarray, "T 4"]
    size: tuple[int, int]
    """The height and width of the images that the intrinsics belong to."""
    depth: Float[np.ndarray, "T H W"] | None = None
    """The depth of those images in the unit of the translations; 0 where it is not known."""

    @classmethod
    def from_clip(cls, clip: AnnotatedClip) -> "CameraPath":
        """Returns the camera trajectory of a clip that has cameras."""
        assert clip.cameras is not None
        return cls(
            name=clip.id,
            world_from_cam=clip.cameras.world_from_cam,
            intrinsics=clip.cameras.intrinsics,
            size=clip.shape[1:],
            depth=clip.depth and clip.depth.z,
        )


def read(uri: str) -> CameraPath:
    """Reads a camera trajectory from an `npz` of `worldreel export`, or from a pose file of RealEstate10K.

    Raises InputError for any other file, and for an implausible field of view.
    """
    path = _read_npz(uri) if zips.is_zip(uri) else _read_pose_file(uri)
    fov_deg = np.degrees(2 * np.arctan(np.divide(path.size[::-1], 2 * path.intrinsics[:, :2])))
    lowest, highest = _PLAUSIBLE_FOV_DEG
    implausible = fov_deg[(fov_deg < lowest) | (fov_deg > highest)]
    if len(implausible):
        raise InputError(
            f"{uri}: its intrinsics give a field of view of {implausible[0]:.3g}°, expected {lowest:g}° to "
            f"{highest:g}°. Check that the focal lengths fx and fy have the same unit as the principal point cx, cy."
        )
    return path


def _read_pose_file(uri: str) -> CameraPath:
    cameras = text_formats.parse_realestate10k(uri, text_formats.read_realestate10k_rows(uri))
    text_formats.check_fractions(uri, cameras.intrinsics)
    intrinsics, size = _convert_to_pixels(uri, cameras.intrinsics, None)
    return CameraPath(name=uri, world_from_cam=cameras.world_from_cam, intrinsics=intrinsics, size=size)


def _read_npz(uri: str) -> CameraPath:
    """Reads camera poses, intrinsics and any depth maps from an `npz` file as `worldreel export` writes it."""
    depth = depth_size = None
    with open_npz(uri) as arrays:
        world_from_cam, intrinsics = npz_formats.read_export_cameras(arrays)
        if "depth" in arrays.names:
            depth_size = npz_formats.read_map_size(arrays, "depth", len(world_from_cam))
            depth = arrays.read("depth", max_bytes=limits.MAX_PATH_DEPTH_BYTES).astype(np.float32)

    intrinsics, size = _convert_to_pixels(uri, intrinsics, depth_size)
    return CameraPath(name=uri, world_from_cam=world_from_cam, intrinsics=intrinsics, size=size, depth=depth)


def _convert_to_pixels(
    uri: str, intrinsics: Float64[np.ndarray, "T 4"], depth_size: tuple[int, int] | None
) -> tuple[Float64[np.ndarray, "T 4"], tuple[int, int]]:
    """Converts a camera file's intrinsics to pixels, and returns them with the height and width of their images.

    A file does not say whether its intrinsics are normalized. The principal point reveals that, because it lies near
    the image's center. The image size is `depth_size`, or else is inferred. Intrinsics that seem to be for another
    resolution are rescaled with a warning, and a principal point outside the image raises InputError.
    """
    image_geometry.check_positive(uri, intrinsics)
    fx, fy, cx, cy = intrinsics[0].tolist()
    is_normalized = (intrinsics[:, 2:] <= 1).all()
    if is_normalized:
        if max(abs(2 * cx - 1), abs(2 * cy - 1)) > image_geometry.MAX_OFF_CENTER:
            log.warning(
                f"{uri}: the principal point ({cx:.2f}, {cy:.2f}) is far from the center (0.5, 0.5). Unless the images "
                "were cropped, divide fx and cx by the width, and fy and cy by the height."
            )
        aspect = fy / fx if 0.1 < fy / fx < 10 else 1.0  # pixels are square
        height, width = depth_size or (_NOMINAL_HEIGHT, round(_NOMINAL_HEIGHT * aspect))
        return intrinsics * (width, height, width, height), (height, width)

    height, width = size = depth_size or (max(1, round(2 * cy)), max(1, round(2 * cx)))
    if (intrinsics[:, 2:] > (width, height)).any():
        raise InputError(
            f"{uri}: the principal point lies outside the images of {height}x{width} pixels. "
            "Give the intrinsics in pixels of the depth maps."
        )
    relative_size = np.array((2 * cx / width, 2 * cy / height))
    if np.abs(relative_size - 1).max() <= image_geometry.MAX_OFF_CENTER:
        return intrinsics, size

    # If the principal point is off by the same factor on both axes, the resolution is probably the cause.
    problem = (
        f"{uri}: the principal point ({cx:.0f}, {cy:.0f}) is far from the center of the {height}x{width} depth maps."
    )
    if np.isclose(relative_size[0], relative_size[1], rtol=0.1):
        factor = 1 / relative_size.mean()
        log.warning(
            f"{problem} The intrinsics seem to be for another resolution, so they are multiplied by {factor:.3g}."
        )
        return intrinsics * factor, size
    log.warning(f"{problem} Unless the images were cropped, give the intrinsics in pixels of the depth maps.")
    return intrinsics, size


def fit(path: CameraPath, frames: int, height: int, width: int) -> Float64[np.ndarray, "T 20"]:
    """Adapts a camera trajectory to the length and the size of a generated clip, and tells the user what was changed.

    The poses become relative to the first camera and, if there is depth, are normalized by the scene's distance. Each
    row of the result holds a frame's 4x4 pose and its four normalized intrinsics.
    """
    num_poses = len(path.world_from_cam)
    crop = Resize.covering(path.size, (height, width))
    first_from_cam = camera.invert(path.world_from_cam[0]) @ path.world_from_cam
    intrinsics = crop.intrinsics(path.intrinsics)

    notes = []
    if num_poses != frames:
        notes.append(f"the camera path's {num_poses} poses are resampled to {frames} frames")
    if crop.resized != crop.size:
        notes.append(f"the camera's field of view is cropped to the clip's shape, {height}x{width}")
    if scene_distance := _scene_distance(path, first_from_cam, intrinsics, crop):
        first_from_cam[:, :3, 3] /= scene_distance
    elif first_from_cam[:, :3, 3].round(6).any():
        notes.append(
            "the camera path has no depth maps to give it a scale, "
            "so the scene is assumed to be 1 unit away (see --camera-scale)"
        )
    if notes:
        messages.note(f"{path.name}: {'; '.join(notes)}.")

    pose_times = np.arange(num_poses)
    frame_times = np.linspace(0, num_poses - 1, frames)
    first_from_cam = poses.interpolate(pose_times, first_from_cam, frame_times)
    intrinsics = np.stack([np.interp(frame_times, pose_times, column) for column in intrinsics.T], axis=1)
    return rays.pack(torch.from_numpy(first_from_cam), torch.from_numpy(intrinsics), height, width).numpy()


def scale_translations(values: Float64[np.ndarray, "T 20"], factor: float) -> Float64[np.ndarray, "T 20"]:
    """Returns a copy of a packed camera path whose camera moves `factor` times as far, and turns as before."""
    scaled = torch.tensor(values)
    world_from_cam, _ = rays.unpack(scaled)  # a view
    world_from_cam[:, :3, 3] *= factor
    return scaled.numpy()


def _scene_distance(
    path: CameraPath, first_from_cam: Float64[np.ndarray, "T 4 4"], intrinsics: Float64[np.ndarray, "T 4"], crop: Resize
) -> float | None:
    """Returns the mean distance of the scene's points from the first camera, or None if there is no depth.

    Training normalizes translations by the same measure. Only the points inside the crop count.
    """
    if path.depth is None:
        return None
    frames = np.linspace(0, len(path.depth) - 1, DEPTH_FRAMES).round().astype(int)
    z = torch.from_numpy(crop.nearest_frames(path.depth[frames])).double()
    points = camera.pointmap(z, torch.from_numpy(first_from_cam[frames]), torch.from_numpy(intrinsics[frames]))
    distances = points.norm(dim=-1)[z.isfinite() & (z > 0)]
    return float(distances.mean()) if len(distances) else None


def describe_distance(values: Float64[np.ndarray, "T 20"], generated: Float64[np.ndarray, "T 4 4"]) -> str:
    """Returns a sentence that says how far a generated clip's cameras deviate from the requested trajectory."""
    requested = rays.unpack(torch.from_numpy(values))[0]
    errors = camera.invert(requested) @ torch.from_numpy(generated)
    angle, requested_angle = (float(metrics.angle_deg(pose[:, :3, :3]).max()) for pose in (errors, requested))
    distance, requested_distance = (float(pose[:, :3, 3].norm(dim=-1).max()) for pose in (errors, requested))
    return (
        f"The path turns by {requested_angle:.1f}° and moves by {requested_distance:.2f} of the scene's distance; "
        f"the generated cameras are up to {angle:.1f}° and {distance:.2f} of the scene's distance away from it."
    )
