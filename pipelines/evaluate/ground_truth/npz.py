"""Reads the two layouts of ground truth in `.npz` files.

A *packed* file is named like its video. Its arrays: `shape` (T, H, W), `depth_delta` (uint16, see `_unpack_depth`),
`valid`, `dynamic` and `visible` as packed bits, `world_from_cam` (T, 4, 4), `intrinsics` (fx, fy, cx, cy), and for the
steps that start at `frames`: `flow_forward` and `scene_flow`. A *plain* file is `truth.npz` beside `video.mp4`;
docs/evaluate.md lists its arrays.
"""

import io
import logging
import math
import zipfile
import zlib
from pathlib import Path

import numpy as np

from ....annotate.datasets import reading
from ....shared import camera, files, video
from ....shared.errors import InputError
from .truth import GroundTruth

log = logging.getLogger(__name__)


_PLAIN_ARRAYS = (
    "frames",
    "world_from_cam",
    "K",
    "depth",
    "depth_moves",
    "dynamic",
    "track",
    "track_px",
    "tracks",
    "tracks_px",
    "static",
)


def read_plain(folder: Path) -> GroundTruth:
    """Reads the ground truth of a folder's `video.mp4` from the `truth.npz` beside it.

    The file has pixel centers at integers, so its image coordinates are shifted by half a pixel.
    """
    path = folder / "truth.npz"
    probed = video.probe(str(folder / "video.mp4"))
    with reading.expect(str(path), "arrays of ground truth with their frame numbers"), np.load(path) as stored:

        def by_frame(label: str, frame_shape: tuple[int, ...] | None = None) -> dict[int, np.ndarray]:
            """Maps frame numbers to the file's arrays of one label. The result is empty if it lacks the label."""
            if label not in stored:
                return {}
            numbers_key = f"{label.removesuffix('_moves')}_frames"
            numbers = stored[numbers_key if numbers_key in stored else "frames"]
            values = stored[label]
            if frame_shape is not None and values.shape[1:] != frame_shape:
                raise InputError(f"{path}: {label} has the shape {values.shape}, expected {frame_shape} for each frame")
            return dict(zip(numbers.tolist(), values, strict=True))

        if unread := [name for name in stored if name.removesuffix("_frames") not in _PLAIN_ARRAYS]:
            expected_names = ", ".join(_PLAIN_ARRAYS)
            log.warning(f"{path}: these arrays are not read: {', '.join(unread)}; expected {expected_names}")
        for name in ("track", "tracks"):
            if (name in stored) != (f"{name}_px" in stored):
                raise InputError(f"{path}: holds only one of {name} and {name}_px, expected both or neither")

        points_shape = stored["tracks"].shape[1:2] if "tracks" in stored else ()
        frames = range(probed.num_frames)
        return GroundTruth(
            frames=frames,
            video=folder / "video.mp4",
            size=(probed.height, probed.width),
            world_from_cam=by_frame("world_from_cam", (4, 4)),
            intrinsics=dict.fromkeys(frames, intrinsics_of(stored["K"])) if "K" in stored else {},
            depth=by_frame("depth"),
            depth_moves=by_frame("depth_moves"),
            dynamic=by_frame("dynamic"),
            track=by_frame("track", (3,)),
            track_px={number: uv + camera.CENTER for number, uv in by_frame("track_px", (2,)).items()},
            tracks=by_frame("tracks", (*points_shape, 3)),
            tracks_px={number: uv + camera.CENTER for number, uv in by_frame("tracks_px", (*points_shape, 2)).items()},
            static=bool(stored.get("static", False)),
        )


def intrinsics_of(matrix: np.ndarray) -> np.ndarray:
    """Converts a camera matrix with pixel centers at integers to fx, fy, cx, cy with pixel corners at integers."""
    return np.array([matrix[0, 0], matrix[1, 1], *(matrix[:2, 2] + camera.CENTER)], np.float64)


def read_packed(path: str | Path) -> GroundTruth:
    """Reads ground truth from an .npz file with bit-packed masks and delta-coded depth.

    Raises InputError if the file is damaged, or if an array is missing or has the wrong shape.
    """
    data = files.read_bytes(str(path))
    try:
        with zipfile.ZipFile(io.BytesIO(data)), np.load(io.BytesIO(data), allow_pickle=False) as arrays:
            return _decode_packed_arrays(dict(arrays))
    except KeyError as missing:
        raise InputError(f"{path}: holds no array {missing}, expected a ground-truth file") from None
    except (ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise InputError(f"{path}: not a ground-truth file: {error}") from None


def _decode_packed_arrays(arrays: dict[str, np.ndarray]) -> GroundTruth:
    """Decodes a ground-truth file's bit-packed masks and delta-coded depth, and checks the shapes of all arrays."""
    shape = tuple(arrays["shape"].tolist())
    starts = arrays["frames"].astype(int).tolist()
    if len(shape) != 3:
        raise InputError(f"the array named shape is {shape}, expected frames, height and width")
    count, height, width = shape

    def read(name: str, *expected: int) -> np.ndarray:
        if arrays[name].shape != expected:
            raise InputError(f"{name} has the shape {arrays[name].shape}, expected {expected}")
        return arrays[name]

    def read_bits(name: str, frames: int) -> np.ndarray:
        bits = frames * height * width
        return np.unpackbits(read(name, math.ceil(bits / 8)), count=bits).reshape(frames, height, width).astype(bool)

    return GroundTruth(
        frames=range(count),
        size=(height, width),
        world_from_cam=dict(enumerate(read("world_from_cam", count, 4, 4))),
        intrinsics=dict.fromkeys(range(count), read("intrinsics", 4)),
        depth=dict(enumerate(np.where(read_bits("valid", count), _unpack_depth(read("depth_delta", *shape)), 0))),
        dynamic=dict(enumerate(read_bits("dynamic", count))),
        flow=dict(zip(starts, read("flow_forward", len(starts), height, width, 2).astype(np.float32))),
        visible=dict(zip(starts, read_bits("visible", len(starts)))),
        scene_flow=dict(zip(starts, read("scene_flow", len(starts), height, width, 3).astype(np.float32))),
    )


def _unpack_depth(delta: np.ndarray) -> np.ndarray:
    """Decodes delta-coded log depth: z = exp(q · 1.5e-4 - 3), where q is the running sum along a row, modulo 2¹⁶."""
    return np.exp(np.cumsum(delta, axis=-1, dtype=np.uint16) * 1.5e-4 - 3).astype(np.float32)
