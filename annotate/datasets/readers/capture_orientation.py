"""Turns a photograph upright as its EXIF tag says, together with its depth and its camera."""

import io
import struct
from dataclasses import dataclass, replace

import numpy as np
from jaxtyping import Float64

from ....shared.source_map import Size
from .. import reading
from ..dataset import Frame

_JPEG_SIGNATURE = b"\xff\xd8"
_PNG_SIGNATURE = b"\x89PNG"
_TIFF_SIGNATURES = (b"II", b"MM")
_MIRROR_WORLD = np.diag((-1.0, 1.0, 1.0, 1.0))


@dataclass(frozen=True, kw_only=True)
class Orientation:
    """An EXIF orientation: the transpose and the flips that make a stored image upright, applied in that order."""

    swaps_axes: bool = False
    flips_x: bool = False
    flips_y: bool = False

    @property
    def is_mirrored(self) -> bool:
        return self.swaps_axes ^ self.flips_x ^ self.flips_y

    def inverted(self) -> "Orientation":
        return replace(self, flips_x=self.flips_y, flips_y=self.flips_x) if self.swaps_axes else self

    def with_handedness_of(self, other: "Orientation") -> "Orientation":
        """Exchanges left and right if necessary, so that the result is mirrored exactly if `other` is."""
        return self if self.is_mirrored == other.is_mirrored else replace(self, flips_x=not self.flips_x)

    def turn_size(self, size: Size) -> Size:
        """Converts a stored size to the upright size, or the other way round."""
        return (size[1], size[0]) if self.swaps_axes else size

    def turn_image(self, image: np.ndarray) -> np.ndarray:
        """Rotates or mirrors an image from its stored orientation to upright."""
        if self.swaps_axes:
            image = image.swapaxes(0, 1)
        if self.flips_x:
            image = image[:, ::-1]
        if self.flips_y:
            image = image[::-1]
        return np.ascontiguousarray(image)

    def turn_frame(self, frame: Frame) -> Frame:
        """Applies this EXIF orientation to a frame's image, depth and camera together, so that they still agree."""
        if self == AS_STORED:
            return frame
        assert frame.intrinsics is not None
        assert frame.world_from_cam is not None

        rgb = self.turn_image(frame.rgb)
        return Frame(
            rgb=rgb,
            z=None if frame.z is None else self.turn_image(frame.z),
            intrinsics=self._turn_intrinsics(frame.intrinsics, upright_size=(rgb.shape[0], rgb.shape[1])),
            world_from_cam=self._turn_pose(frame.world_from_cam),
        )

    def _turn_intrinsics(self, intrinsics: Float64[np.ndarray, " 4"], upright_size: Size) -> Float64[np.ndarray, " 4"]:
        """Converts the intrinsics (fx, fy, cx, cy) of the stored image to those of the upright image."""
        height, width = upright_size
        fx, fy, cx, cy = intrinsics[[1, 0, 3, 2]] if self.swaps_axes else intrinsics
        if self.flips_x:
            cx = width - cx
        if self.flips_y:
            cy = height - cy
        return np.array((fx, fy, cx, cy))

    def _turn_pose(self, world_from_cam: Float64[np.ndarray, "4 4"]) -> Float64[np.ndarray, "4 4"]:
        """Converts the camera-to-world pose of the stored image to that of the upright image."""
        # The first two columns of a pose are the directions of the image's x and y axes in the world.
        pose = world_from_cam[:, [1, 0, 2, 3]] if self.swaps_axes else world_from_cam.copy()
        if self.flips_x:
            pose[:3, 0] *= -1
        if self.flips_y:
            pose[:3, 1] *= -1

        # No rotation of a camera mirrors its image, so a mirrored image must show a mirrored world.
        return _MIRROR_WORLD @ pose if self.is_mirrored else pose


AS_STORED = Orientation()
_BY_EXIF_VALUE = {
    2: Orientation(flips_x=True),
    3: Orientation(flips_x=True, flips_y=True),
    4: Orientation(flips_y=True),
    5: Orientation(swaps_axes=True),
    6: Orientation(swaps_axes=True, flips_x=True),
    7: Orientation(swaps_axes=True, flips_x=True, flips_y=True),
    8: Orientation(swaps_axes=True, flips_y=True),
}


def read_orientation(data: bytes) -> Orientation:
    """Reads the EXIF orientation from the bytes of an image file. A missing or invalid tag means no rotation."""
    from PIL import ExifTags, Image, JpegImagePlugin

    if data.startswith(_PNG_SIGNATURE) and b"eXIf" not in data:
        return AS_STORED  # Pillow would decode the whole image to look for the tag

    # `Image.open` refuses the largest photographs of phones, although only the header is needed here.
    open_image = JpegImagePlugin.JpegImageFile if data.startswith(_JPEG_SIGNATURE) else Image.open
    try:
        with open_image(io.BytesIO(data)) as image:
            value = image.getexif().get(ExifTags.Base.Orientation, 1)
    except OSError, SyntaxError, ValueError, struct.error, Image.DecompressionBombError:
        return AS_STORED  # decoding the pixels reports a damaged or oversized image
    return _BY_EXIF_VALUE.get(value, AS_STORED)


def decode_stored_pixels(data: bytes, name: str) -> tuple[np.ndarray, Orientation]:
    """Returns the pixels of an image file as they are stored, and the orientation that makes them upright."""
    pixels = reading.decode_pixels(data, name)
    orientation = read_orientation(data)
    if data.startswith(_TIFF_SIGNATURES):  # OpenCV turns a TIFF even if it is asked not to
        pixels = orientation.inverted().turn_image(pixels)
    return pixels, orientation
