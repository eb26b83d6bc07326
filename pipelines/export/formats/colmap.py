"""A COLMAP model as text, with images and masks.

COLMAP has our pixel convention: the first pixel's center is (0.5, 0.5).
"""

from collections.abc import Iterator
from pathlib import Path
from typing import TextIO

import numpy as np

from ....annotate.cameras.flags import WITHOUT_PARALLAX
from ....shared import camera
from ..sequence import ExportSequence, Format, Frame
from . import ply, points, writers

POINT_CLOUD = "points.ply"


def write(sequence: ExportSequence, root: Path) -> None:
    for frame in sequence.frames():
        write_image_and_mask(frame, root / sequence.name)
    write_model(sequence, root / sequence.name)
    note_fixed_camera(sequence)


def note_fixed_camera(sequence: ExportSequence) -> None:
    """Adds a warning to the export if the camera does not translate.

    nerfstudio and gsplat fail on such a scene, because they normalize it by the spread of its cameras.
    """
    camera_paths = [clip.cameras for clip in sequence.clips(("cameras", "depth")) if clip.cameras is not None]
    centers = np.concatenate([path.world_from_cam[:, :3, 3] for path in camera_paths])
    if np.allclose(centers, centers[0]) or all(WITHOUT_PARALLAX.intersection(path.flags) for path in camera_paths):
        sequence.notes.append(
            "the camera stays in one place, so this clip does not suit Gaussian splatting or NeRF; "
            "nerfstudio and gsplat fail when they scale the scene by the spread of the cameras"
        )


def image_name(number: int) -> str:
    return f"{number:05d}.png"


def write_image_and_mask(frame: Frame, folder: Path) -> None:
    """Writes a frame and its mask for COLMAP. The mask is 0 on overlays and on pixels that may move."""
    name = image_name(frame.number)
    mask = ~(frame.may_move | frame.overlay) * np.uint8(255)
    writers.new_file(folder / "images" / name).write_bytes(writers.encode_png(frame.rgb))
    writers.new_file(folder / "masks" / name).write_bytes(writers.encode_png(mask))


def write_model(sequence: ExportSequence, folder: Path) -> None:
    """Writes a COLMAP text model to `sparse/0`, and its points to a PLY file."""
    model = folder / "sparse" / "0"
    with (
        open(writers.new_file(model / "cameras.txt"), "w") as cameras,
        open(model / "images.txt", "w") as images,
        open(model / "points3D.txt", "w") as points_3d,
        open(folder / POINT_CLOUD, "wb") as cloud,
    ):
        ply.write(cloud, _write_clips(sequence, cameras, images, points_3d))


def _write_clips(
    sequence: ExportSequence, cameras: TextIO, images: TextIO, points_3d: TextIO
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Writes each clip to COLMAP's three text files, and yields its 3-D points and their colors.

    Images with the same intrinsics share a camera.
    """
    from scipy.spatial.transform import Rotation  # imported late: other formats need no SciPy

    first_image = 1
    first_point = 1
    camera_ids: dict[str, int] = {}
    for clip in sequence.clips():
        assert clip.cameras is not None
        tracked = points.build_sparse_cloud(clip, sequence.view, sequence.k1)
        frame_starts = tracked.frame.searchsorted(np.arange(len(clip.rgb) + 1))

        for t, cam_from_world in enumerate(camera.invert(clip.cameras.world_from_cam)):
            image_id = first_image + t
            in_frame = slice(frame_starts[t], frame_starts[t + 1])
            lens = _format_camera(sequence, clip.cameras.intrinsics[t])
            if lens not in camera_ids:
                camera_ids[lens] = len(camera_ids) + 1
                cameras.write(f"{camera_ids[lens]} {lens}\n")

            quaternion = Rotation.from_matrix(cam_from_world[:3, :3]).as_quat(scalar_first=True)
            images.write(
                f"{image_id} {writers.format_numbers((*quaternion, *cam_from_world[:3, 3]))} "
                f"{camera_ids[lens]} {image_name(image_id - 1)}\n"
            )
            observed = zip(tracked.uv[in_frame].tolist(), (first_point + tracked.point[in_frame]).tolist())
            images.write(" ".join(f"{u:.2f} {v:.2f} {point}" for (u, v), point in observed) + "\n")

        # A point's track lists its observations as (image ID, index among that image's 2-D points).
        observations = np.stack(
            (first_image + tracked.frame, np.arange(len(tracked.frame)) - frame_starts[tracked.frame]), 1
        )
        lengths = np.bincount(tracked.point)
        tracks = np.split(observations[np.argsort(tracked.point, kind="stable")], np.cumsum(lengths)[:-1])
        errors = np.bincount(tracked.point, tracked.error_px) / lengths
        rows = zip(tracked.p_world.tolist(), tracked.color.tolist(), errors.tolist(), tracks)
        for point, (p_world, (red, green, blue), error, track) in enumerate(rows, first_point):
            pairs = " ".join(map(str, track.ravel().tolist()))
            points_3d.write(f"{point} {writers.format_numbers(p_world)} {red} {green} {blue} {error:.3f} {pairs}\n")

        first_image = first_image + len(clip.rgb)
        first_point = first_point + len(tracked.p_world)
        yield tracked.p_world, tracked.color


def _format_camera(sequence: ExportSequence, stored_intrinsics: np.ndarray) -> str:
    """Returns a line of `cameras.txt` without the camera's ID."""
    height, width = sequence.view.size
    intrinsics = writers.format_numbers(sequence.view.intrinsics(stored_intrinsics))
    if sequence.k1:
        return f"OPENCV {width} {height} {intrinsics} {sequence.k1:.9g} 0 0 0"
    return f"PINHOLE {width} {height} {intrinsics}"


FORMAT = Format(write=write, requires=("cameras",), has_video=False, undistorts=False, allows_whole=True, version=4)
