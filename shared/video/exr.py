"""Reads and writes OpenEXR, which many datasets use for depth."""

import contextlib
import io
import math
import tempfile
from collections.abc import Iterator

import numpy as np
import OpenEXR

from .. import limits
from ..errors import InputError


def read(data: bytes, max_values: int = limits.MAX_EXR_VALUES) -> dict[str, np.ndarray]:
    """Decodes the first image of an OpenEXR file, and returns its channels by name as H x W arrays.

    Raises InputError if the data is damaged, is not OpenEXR, or announces more than `max_values` values.
    """
    max_values = min(max_values, limits.MAX_EXR_VALUES)
    num_values = sum(math.prod(shape) for shape in _read_shapes(data))
    if num_values > max_values:
        raise InputError(f"an OpenEXR file that announces {num_values:,} values, expected {max_values:,} at most")
    with _refusing_damage(), OpenEXR.File(io.BytesIO(data), separate_channels=True) as file:
        return {name: np.array(channel.pixels) for name, channel in file.channels().items()}


def read_size(data: bytes) -> tuple[int, int]:
    """Returns the height and width that the header of the first part announces, without decoding any pixels."""
    height, width, _ = _read_shapes(data)[0]
    return height, width


def write(channels: dict[str, np.ndarray]) -> bytes:
    """Encodes channels, each H W in float16 or float32, as one file."""
    header = {"compression": OpenEXR.ZIP_COMPRESSION, "type": OpenEXR.scanlineimage}
    with tempfile.NamedTemporaryFile(suffix=".exr") as file:  # the library writes to paths only
        OpenEXR.File(header, {name: np.ascontiguousarray(pixels) for name, pixels in channels.items()}).write(file.name)
        return file.read()


def _read_shapes(data: bytes) -> list[tuple[int, int, int]]:
    """Reads (height, width, number of channels) of each image in an OpenEXR file, without decoding pixels."""
    if data[:4] != b"\x76\x2f\x31\x01":
        raise InputError("not an OpenEXR file")
    shapes = []
    with _refusing_damage(), OpenEXR.File(io.BytesIO(data), header_only=True) as file:
        for part in file.parts:
            (left, top), (right, bottom) = np.array(part.header["dataWindow"]).tolist()
            shapes.append((bottom - top + 1, right - left + 1, len(part.header["channels"])))
    if not shapes:
        raise InputError("a damaged OpenEXR file (it has no image)")
    return shapes


@contextlib.contextmanager
def _refusing_damage() -> Iterator[None]:
    try:
        yield
    except (RuntimeError, ValueError, TypeError, KeyError) as error:
        raise InputError(f"a damaged OpenEXR file ({error})") from None
