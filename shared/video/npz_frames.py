"""The frames in an npz file of MegaSaM, Depth Anything 3 or `worldreel export`, read as a video."""

import hashlib
from collections.abc import Iterable, Iterator

import numpy as np
from jaxtyping import UInt8

from .. import limits
from ..errors import InputError
from ..files.npz import NpzFile, open_npz
from .metadata import Video, even_times

ARRAY_NAMES = ("video", "images", "image")
"""What worldreel, MegaSaM and Depth Anything 3 call the array of frames."""


def is_npz(uri: str) -> bool:
    """Tells by its name whether a video is an npz file."""
    return uri.lower().endswith(".npz")


def probe(uri: str, known_as: str, default_fps: float) -> Video:
    """Reads the video metadata of an npz file that holds an array of RGB frames.

    `known_as` is the URI that goes into the video's identity hash. `default_fps` applies unless the file has a rate.
    """
    with open_npz(uri) as arrays:
        name = find_frames(arrays)
        shape = arrays.read_header(name).shape
        fps = read_fps(arrays) or default_fps
        fingerprint = f"{known_as} {shape} {arrays.checksum(name)}"

    num_frames, height, width, _ = shape
    pts, time_base = even_times(fps, num_frames)
    return Video(
        uri=uri,
        fps=fps,
        height=height,
        width=width,
        num_frames=num_frames,
        identity=hashlib.blake2b(fingerprint.encode(errors="surrogateescape"), digest_size=16).hexdigest(),
        stated_seconds=num_frames / fps,
        bits_per_second=24.0 * height * width * fps,
        is_folder=True,
        time_base=time_base,
        pts=pts,
    )


def read(uri: str, numbers: Iterable[int]) -> Iterator[UInt8[np.ndarray, "H W 3"]]:
    """Yields the RGB images of these frames, whose numbers should ascend."""
    with open_npz(uri) as arrays:
        yield from arrays.read_frames(find_frames(arrays), numbers)


def read_fps(arrays: NpzFile) -> float | None:
    """Reads the frame rate from the array `fps` of an npz file. Returns None if there is no such array."""
    fps = arrays.read_scalar("fps")
    if fps is None:
        return None
    if isinstance(fps, str) or not limits.FRAME_RATES.least <= fps <= limits.FRAME_RATES.most:
        raise InputError(f"{arrays.uri}: `fps` is not a frame rate, expected one positive number")
    return float(fps)


def find_frames(arrays: NpzFile) -> str:
    """Returns the name of the npz array that holds the video. Raises InputError unless there is one of uint8 RGB."""
    name = next((name for name in ARRAY_NAMES if name in arrays.names), None)
    if name is None:
        raise InputError(
            f"{arrays.uri}: holds no frames, expected an array `video`, `images` or `image`. To use its labels with a "
            "video file, name it in the column `poses` of a list."
        )
    header = arrays.read_header(name)
    if header.shape[3:] != (3,) or header.dtype != np.uint8 or not header.num_bytes:
        raise InputError(
            f"{arrays.uri}: `{name}` has the shape {header.shape} and the type {header.dtype}, "
            "expected RGB frames of the shape (N, height, width, 3) and the type uint8"
        )
    limits.check_image_size(arrays.uri, header.shape[1], header.shape[2])
    return name
