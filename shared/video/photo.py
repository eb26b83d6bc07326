"""Reads a user's image as a browser would show it."""

import io
import warnings
from pathlib import Path

import numpy as np
from jaxtyping import UInt8
from PIL import Image, ImageCms, ImageOps, UnidentifiedImageError

from .. import limits
from ..errors import InputError
from . import bit_depth


def read(path: str) -> UInt8[np.ndarray, "H W 3"]:
    """Reads an image file as upright sRGB, composited on white where it is transparent.

    Raises InputError if it is not an image, or if its header declares a size beyond the limits.
    """
    from pillow_heif import register_heif_opener

    register_heif_opener()  # iPhones write HEIC
    if not Path(path).is_file():
        raise InputError(f"{path}: no such file, expected an image")
    try:
        with (
            warnings.catch_warnings(action="error", category=Image.DecompressionBombWarning),
            Image.open(path) as image,
        ):
            limits.check_image_size(path, image.height, image.width)
            upright = _in_8_bits(ImageOps.exif_transpose(image))
            return np.array(_to_srgb_on_white(upright, image.info.get("icc_profile")))
    except Image.DecompressionBombWarning, Image.DecompressionBombError:
        raise InputError(
            f"{path}: too large, expected at most {limits.MAX_IMAGE_PIXELS:,} pixels. Scale it down."
        ) from None
    except InputError:
        raise
    except (OSError, SyntaxError, ValueError) as error:  # Pillow raises SyntaxError for some damaged files
        if isinstance(error, UnidentifiedImageError) and (rgb := _read_float_tiff(path)) is not None:
            return rgb
        reason = " ".join(str(error).split())
        raise InputError(f"{path}: not an image that can be read ({reason}), expected PNG, JPEG, HEIC, ...") from None


def _read_float_tiff(path: str) -> UInt8[np.ndarray, "H W 3"] | None:
    """Reads a TIFF that Pillow cannot: one with colors in floating point, or with 64 bits."""
    return bit_depth.decode_rgb(Path(path).read_bytes(), path) if path.lower().endswith((".tif", ".tiff")) else None


def _in_8_bits(image: Image.Image) -> Image.Image:
    """Scales gray of 16 or 32 bits to 8 bits, which Pillow would clip at 255."""
    return Image.fromarray(bit_depth.to_8_bits(np.array(image))) if image.mode.startswith(("I", "F")) else image


def _to_srgb_on_white(image: Image.Image, profile: bytes | None) -> Image.Image:
    """Converts an image of any mode to sRGB, and composites it on white where it is transparent."""
    mode = {"CMYK": "CMYK", "L": "L", "LA": "L", "1": "L"}.get(image.mode, "RGB")
    if not image.has_transparency_data:
        return _apply_icc_profile(image.convert(mode), profile).convert("RGB")

    # The ICC profile describes only the colors, so the alpha channel is set aside while it is applied.
    transparent = image.convert("RGBA")
    shown = _apply_icc_profile(transparent.convert(mode), profile).convert("RGB")
    shown.putalpha(transparent.getchannel("A"))
    return Image.alpha_composite(Image.new("RGBA", shown.size, "white"), shown).convert("RGB")


def _apply_icc_profile(image: Image.Image, profile: bytes | None) -> Image.Image:
    """Converts an image from its ICC profile to sRGB. Without a valid profile, the image is returned unchanged."""
    if not profile:
        return image
    try:
        source = ImageCms.ImageCmsProfile(io.BytesIO(profile))
        if "sRGB" in ImageCms.getProfileDescription(source):
            return image
        converted = ImageCms.profileToProfile(image, source, ImageCms.createProfile("sRGB"), outputMode="RGB")
    except ImageCms.PyCMSError, OSError:
        return image  # browsers ignore a damaged profile too
    return converted or image
