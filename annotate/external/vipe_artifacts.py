"""Turns the files that ViPE has just written for one clip into the clip's labels.

Unlike the results that users import, these files must cover exactly the clip's frames, at exactly its size.
"""

from pathlib import Path

import numpy as np
from jaxtyping import Float64

from ...shared import camera, files
from ...shared.clip import Cameras, Clip, RawDepth
from ...shared.errors import InputError
from ...shared.files.npz import open_npz
from ...shared.geometry import poses
from ...shared.label_files import vipe
from ...shared.label_files.maps import FrameMaps, to_instances
from ...shared.label_files.vipe_zips import DepthZip, MaskZip
from ..labels import Labels, RawCameras

_MIN_FOCAL, _MAX_FOCAL = 0.2, 10.0
"""The range of plausible focal lengths, as multiples of the image's longer side."""
_ROUNDING = 1e-4
"""The relative error with which ViPE returns a calibration, because it computes in float32."""


def read_labels(clip: Clip, folder: Path, source: str, is_trusted: bool = False) -> Labels:
    """Reads the cameras in ViPE's output folder, and the depth and instances if its preset has them.

    Raises InputError, which names the file, for whatever is missing, damaged, of another shape, or implausible.
    """
    paths = vipe.VipeFiles(str(folder), clip.id)
    intrinsics, scores = _read_intrinsics(paths, clip)
    has_calibration = False
    if clip.known_intrinsics is not None and np.allclose(intrinsics, clip.known_intrinsics, rtol=_ROUNDING):
        has_calibration = True
        intrinsics = np.tile(clip.known_intrinsics, (len(intrinsics), 1))

    cameras = Cameras(
        world_from_cam=_read_poses(paths.pose, clip),
        intrinsics=intrinsics,
        metric=False,  # near-metric is not metric
        source=source,
        focal_source="network",
    )

    raw_depth = instances = None
    if files.exists(paths.depth):
        z = _read_maps(DepthZip(paths.depth, is_strict=True), clip)
        raw_depth = RawDepth(z=z, valid=z > 0, metric=False, in_unit_of_cameras=True, source=source)
    if files.exists(paths.masks):
        masks = _read_maps(MaskZip(paths.masks), clip)
        instances = to_instances(masks, vipe.read_phrases(paths), source)
    raw_cameras = RawCameras(
        cameras=cameras,
        refine=False,  # ViPE has refined them
        is_trusted=is_trusted,
        is_solved_for_calibration=has_calibration,
    )
    return Labels(raw_cameras=raw_cameras, raw_depth=raw_depth, instances=instances, scores=scores)


def _read_poses(uri: str, clip: Clip) -> Float64[np.ndarray, "T 4 4"]:
    """Reads ViPE's camera-to-world poses, validates them, and makes them relative to the first camera."""
    with open_npz(uri) as arrays:
        numbers, world_from_cam = vipe.read_poses(arrays)
    _check_frames(uri, numbers, clip)
    poses.validate(uri, world_from_cam)  # raises InputError unless they are rigid
    return camera.world_from_cam(np.linalg.inv(world_from_cam))


def _read_intrinsics(paths: vipe.VipeFiles, clip: Clip) -> tuple[Float64[np.ndarray, "T 4"], dict[str, float]]:
    """Reads ViPE's intrinsics as pinhole intrinsics. Raises InputError if it estimated an implausible focal length.

    Also returns scores, which for a wide-angle lens hold the error of the pinhole approximation.
    """
    num_frames, height, width = clip.shape
    intrinsics, scores = vipe.to_pinhole(vipe.read_intrinsics(paths, np.arange(num_frames)), (height, width))
    if clip.known_intrinsics is not None:  # a calibration counts, even that of a telescope
        return intrinsics, scores

    focals_px = intrinsics[:, :2]
    relative_focals = focals_px / max(height, width)
    implausible = focals_px[(relative_focals < _MIN_FOCAL) | (relative_focals > _MAX_FOCAL)]
    if len(implausible):
        raise InputError(
            f"{paths.intrinsics}: ViPE estimated a focal length of {implausible[0]:g} px, which is implausible for "
            f"frames of {width}x{height} pixels"
        )
    return intrinsics, scores


def _read_maps(maps: FrameMaps, clip: Clip) -> np.ndarray:
    """Reads ViPE's depth maps or masks. Raises InputError unless they match the clip's frames and resolution."""
    _check_frames(maps.uri, maps.numbers, clip)
    if maps.size != clip.shape[1:]:
        raise InputError(f"{maps.uri}: has frames of the shape {maps.size}, expected {clip.shape[1:]}")
    return np.stack(list(maps.read(range(clip.shape[0]))))


def _check_frames(uri: str, numbers: np.ndarray, clip: Clip) -> None:
    num_frames = clip.shape[0]
    if numbers.tolist() != list(range(num_frames)):
        raise InputError(f"{uri}: ViPE labeled {len(numbers)} frames, not {num_frames} frames as in the clip")
