"""Reads the files that ViPE writes: poses, intrinsics, half-float EXR depth in zips, and instance masks with their phrases.

`vipe/N_info.pkl` is not read: unpickling could run code, and its one number is never assigned.
"""

import struct
import zipfile
import zlib
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
from jaxtyping import Float64

from ...shared.camera import world_from_cam
from ...shared.clip import Cameras, Clip, Instances, RawDepth
from ...shared.errors import InputError
from ...shared.video import exr
from ..labels import Labels

FAR_M = 1000.0
"""The largest depth that ViPE writes: such a pixel is sky or unknown."""


def read_labels(clip: Clip, folder: Path, source: str) -> Labels:
    """The labels in ViPE's output folder: cameras, and depth and instances if its preset has them.

    Raises InputError naming the file for whatever is missing, damaged, of another shape, or implausible.
    """
    intrinsics, scores = _read_intrinsics(folder / "intrinsics", clip.id, clip.shape)
    cameras = Cameras(
        world_from_cam=_read_poses(folder / "pose" / f"{clip.id}.npz", clip.shape[0]),
        intrinsics=intrinsics,
        metric=False,  # near-metric is not metric
        source=source,
        focal_source="network",
    )
    raw_depth = instances = None
    if (path := folder / "depth" / f"{clip.id}.zip").exists():
        z = _read_frames(path, clip.shape, "exr", _decode_depth)
        z = np.where(np.isfinite(z) & (z > 0) & (z < FAR_M), z, np.float32(0))
        raw_depth = RawDepth(z=z, valid=z > 0, metric=False, in_unit_of_cameras=True, source=source)
    if (path := folder / "mask" / f"{clip.id}.zip").exists():
        instances = _read_instances(path, clip.shape, source)
    return Labels(cameras=cameras, raw_depth=raw_depth, instances=instances, scores=scores)


def _read_instances(path: Path, shape: tuple[int, int, int], source: str) -> Instances:
    """Reads ViPE's instance masks. The sky is taken out; the others get the IDs 1, 2, ..., and their phrases as class names."""
    masks = _read_frames(path, shape, "png", _decode_mask)
    phrases = _read_phrases(path.with_suffix(".txt"))
    counts = np.bincount(masks.ravel())
    seen = [int(number) for number in np.flatnonzero(counts) if number]
    objects = [number for number in seen if phrases.get(number) != "sky"]
    new_id = np.zeros(len(counts), np.int32)
    new_id[objects] = np.arange(1, len(objects) + 1)
    ids = new_id[masks]
    classes = [phrases.get(number, "") for number in objects]
    return Instances(ids=ids, classes=classes, sky=(masks > 0) & (ids == 0), source=source)


def _read_poses(path: Path, frames: int) -> Float64[np.ndarray, "T 4 4"]:
    """Poses in the world of the first camera, with rotations made exact."""
    poses = _read_array(path, (frames, 4, 4))
    rotation = poses[:, :3, :3]
    off = np.abs(rotation @ rotation.transpose(0, 2, 1) - np.eye(3)).max()
    if off > 1e-3 or (np.linalg.det(rotation) <= 0).any():
        raise InputError(f"{path}: ViPE wrote invalid camera rotations (R Rᵀ differs from the identity by {off:.2g})")
    return world_from_cam(np.linalg.inv(poses))


