"""One file of plain arrays for each sequence, which `numpy.load` reads."""

import functools
import shutil
import tempfile
import zipfile
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from ....shared import files
from ....shared.process import heartbeat
from ..sequence import PARTS, ExportSequence, Format, Frame
from ..shots import seam_motion
from ..tracks import track_sequence

_MOTION_PARTS = (*PARTS, *seam_motion.PARTS)


def write(sequence: ExportSequence, root: Path, *, with_motion: bool) -> None:
    """Writes the frames and labels of a sequence to one `.npz` file. `with_motion` adds flow and point tracks.

    Each frame is appended to arrays on disk, which are zipped at the end, so the video need not fit into memory.
    """
    with tempfile.TemporaryDirectory(dir=root) as folder:
        array_folder = Path(folder)
        previous_frame = None
        for frame in sequence.frames(_MOTION_PARTS if with_motion else PARTS):
            _append(array_folder, _collect_frame_arrays(frame), sequence.num_frames)
            if with_motion and previous_frame is not None:
                _append(array_folder, _collect_flow_arrays(sequence, previous_frame, frame), sequence.num_frames - 1)
            previous_frame = frame

        sequence_values: dict[str, Any] = {
            "prompt": sequence.caption,
            "fps": sequence.fps,
            "metric": sequence.shot.metric,
            "scale_source": sequence.shot.scale_source,
            **{name: value for name, value in vars(sequence.shot.origins).items() if value is not None},
        }
        if not sequence.shot.is_evenly_timed:
            sequence_values["seconds"] = sequence.shot.seconds
        if with_motion:
            _, tracks = track_sequence(sequence)
            sequence_values |= {
                "tracks": tracks.p_world,
                "tracks_visible": tracks.visible,
                "tracks_valid": tracks.valid,
            }
        for name, value in sequence_values.items():
            np.save(array_folder / name, value)

        with _create_archive(root / f"{sequence.name}.npz") as archive:
            for path in sorted(array_folder.iterdir()):
                with archive.open(path.name, "w", force_zip64=True) as member, open(path, "rb") as file:
                    shutil.copyfileobj(file, member)


def recaption(name: str, caption: str, export_folder: str, root: Path) -> None:
    """Copies an exported `.npz` file to `root`, with a new caption in its array `prompt`."""
    with (
        files.open_input(files.join(export_folder, f"{name}.npz")) as file,
        zipfile.ZipFile(file) as existing,
        _create_archive(root / f"{name}.npz") as archive,
    ):
        for member_name in existing.namelist():
            heartbeat.report_progress()
            with existing.open(member_name) as old, archive.open(member_name, "w", force_zip64=True) as new:
                if member_name == "prompt.npy":
                    np.save(new, caption)
                else:
                    shutil.copyfileobj(old, new)


def _create_archive(path: Path) -> zipfile.ZipFile:
    return zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1)


def _append(folder: Path, arrays: dict[str, Any], length: int) -> None:
    """Appends one frame of each array to its `.npy` file. `length` is the final number of frames, for the header."""
    for name, array in arrays.items():
        with open(folder / f"{name}.npy", "ab") as file:
            if file.tell() == 0:
                header = {"descr": array.dtype.str, "fortran_order": False, "shape": (length, *array.shape)}
                np.lib.format.write_array_header_1_0(file, header)
            file.write(array.tobytes())


def _collect_frame_arrays(frame: Frame) -> dict[str, Any]:
    """Returns a frame's image and labels under the names that they have in the `.npz` file."""
    return {
        "video": frame.rgb,
        "poses": frame.world_from_cam,
        "intrinsics": frame.intrinsics,
        "depth": frame.depth,
        "masks": frame.dynamic,
        "unknown": frame.unknown,
        "sky": frame.sky,
        "instances": frame.instances,
        "source_frames": frame.clip.frames[frame.t],
    }


def _collect_flow_arrays(sequence: ExportSequence, frame: Frame, next_frame: Frame) -> dict[str, Any]:
    """Returns the optical flow and scene flow from a frame to the next, also across the boundary of two clips."""
    resize = frame.view
    flow = frame.flow
    if next_frame.clip is not frame.clip:
        seam = sequence.shot.measure_seam(frame.clip, next_frame.clip)
        flow = resize.flow(seam.flow)
        scene_flow = seam.scene_flow
        valid = seam.scene_flow_valid
    elif (motion := frame.clip.motion) is not None:
        scene_flow = motion.scene_flow[frame.t]
        valid = motion.scene_flow_valid[frame.t]
    else:
        scene_flow = np.zeros((*resize.source, 3), np.float32)
        valid = np.zeros(resize.source, bool)

    arrays = {"scene_flow": resize.nearest(scene_flow), "scene_flow_valid": resize.nearest(valid)}
    return arrays | {"flow": flow} if sequence.has("flow") else arrays


FORMAT = Format(
    write=functools.partial(write, with_motion=True),
    requires=("cameras",),
    has_video=False,
    version=7,
    recaption=recaption,
)
WITHOUT_MOTION = replace(FORMAT, write=functools.partial(write, with_motion=False), version=8)
"""Only the version tells the two variants apart in a fingerprint, so neither may get a number that the other had."""
