"""The folders that ViPE writes, and GEN3C and Lyra read."""

import math
import zipfile
from pathlib import Path

import numpy as np

from ....shared.errors import InputError
from ....shared.label_files.maps import MAY_MOVE, SKY, UNNAMED
from ....shared.video import exr
from ..sequence import ExportSequence, Format, Frame
from . import writers

_FIRST_PHRASES = ("background", SKY, MAY_MOVE)
"""The names of the mask values 0, 1 and 2. The instances follow; `dynamic` marks other dynamic or unknown pixels."""
SKY_DEPTH = 1000.0
"""The least depth that is written for the sky, because GEN3C drops pixels without depth."""
GEN3C_FRAMES = 121
_MIN_DEPTH = float(np.finfo(np.float16).smallest_normal)
_MAX_DEPTH = float(np.finfo(np.float16).max) / 2
"""The readers of this format assume half floats. This range has their full precision, and leaves room for the sky."""


def write(sequence: ExportSequence, root: Path) -> None:
    """Writes the video, depth, instance masks, poses and intrinsics of a sequence in the folder layout of ViPE.

    ViPE's masks cannot tell unknown motion from motion, so the additional folder `unknown` does.
    """

    def path(folder: str, ending: str) -> Path:
        return writers.new_file(root / folder / f"{sequence.name}{ending}")

    if sequence.num_frames < GEN3C_FRAMES:
        advice = " For longer sequences, export with --shot." if len(sequence.shot.world.rows) == 1 else ""
        sequence.notes.append(
            f"the exported sequence has {sequence.num_frames} frames, "
            f"but GEN3C needs {GEN3C_FRAMES} and will repeat the last frame.{advice}"
        )

    length_factor, sky_depth = _choose_depth_encoding(sequence)
    sequence.format_facts |= {"length_factor": length_factor, "sky_depth": sky_depth}
    if length_factor != 1:
        sequence.notes.append(
            f"its depth and camera positions are multiplied by {length_factor:g}, so that the depth fits half floats"
        )

    poses = []
    intrinsics = []
    classes = ()
    highest_value = 0
    with (
        writers.open_video(path("rgb", ".mp4"), sequence) as append,
        zipfile.ZipFile(path("depth", ".zip"), "w") as depths,
        zipfile.ZipFile(path("mask", ".zip"), "w") as masks,
        zipfile.ZipFile(path("unknown", ".zip"), "w") as unknown_masks,
    ):
        for frame in sequence.frames():
            append(frame.rgb)
            poses.append(frame.world_from_cam)
            intrinsics.append(frame.intrinsics)

            half = np.where(frame.sky, sky_depth, frame.depth * length_factor).astype(np.float16)
            depths.writestr(zipfile.ZipInfo(f"{frame.number:05d}.exr"), exr.write({"Z": half}))

            mask = _encode_mask(frame)
            masks.writestr(zipfile.ZipInfo(f"{frame.number:05d}.png"), writers.encode_png(mask))
            unknown = frame.unknown * np.uint8(255)
            unknown_masks.writestr(zipfile.ZipInfo(f"{frame.number:05d}.png"), writers.encode_png(unknown))
            classes = frame.clip.motion.classes if frame.clip.motion else classes
            highest_value = max(highest_value, int(mask.max()))

    if highest_value > np.iinfo(np.uint8).max:
        sequence.notes.append(
            f"the instance masks have values up to {highest_value}, so some of them are 16-bit PNG images. "
            "Tools that read masks with 8 bits will confuse the objects above 255."
        )

    numbers = np.arange(sequence.num_frames)
    world_from_cam = np.array(poses)
    world_from_cam[:, :3, 3] *= length_factor
    np.savez(path("pose", ".npz"), data=world_from_cam.astype(np.float32), inds=numbers)
    np.savez(path("intrinsics", ".npz"), data=np.array(intrinsics, np.float32), inds=numbers)
    path("intrinsics", "_camera.txt").write_text("".join(f"{number}: PINHOLE\n" for number in numbers))
    phrases = enumerate((*_FIRST_PHRASES, *classes))
    path("mask", ".txt").write_text("".join(f"{value}: {phrase or UNNAMED}\n" for value, phrase in phrases), "utf-8")


def _choose_depth_encoding(sequence: ExportSequence) -> tuple[float, float]:
    """Returns the factor for all lengths of a sequence, and a depth for the sky that lies behind the whole scene.

    The factor is 1 if half floats can hold the depth, and otherwise the nearest power of ten with which they can.
    """
    depths = (clip.depth.z[clip.depth.valid] for clip in sequence.clips() if clip.depth is not None)
    extremes = [float(extreme) for z in depths if z.size for extreme in (z.min(), z.max())]
    near, far = min(extremes, default=1.0), max(extremes, default=1.0)

    least_exponent = math.ceil(math.log10(_MIN_DEPTH / near))
    greatest_exponent = math.floor(math.log10(_MAX_DEPTH / far))
    if least_exponent > greatest_exponent:
        raise InputError(
            f"{sequence.name}: its depth ranges from {near:.3g} to {far:.3g}, which the half floats of this format "
            "cannot hold in any unit. Use --format npz, or drop this clip with `curate`"
        )
    factor = 10.0 ** min(max(0, least_exponent), greatest_exponent)
    return factor, float(np.float16(max(SKY_DEPTH, 2 * far * factor)))


def _encode_mask(frame: Frame) -> np.ndarray:
    ids = frame.instances
    values = np.select((ids > 0, frame.may_move, frame.sky), (ids + len(_FIRST_PHRASES) - 1, 2, 1))
    return values.astype(np.uint8 if values.max() < 256 else np.uint16)


FORMAT = Format(write=write, requires=("cameras", "depth"), version=4)
