"""Reads and writes OpenEXR, which many datasets use for depth."""

import io
import tempfile

import numpy as np
import OpenEXR

from ..errors import InputError


def read(data: bytes) -> dict[str, np.ndarray]:
    """Channels of the first part by name, each H W, as stored. Raises InputError if the data is damaged or not OpenEXR."""
    if data[:4] != b"\x76\x2f\x31\x01":
        raise InputError("not an OpenEXR file")
    try:
        with OpenEXR.File(io.BytesIO(data), separate_channels=True) as file:
            return {name: np.array(channel.pixels) for name, channel in file.channels().items()}
    except (RuntimeError, ValueError, TypeError) as error:
        raise InputError(f"a damaged OpenEXR file ({error})") from None


def write(channels: dict[str, np.ndarray]) -> bytes:
    """Encodes channels, each H W in float16 or float32, as one file."""
    header = {"compression": OpenEXR.ZIP_COMPRESSION, "type": OpenEXR.scanlineimage}
    with tempfile.NamedTemporaryFile(suffix=".exr") as file:  # the library writes to paths only
        OpenEXR.File(header, {name: np.ascontiguousarray(pixels) for name, pixels in channels.items()}).write(file.name)
        return file.read()
