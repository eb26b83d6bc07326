"""Checks the size that an image file declares, before any pixel is decoded."""

import io
import struct
import warnings

from PIL import Image, TiffImagePlugin

from .. import limits

_SIGNATURE_BYTES = 16
_TIFF_HEADER_BYTES, _BIG_TIFF_HEADER_BYTES = 8, 16


def check_size(data: bytes, name: str, max_pixels: int = limits.MAX_IMAGE_PIXELS) -> None:
    """Raises InputError if the header of an image file declares a size beyond the limits.

    A header that cannot be read passes, because the decoder reports the damage. `name` identifies the file in messages.
    """
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="PIL")  # about damaged EXIF, which the size does not need
            size = _read_tiff_size(data) if data.startswith(tuple(TiffImagePlugin.PREFIXES)) else _read_size(data)
    except OSError, SyntaxError, ValueError, TypeError, LookupError, struct.error, Image.DecompressionBombError:
        return
    if size is not None:
        limits.check_image_size(name, *size, max_pixels)


def _read_size(data: bytes) -> tuple[int, int] | None:
    """Reads the height and width with Pillow's class for the format. `Image.open` would refuse large photographs."""
    Image.init()
    for open_image, accepts in Image.OPEN.values():
        if accepts and accepts(data[:_SIGNATURE_BYTES]) is True:
            with open_image(io.BytesIO(data), "") as image:
                return image.height, image.width
    return None


def _read_tiff_size(data: bytes) -> tuple[int, int]:
    """Reads the height and width from the tags of a TIFF, because Pillow cannot open one with colors in floats."""
    is_big = data[2:3] == b"+"
    tags = TiffImagePlugin.ImageFileDirectory_v2(data[: _BIG_TIFF_HEADER_BYTES if is_big else _TIFF_HEADER_BYTES])
    file = io.BytesIO(data)
    file.seek(tags.next)
    tags.load(file)
    return int(tags[TiffImagePlugin.IMAGELENGTH]), int(tags[TiffImagePlugin.IMAGEWIDTH])
