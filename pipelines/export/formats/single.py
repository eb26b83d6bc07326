"""The default format of `worldreel export`: COLMAP, nerfstudio and per-frame label files, all in one folder."""

from pathlib import Path

import cv2
import numpy as np

from ....shared.video import exr
from ..sequence import ExportSequence, Frame
from . import colmap, nerfstudio, writers


def write(sequence: ExportSequence, folder: Path) -> None:
    """Writes a clip or shot as a nerfstudio dataset and a COLMAP model, plus files of depth, flow and instances."""
    nerfstudio.write_frames(sequence, (_write_label_files(frame, folder) for frame in sequence.frames()), folder)
    if sequence.has("cameras"):
        colmap.write_model(sequence, folder)
        colmap.note_fixed_camera(sequence)


def _write_label_files(frame: Frame, folder: Path) -> Frame:
    """Writes a frame's depth (EXR), optical flow (.flo) and instance IDs (PNG), and returns the frame unchanged."""

    def path(label: str, ending: str) -> Path:
        return writers.new_file(folder / label / f"{frame.number:05d}.{ending}")

    if frame.clip.depth is not None:
        path("depth_exr", "exr").write_bytes(exr.write({"Z": frame.depth}))
    if (flow := frame.flow) is not None:
        cv2.writeOpticalFlow(str(path("flow", "flo")), flow)
    if frame.clip.motion is not None and frame.clip.motion.instances is not None:
        path("instances", "png").write_bytes(writers.encode_png(frame.instances.astype(np.uint16)))
    return frame
