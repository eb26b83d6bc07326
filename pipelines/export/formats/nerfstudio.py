"""nerfstudio's `transforms.json` with images, masks, depth, and the point cloud from which splatfacto starts."""

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from ....shared.geometry import poses
from ..sequence import ExportSequence, Format, Frame
from . import colmap, ply, points, writers

_INTRINSICS = ("fl_x", "fl_y", "cx", "cy")
_DEPTH_UNIT = 0.001
"""nerfstudio multiplies the values of every depth file by this by default, also if they are floats."""


def write(sequence: ExportSequence, root: Path) -> None:
    folder = root / sequence.name
    write_frames(sequence, sequence.frames(), folder)
    with open(folder / colmap.POINT_CLOUD, "wb") as file:
        clouds = (points.build_sparse_cloud(clip, sequence.view, sequence.k1) for clip in sequence.clips())
        ply.write(file, ((cloud.p_world, cloud.color) for cloud in clouds))
    colmap.note_fixed_camera(sequence)


def write_frames(sequence: ExportSequence, frames: Iterable[Frame], folder: Path) -> None:
    """Writes a nerfstudio dataset's images and masks and, if those labels exist, its depth and `transforms.json`."""
    entries = []
    lenses = set()
    has_depth = sequence.has("depth")
    has_cameras = sequence.has("cameras")
    for frame in frames:
        name = colmap.image_name(frame.number)
        colmap.write_image_and_mask(frame, folder)
        entry: dict[str, object] = {"file_path": f"images/{name}", "mask_path": f"masks/{name}"}
        if has_depth:
            entry["depth_file_path"] = depth_path = f"depth/{frame.number:05d}.npy"
            np.save(writers.new_file(folder / depth_path), frame.depth / np.float32(_DEPTH_UNIT))
        if has_cameras:
            entry["transform_matrix"] = (frame.world_from_cam @ poses.BLENDER_FROM_OPENCV).tolist()
            entries.append(entry | dict(zip(_INTRINSICS, frame.intrinsics.tolist())))
            lenses.add(tuple(frame.intrinsics.tolist()))

    if has_cameras:
        height, width = sequence.view.size
        header = {"camera_model": "OPENCV", "w": width, "h": height, "ply_file_path": colmap.POINT_CLOUD}
        header["scale_source"] = sequence.shot.scale_source
        if has_depth:
            header["depth_unit_scale_factor"] = _DEPTH_UNIT
        if len(lenses) == 1:  # some readers look for the intrinsics only here, and others only in the frames
            header |= dict(zip(_INTRINSICS, lenses.pop()))
        if sequence.k1:
            header |= {"k1": sequence.k1, "k2": 0.0, "p1": 0.0, "p2": 0.0}
        writers.write_json(folder / "transforms.json", header | {"frames": entries})


FORMAT = Format(write=write, requires=("cameras",), has_video=False, undistorts=False, allows_whole=True, version=5)