def _read_intrinsics(
    folder: Path, name: str, shape: tuple[int, int, int]
) -> tuple[Float64[np.ndarray, "T 4"], dict[str, float]]:
    """Pinhole intrinsics, and for a wide-angle lens the score that tells how far they are from it."""
    path = folder / f"{name}.npz"
    model_path = folder / f"{name}_camera.txt"
    models = {line.split(":")[-1].strip() for line in _read_text(model_path).splitlines() if line.strip()}
    frames, height, width = shape
    if models == {"MEI"}:
        intrinsics, distortion_px = _as_pinhole(_read_array(path, (frames, 5)), height, width)
        scores = {"lens_distortion_px": distortion_px}
    elif models <= {"PINHOLE"}:
        intrinsics = _read_array(path, (frames, 4))
        scores = {}
    else:
        raise InputError(f"{model_path}: camera model {', '.join(sorted(models))}, expected PINHOLE or MEI")
    focal = intrinsics[:, :2] / max(height, width)
    if focal.min() < 0.2 or focal.max() > 10:
        worst = intrinsics[:, :2].flat[int(np.abs(np.log(np.maximum(focal, 1e-9))).argmax())]
        raise InputError(
            f"{path}: ViPE estimated a focal length of {worst:g} px, which is implausible for frames of "
            f"{width}x{height} pixels"
        )
    return intrinsics, scores


def _as_pinhole(
    unified: Float64[np.ndarray, "T 5"], height: int, width: int
) -> tuple[Float64[np.ndarray, "T 4"], float]:
    """The pinhole camera that agrees with Mei's unified model at the center, and their distance in pixels at a corner.

    In that model a ray at an angle θ from the axis lands at the radius f sin θ / (cos θ + ξ).
    """
    focal = unified[:, 0]
    xi = unified[:, 4]
    corner_px = np.hypot(height, width) / 2
    angle = np.arctan(corner_px * (1 + xi) / focal)
    distortion_px = np.abs(focal * np.sin(angle) / (np.cos(angle) + xi) - corner_px).max()
    return np.hstack((unified[:, :2] / (1 + xi[:, None]), unified[:, 2:4])), float(distortion_px)


def _read_array(path: Path, shape: tuple[int, ...]) -> np.ndarray:
    """Reads an array that must have one entry for each frame."""
    try:
        with np.load(path, allow_pickle=False) as file:
            data = file["data"].astype(np.float64)
            numbers = file["inds"].tolist()
    except (OSError, KeyError, ValueError, zipfile.BadZipFile) as error:
        raise InputError(f"{path}: this output file of ViPE cannot be read ({error})") from None
    if data.shape != shape or numbers != list(range(shape[0])):
        raise InputError(
            f"{path}: ViPE wrote an array of shape {data.shape} for {len(numbers)} frames, expected the shape {shape}"
        )
    if not np.isfinite(data).all():
        raise InputError(f"{path}: holds values that are not finite")
    return data


def _read_frames(
    path: Path, shape: tuple[int, int, int], suffix: str, decode: Callable[[bytes], np.ndarray]
) -> np.ndarray:
    try:
        with zipfile.ZipFile(path) as file:
            frames = [decode(file.read(f"{i:05d}.{suffix}")) for i in range(shape[0])]
    except (OSError, KeyError, ValueError, IndexError, struct.error, zlib.error, zipfile.BadZipFile) as error:
        raise InputError(f"{path}: ViPE's output is damaged, or is not {shape[0]} frames long ({error})") from None
    sizes = {frame.shape for frame in frames}
    if sizes != {shape[1:]}:
        raise InputError(f"{path}: frames of {sorted(sizes)}, expected {shape[1:]}")
    return np.stack(frames)


def _decode_depth(data: bytes) -> np.ndarray:
    channels = exr.read(data)
    if "Z" not in channels:
        raise InputError(f"channels {', '.join(channels)}, expected Z")
    return channels["Z"].astype(np.float32)


def _decode_mask(data: bytes) -> np.ndarray:
    image = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_UNCHANGED)
    if image is None or image.ndim != 2:
        raise InputError("a mask is not a grayscale PNG image")
    return image.astype(np.int32)


def _read_phrases(path: Path) -> dict[int, str]:
    pairs = (line.split(":", 1) for line in _read_text(path).splitlines() if ":" in line)
    return {int(number): phrase.strip().lower() for number, phrase in pairs if number.strip().isdigit()}


def _read_text(path: Path) -> str:
    return path.read_text() if path.exists() else ""
