"""A folder of numbered images, read as a video."""

import functools
import re
from collections import defaultdict

import numpy as np
from jaxtyping import UInt8

from shared import files
from shared.errors import InputError
from shared.process import heartbeat

SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".bmp", ".tif", ".tiff")
_NUMBERED = re.compile(r"(?P<before>.*?)(?P<number>\d+(\.\d+)?)(?P<after>\D*)")
"""The last number of a name counts. It may be a time stamp, such as 1305031102.175304.png."""
_LABEL_WORD = re.compile(
    r"(?<![a-z])(depth(map)?s?|disp|disparit(y|ies)|masks?|mattes?|alpha|seg|segmentations?|semantics?|instances?|labels?"
    r"|annotations?|normals?|flows?|conf|confidence)(?![a-z])"
)


def is_label_name(name: str) -> bool:
    """Whether the name of a file or folder has a word such as `depth` or `mask`."""
    return _LABEL_WORD.search(name.lower()) is not None


def pattern(name: str) -> str:
    """The name that the images of one sequence share, such as `frame-*.color`; empty for other files."""
    parts = _NUMBERED.fullmatch(name) if name.lower().endswith(SUFFIXES) else None
    return "" if parts is None else f"{parts['before']}*{parts['after'].rpartition('.')[0]}"


def number_in(name: str) -> float:
    """The number by which an image is ordered; 0 if its name has none."""
    parts = _NUMBERED.fullmatch(name)
    return 0.0 if parts is None else float(parts["number"])


def prefix(name: str) -> str | None:
    """Returns the text before the number in the name of a numbered image; None for other files."""
    parts = _NUMBERED.fullmatch(name) if name.lower().endswith(SUFFIXES) else None
    return None if parts is None else parts["before"]


def list_frames(folder: str) -> dict[str, int]:
    """Returns each frame's file size by name, in numeric order.

    Depth or mask images beside the frames are no frames. Raises InputError unless there is exactly one other sequence.
    """
    sizes = files.sizes(folder)
    by_pattern: dict[str, list[tuple[float, str]]] = defaultdict(list)
    for name in sizes:
        if sequence := pattern(name):
            by_pattern[sequence].append((number_in(name), name))
    if not by_pattern:
        raise InputError(f"{folder}: is a directory without numbered images, expected a video file or its frames")
    footage = [sequence for sequence in by_pattern if not is_label_name(sequence) and len(by_pattern[sequence]) > 1]
    first, *others = sorted(footage or by_pattern, key=lambda sequence: (-len(by_pattern[sequence]), sequence))
    if others and (len(by_pattern[others[0]]) > 1 or len(by_pattern[first]) == 1):
        raise InputError(f"{folder}: holds images named {first} and {others[0]}, expected one sequence in each folder")
    return {name: sizes[name] for _, name in sorted(by_pattern[first])}


def read(folder: str, identity: str, number: int) -> UInt8[np.ndarray, "H W 3"]:
    """RGB of one frame, upright. The folder is listed once for each `identity`. Raises InputError if the file is not an image."""
    import cv2

    names = _names(folder, identity)
    if number >= len(names):
        raise InputError(f"{folder}: ends before frame {number}")
    heartbeat.move_on()
    uri = files.join(folder, names[number])
    try:
        rgb = cv2.imdecode(np.frombuffer(files.read_bytes(uri), np.uint8), cv2.IMREAD_COLOR_RGB)
    except cv2.error:
        rgb = None
    if rgb is None:
        raise InputError(f"{uri}: cannot be decoded, expected an image; replace or remove it")
    return np.asarray(rgb, np.uint8)


@functools.lru_cache(maxsize=2)
def _names(folder: str, identity: str) -> list[str]:
    return list(list_frames(folder))
