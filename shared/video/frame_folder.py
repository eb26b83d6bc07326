"""A folder of numbered images, read as a video."""

import functools
import re
from collections.abc import Iterable

import numpy as np
from jaxtyping import Float64, UInt8

from .. import files
from ..errors import InputError
from ..process import heartbeat
from . import bit_depth, frame_names

SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".bmp", ".tif", ".tiff")
JITTER = 1.6
"""A time step within this factor of the median counts as clock jitter. A dropped frame would double the step."""
LABEL_WORD = re.compile(
    r"(?<![a-z])(depth(map)?s?|disp|disparit(y|ies)|masks?|mattes?|alpha|seg|segmentations?|semantics?|instances?|labels?"
    r"|annotations?|normals?|flows?|conf|confidence)(?![a-z])"
)


def is_label_name(name: str) -> bool:
    """Whether the name of a file or folder has a word such as `depth` or `mask`."""
    return LABEL_WORD.search(name.lower()) is not None


def find_sequences(names: Iterable[str]) -> dict[str, frame_names.Numbered]:
    """Groups the numbered images among these file names into ordered sequences, by their name pattern."""
    sequences = frame_names.find_sequences(name for name in names if name.lower().endswith(SUFFIXES))
    return {pattern: numbered for pattern, numbered in sequences.items() if pattern}


def read_numbers(names: Iterable[str]) -> Float64[np.ndarray, " F"]:
    """Returns the counter or the time in the name of each image of a sequence, in ascending order."""
    (numbered,) = find_sequences(names).values()
    return np.array(list(numbered.values()), np.float64)


def steps_between(names: Iterable[str]) -> Float64[np.ndarray, " S"]:
    """Derives the time between consecutive images of a sequence, in frames, from the numbers in their file names.

    The typical difference counts as one frame. For example, the numbers 0, 5, 10 and 20 give the steps 1, 1 and 2.
    """
    steps = np.diff(read_numbers(names))
    if not steps.any():
        return np.ones_like(steps)
    ratios = steps / np.quantile(steps[steps > 0], 0.5, method="lower")
    is_usual = (ratios <= JITTER) & (ratios >= 1 / JITTER)
    return np.where(is_usual | (steps == 0), 1.0, steps / steps[is_usual].mean())


def list_frames(folder: str) -> dict[str, int]:
    """Returns each frame's file size by name, in numeric order. A link without a target has the size 0."""
    sizes = files.sizes(folder)
    names = sizes if files.is_remote(folder) else files.list_folder(folder)
    return {name: sizes.get(name, 0) for name in choose_frames(folder, names)}


def choose_frames(folder: str, names: Iterable[str]) -> list[str]:
    """Selects the video frames among the file names of a folder, and returns them in numeric order.

    Depth maps, masks and single stray images are ignored if there is another sequence. Raises InputError unless exactly
    one sequence remains.
    """
    by_pattern = find_sequences(names)
    if not by_pattern:
        raise InputError(
            f"{folder}: is a directory without numbered images, expected a video file or a folder of its frames"
        )

    footage = [sequence for sequence in by_pattern if not is_label_name(sequence) and len(by_pattern[sequence]) > 1]
    longest, *others = sorted(footage or by_pattern, key=lambda sequence: (-len(by_pattern[sequence]), sequence))
    if others and (len(by_pattern[others[0]]) > 1 or len(by_pattern[longest]) == 1):
        raise InputError(
            f"{folder}: holds images named {longest} and {others[0]}, expected one sequence in each folder. Move "
            "each sequence into its own folder."
        )
    return list(by_pattern[longest])


def read(folder: str, identity: str, number: int) -> UInt8[np.ndarray, "H W 3"]:
    """Reads one frame of a folder of images as upright RGB. Raises InputError if the file is not an image.

    `identity` is the video's hash, by which the folder's listing is cached.
    """
    names = _names(folder, identity)
    if number >= len(names):
        raise InputError(f"{folder}: ends before frame {number}")
    heartbeat.report_progress()
    return read_image(files.join(folder, names[number]))


def read_image(uri: str) -> UInt8[np.ndarray, "H W 3"]:
    """Reads an image of any bit depth as upright RGB. Raises InputError if the file is not an image, or too large."""
    if (rgb := bit_depth.decode_rgb(files.read_bytes(uri), uri)) is None:
        raise InputError(f"{uri}: cannot be decoded, expected an image; replace or remove it")
    return rgb


@functools.lru_cache(maxsize=2)
def _names(folder: str, identity: str) -> list[str]:
    return list(list_frames(folder))
