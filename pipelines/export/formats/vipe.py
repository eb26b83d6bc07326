"""The folders that ViPE writes, and GEN3C and Lyra read."""

import zipfile
from pathlib import Path

import numpy as np

from ....shared.video import exr
from ..sequence import ExportSequence, Format, Frame
from . import writers

_FIRST_PHRASES = ("background", "sky", "dynamic")
"""The names of the mask values 0, 1 and 2. The instances follow; `dynamic` marks other dynamic or unknown pixels."""
SKY_DEPTH = 1000.0
"""The least depth that is written for the sky, because GEN3C drops pixels without depth."""
GEN3C_FRAMES = 121


def write(sequence: ExportSequence, root: Path) -> None:
    """Writes the video, depth, instance masks, poses and intrinsics of a sequence in the folder layout of ViPE."""

    def path(folder: str, ending: str) -> Path:
        return writers.new_file(root / folder / f"{sequence.name}{ending}")

    if sequence.num_frames < GEN3C_FRAMES:
        advice = " For longer sequences, export with --shot." if len(sequence.shot.world.rows) == 1 else ""
        sequence.notes.append(
            f"the exported sequence has {sequence.num_frames} frames, "
            f"but GEN3C needs {GEN3C_FRAMES} and will repeat the last frame.{advice}"
        )

    poses = []
    intrinsics = []
    classes = ()
    highest_value = 0
    with (
        writers.open_video(path("rgb", ".mp4"), sequence) as append,
        zipfile.ZipFile(path("depth", ".zip"), "w") as depths,
        zipfile.ZipFile(path("mask", ".zip"), "w") as masks,
    ):
        for frame in sequence.frames():
            append(frame.rgb)
            poses.append(frame.world_from_cam)
            intrinsics.append(frame.intrinsics)

            depth = frame.depth
            depth = np.where(frame.sky, max(SKY_DEPTH, float(depth.max())), depth)
            half = depth.clip(max=np.finfo(np.float16).max).astype(np.float16)  # readers assume half floats
            depths.writestr(zipfile.ZipInfo(f"{frame.number:05d}.exr"), exr.write({"Z": half}))

            mask = _encode_mask(frame)
            masks.writestr(zipfile.ZipInfo(f"{frame.number:05d}.png"), writers.encode_png(mask))
            classes = frame.clip.motion.classes if frame.clip.motion else classes
            highest_value = max(highest_value, int(mask.max()))

    if highest_value > np.iinfo(np.uint8).max:
        sequence.notes.append(
            f"the instance masks have values up to {highest_value}, so some of them are 16-bit PNG images. "
            "Tools that read masks with 8 bits will confuse the objects above 255."
        )

    numbers = np.arange(sequence.num_frames)
    np.savez(path("pose", ".npz"), data=np.array(poses, np.float32), inds=numbers)
    np.savez(path("intrinsics", ".npz"), data=np.array(intrinsics, np.float32), inds=numbers)
    path("intrinsics", "_camera.txt").write_text("".join(f"{number}: PINHOLE\n" for number in numbers))
    phrases = enumerate((*_FIRST_PHRASES, *classes))
    path("mask", ".txt").write_text("".join(f"{value}: {phrase or 'object'}\n" for value, phrase in phrases), "utf-8")


def _encode_mask(frame: Frame) -> np.ndarray:
    ids = frame.instances
    values = np.select((ids > 0, frame.may_move, frame.sky), (ids + len(_FIRST_PHRASES) - 1, 2, 1))
    return values.astype(np.uint8 if values.max() < 256 else np.uint16)


FORMAT = Format(write=write, requires=("cameras", "depth"))
