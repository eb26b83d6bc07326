"""The pose files of RealEstate10K beside videos, with the lists that CameraCtrl and VideoX-Fun read.

The first line of a pose file names the exported video. Then it has one line per frame: the time in that video in
microseconds, the intrinsics as shares of the width and height, two zeros, and the 3 × 4 world-to-camera matrix.
"""

import json
from collections.abc import Iterable
from pathlib import Path

import numpy as np

from ....shared import camera, files
from ..sequence import ExportSequence, Format
from . import writers

VIDEO = "video_clips/{}.mp4"
POSES = "pose_files/{}.txt"


def write(sequence: ExportSequence, root: Path) -> None:
    """Writes a video and its pose file in the format of RealEstate10K.

    The first line of the pose file names the video. Each other line has the time in microseconds, the intrinsics
    divided by the width and height, two zeros, and the first three rows of cam_from_world.
    """
    lines = [VIDEO.format(sequence.name)]
    size = np.tile(sequence.view.size[::-1], 2)
    with writers.open_video(root / VIDEO.format(sequence.name), sequence) as append:
        for frame in sequence.frames(("rgb", "cameras")):
            append(frame.rgb)
            values = (*frame.intrinsics / size, 0, 0, *camera.invert(frame.world_from_cam)[:3].ravel())
            lines.append(f"{round(1e6 * frame.number / sequence.fps)} {writers.format_numbers(values)}")
    writers.new_file(root / POSES.format(sequence.name)).write_text("".join(f"{line}\n" for line in lines), "utf-8")


def read_captions(list_uris: Iterable[str]) -> dict[str, str]:
    """Returns the caption of each sequence that an export's lists for CameraCtrl name. Other files are ignored."""
    uris = (uri for uri in list_uris if uri.rpartition("/")[2].startswith("annotations") and files.exists(uri))
    return {entry["clip_name"]: entry["caption"] for uri in uris for entry in json.loads(files.read_bytes(uri))}


def _for_cameractrl(name: str, caption: str) -> dict[str, str]:
    return {"clip_name": name, "clip_path": VIDEO.format(name), "pose_file": POSES.format(name), "caption": caption}


def _for_videox_fun(name: str, caption: str) -> dict[str, str]:
    return {"file_path": VIDEO.format(name), "control_file_path": POSES.format(name), "text": caption, "type": "video"}


FORMAT = Format(
    write=write,
    requires=("cameras",),
    allows_whole=True,
    lists={"annotations.json": _for_cameractrl, "metadata.json": _for_videox_fun},
)
