"""Converts images of more than 8 bits, integer or floating point, to 8 bits."""

import numpy as np
from jaxtyping import UInt8

_USUAL_WHITES = (255.0, 65535.0)
"""Besides 1, the values that mean white in files of floats or 32-bit integers, which do not state their range."""
_MIN_RANGE_USED = 1 / 8
"""An image has a usual range only if its brightest value reaches this share of that range."""


def to_8_bits(image: np.ndarray) -> UInt8[np.ndarray, "..."]:
    """Converts an image to uint8. uint16 is scaled by its full range; for other types, the range is guessed."""
    if image.dtype == np.uint8:
        return image
    values = np.nan_to_num(image.astype(np.float32), nan=0, posinf=0, neginf=0)
    black, white = (0.0, 65535.0) if image.dtype.kind == "u" and image.itemsize == 2 else _find_range(values)
    return ((values - black) * (255 / (white - black)) + 0.5).clip(0, 255).astype(np.uint8)


def decode_rgb(data: bytes, name: str) -> UInt8[np.ndarray, "H W 3"] | None:
    """Decodes an image file of any bit depth to upright 8-bit RGB. Returns None if it cannot be decoded.

    Raises an InputError that begins with `name` if its size is beyond the limits.
    """
    import cv2

    from . import image_header  # imported late: listing the videos needs no image library

    image_header.check_size(data, name)
    try:
        image = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_ANYCOLOR | cv2.IMREAD_ANYDEPTH)
    except cv2.error:
        return None
    if image is None:
        return None
    return cv2.cvtColor(to_8_bits(image), cv2.COLOR_GRAY2RGB if image.ndim == 2 else cv2.COLOR_BGR2RGB)


def _find_range(values: np.ndarray) -> tuple[float, float]:
    """Guesses which values of an image mean black and white, such as 0 and 1, -1 and 1, or 0 and 255.

    It prefers these usual ranges to the image's own, so that all frames of a video are scaled alike.
    """
    low, high = np.quantile(values, (0.01, 0.99)).tolist()
    usual = (white for white in _USUAL_WHITES if _MIN_RANGE_USED * white <= high <= white)
    white = 1.0 if high <= 2 else next(usual, high)
    black = -white if low < -0.1 * white else 0.0
    return black, white
