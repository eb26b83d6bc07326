"""Reads the zip files in which ViPE stores one image for each frame: depth as `00000.exr`, and masks as `00000.png`."""

import math
import re
import struct
import zipfile
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import ClassVar

import numpy as np

from .. import limits
from ..errors import InputError, report_unread
from ..files import zips
from ..process import heartbeat
from . import image_geometry
from .image_geometry import Size
from .maps import FrameMaps, clear_unknown_depth

_FAR_DEPTH = 1000.0
"""ViPE clamps its depth to this value, so such a pixel is sky or unknown."""
_MAX_UNREADABLE_SHARE = 0.1
"""The share of a clip's depth maps that may be unreadable. ViPE's own reader also expects an occasional one."""
_IMAGES_TRIED_FOR_SIZE = 3
_MAX_HEADER_BYTES = 1 << 20
_MAX_CHANNELS = 16
_PNG_START = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"
_PNG_SIZE = struct.Struct(">16xII")


class _ImageZip(FrameMaps):
    """A zip file of images that are named by their frame number."""

    _SUFFIX: ClassVar[str]

    def __init__(self, uri: str) -> None:
        """Lists the numbered images in the zip file, and reads their size from the first readable one."""
        self.uri = uri
        with zips.open_zip(uri) as archive:
            self._names = self._find_images(archive)
            self.size = self._find_size(archive)
        self._directory = archive
        self.numbers = np.array(sorted(self._names), np.int64)

    def verify(self) -> None:
        """Checks the zip's directory. Each image has its own checksum, which `read` verifies."""
        has_gaps = self.numbers[-1] >= len(self.numbers)  # as when damage has changed the number in a name
        zips.verify_directory(self.uri, trusted_names=() if has_gaps else set(self._names.values()))

    @abstractmethod
    def _parse_size(self, data: bytes) -> Size | None:
        """Returns the size that an image's header announces, or None if the header is damaged."""

    def _find_images(self, archive: zipfile.ZipFile) -> dict[int, str]:
        """Returns the path of each frame's image in the zip. Raises InputError if a frame has two."""
        pattern = re.compile(rf"(?:.*/)?(\d{{1,9}})\.{self._SUFFIX}")
        names: dict[int, str] = {}
        for match in filter(None, map(pattern.fullmatch, archive.namelist())):
            name, number = match[0], int(match[1])
            if names.setdefault(number, name) != name:
                raise InputError(
                    f"{self.uri}: has two images for frame {number}, {names[number]} and {name}. Remove one of them."
                )
        return names

    def _find_size(self, archive: zipfile.ZipFile) -> Size:
        for name in list(self._names.values())[:_IMAGES_TRIED_FOR_SIZE]:
            with zips.open_member(self.uri, archive, name) as image:
                start = image.read(_MAX_HEADER_BYTES)
            size = self._parse_size(start)
            if size is not None:
                image_geometry.check_map_size(f"{self.uri}: {name}", size)
                return size
        raise InputError(f"{self.uri}: is damaged or empty, expected readable images named like 00000.{self._SUFFIX}")

    def _read_encoded(self, numbers: Sequence[int]) -> Iterator[tuple[str, bytes]]:
        """Yields the file name and the undecoded bytes of each frame's image in the zip.

        Raises InputError if an image is missing, or if its header states another size than the first image's.
        """
        max_bytes = min(_MAX_HEADER_BYTES + 4 * _MAX_CHANNELS * math.prod(self.size), limits.MAX_MEMBER_BYTES)
        with zips.open_zip(self.uri, self._directory) as archive:
            for number in numbers:
                name = self._names.get(number, f"{number:05d}.{self._SUFFIX}")
                data = zips.read_member(self.uri, archive, name, max_bytes)
                size = self._parse_size(data)
                if size is not None and size != self.size:
                    raise InputError(
                        f"{self.uri}: {name} announces {size[1]} x {size[0]} pixels, "
                        f"expected {self.size[1]} x {self.size[0]} like the first image"
                    )
                heartbeat.report_progress()
                yield name, data


class DepthZip(_ImageZip):
    """Reads ViPE's zip of EXR depth maps. Unless `is_strict` is set, a few unreadable maps count as unknown depth."""

    _SUFFIX = "exr"

    def __init__(self, uri: str, *, is_strict: bool = False, far: float = _FAR_DEPTH, unit: float = 1.0) -> None:
        """Values from `far` on count as unknown, and the others are multiplied by `unit`."""
        super().__init__(uri)
        self._far = far
        self._unit = np.float32(unit)
        self._is_strict = is_strict

    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        """Yields the depth maps of these frames, with zeros and a warning for a map that cannot be decoded.

        Raises InputError if too many maps are unreadable, or in strict mode if any is.
        """
        max_unreadable = 0 if self._is_strict else max(1, _MAX_UNREADABLE_SHARE * len(numbers))
        unreadable_names = []
        for name, data in self._read_encoded(numbers):
            try:
                depth = self._decode(data)
            except InputError as error:
                unreadable_names.append(name)
                if len(unreadable_names) > max_unreadable:
                    raise InputError(f"{self.uri}: {name} is {error}. Copy or write the file again.") from None
                depth = np.zeros(self.size, np.float32)
            yield depth

        if unreadable_names:
            report_unread(f"{self.uri}: cannot decode {', '.join(unreadable_names)}, so the depth is unknown there")

    def _decode(self, data: bytes) -> np.ndarray:
        from ..video import exr  # imported late: listing the videos needs no image library

        channels = exr.read(data, max_values=_MAX_CHANNELS * math.prod(self.size))
        if "Z" not in channels or channels["Z"].shape != self.size:
            raise InputError(f"an image with the channels {', '.join(channels)}, expected Z at full resolution")
        return clear_unknown_depth(channels["Z"], far=self._far) * self._unit

    def _parse_size(self, data: bytes) -> Size | None:
        from ..video import exr

        try:
            return exr.read_size(data)
        except InputError:
            return None


class MaskZip(_ImageZip):
    """Reads the instance masks of one video from ViPE's zip of PNG images."""

    _SUFFIX = "png"

    def read(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        """Yields the instance ID maps of these frames. Raises InputError if an image is not a grayscale PNG."""
        import cv2

        for name, data in self._read_encoded(numbers):
            is_png = self._parse_size(data) is not None
            mask = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_UNCHANGED) if is_png else None
            if mask is None or mask.ndim != 2:
                raise InputError(
                    f"{self.uri}: {name} is damaged or has colors, expected a grayscale PNG of instance IDs"
                )
            yield mask.astype(np.int32)

    def _parse_size(self, data: bytes) -> Size | None:
        if not data.startswith(_PNG_START) or len(data) < _PNG_SIZE.size:
            return None
        width, height = _PNG_SIZE.unpack_from(data)
        return height, width
