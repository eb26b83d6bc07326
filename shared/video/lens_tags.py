"""Reads the lens that a video states: in the header of an MP4 or MOV file, in DJI's subtitles, or in EXIF.

Only the lens is read, and never a position or a serial number. A tag of 0 means that the lens is unknown.
"""

import math
import os
import re
import struct
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from typing import Any, Literal

from .. import files, limits, tables
from ..errors import NotFound, StorageError, report_unread
from .metadata import Video
from .mp4_boxes import Box

PHOTO_SIGMA = 0.03
"""The relative error of a photo's tag, which is rounded, and ignores that focusing changes the focal length."""
ANGLE_SIGMA = 0.06
"""The same for a video's stated angle. It includes the crop, but lenses follow their ideal models only roughly."""
VIDEO_SIGMA = 0.12
"""The same for a video's 35 mm equivalent, because each video mode crops the sensor differently."""
GOPRO_WIDE_DISTORTION = (0.055, 0.0, 0.0, 0.0)
"""The fisheye coefficients that fit the curve which a HERO11 states for its mode Wide."""

_PHONE_CROP = 1.1
_DRONE_CROP = 1.055
"""How much a video usually crops the sensor's width. In 16:9, its 35 mm equivalent is 1.2 and 1.15 times the tag."""
_MAX_CROP_FACTOR = 12
"""The largest ratio of a 35 mm equivalent to the real focal length. A phone's front camera comes close to it."""
_FILM_DIAGONAL_MM = 43.27
_HEADER_BYTES = 1 << 14
_APPLE_KEY = b"com.apple.quicktime.camera.focal_length.35mm_equivalent"
_EXIF_UNITS_PER_MM = {2: 1 / 25.4, 3: 0.1, 4: 1.0}
_CUE_START = re.compile(r"(\d{1,3}):(\d\d?):(\d\d?[,.]\d{1,9}) *-->")
_DJI_FOCAL = re.compile(r"\[focal_len *:([^\]\n]{0,99})\]")
_DJI_DIGITAL_ZOOM = re.compile(r"dzoom_ratio *: *(?![ 0]|1(0000|\.0+)?[,\] ])")
"""Matches any ratio but 1, which some drones write as 10000. The focal length may or may not include that zoom."""


@dataclass(frozen=True, kw_only=True)
class StatedLens:
    """A lens as a file states it, independent of the size of the frames."""

    focal: float = 0.0
    """The focal length divided by the length of `side` in the upright picture. It is 0 if the file gives none."""
    side: Literal["diagonal", "width", "height", "sensor"] = "diagonal"
    """`sensor` is the diagonal of the smallest 4:3 sensor that holds the picture."""
    rel_sigma: float = ANGLE_SIGMA
    projection: Literal["pinhole", "fisheye", "other"] | None = None
    """None if the file does not say. A fisheye is GoPro's Wide, and "other" is a wide lens that we do not model."""
    may_zoom: bool = False
    """Whether the lens is stated once, although the camera can zoom while it records."""


def read_header(video: Video) -> StatedLens | None:
    """Reads the lens of an iPhone video, a spatial video or a GoPro video."""
    if video.mp4_track is not None:
        with _ignoring_damage(video.uri), files.open_input(video.uri, _HEADER_BYTES) as file:
            movie = next(Box(file, b"", 0, file.seek(0, os.SEEK_END)).find(b"moov"))
            track = list(movie.find(b"trak"))[video.mp4_track]
            return _read_spatial(track, video.rotation) or _read_apple(track, movie) or _read_gopro(movie)
    return None


def read_subtitles(uri: str) -> list[tuple[float, StatedLens | None]]:
    """Reads the start in seconds and the lens of each subtitle that a DJI drone has written beside a video."""
    stem = os.path.splitext(uri)[0]
    candidates = () if files.is_web(uri) or files.split_member(uri) else (f"{stem}.SRT", f"{stem}.srt")
    for subtitles in filter(_is_readable, candidates):
        is_optional = not files.is_remote(uri)  # a bucket may answer again later
        with _ignoring_damage(subtitles, is_optional=is_optional), files.open_input(subtitles, _HEADER_BYTES) as file:
            if _DJI_FOCAL.search(tables.decode_leniently(file.read(_HEADER_BYTES))):
                if (size := file.seek(0, os.SEEK_END)) > limits.MAX_SUBTITLE_BYTES:
                    raise ValueError(f"the file has {size:,} bytes, expected at most {limits.MAX_SUBTITLE_BYTES:,}")
                file.seek(0)
                return list(_parse_cues(tables.decode_leniently(file.read())))
    return []


def read_photo(folder: str, name: str) -> StatedLens | None:
    """Reads the lens from a photo's EXIF. Warnings name the folder, so that they are not repeated for each photo."""
    from PIL import ExifTags, Image, UnidentifiedImageError

    uri = files.join(folder, name)
    with _ignoring_damage(folder), suppress(UnidentifiedImageError), files.open_input(uri, _HEADER_BYTES) as file:
        with warnings.catch_warnings(action="error"):  # Pillow only warns about damaged EXIF
            warnings.simplefilter("ignore", Image.DecompressionBombWarning)
            image = Image.open(file)
            exif = image.getexif() if image.format == "TIFF" else Image.Exif()
            if "exif" in image.info:  # `getexif` would decode a whole PNG, and hide damage in a JPEG
                exif.load(image.info["exif"])
            tags = {ExifTags.TAGS.get(key): tag for key, tag in {**exif, **exif.get_ifd(ExifTags.IFD.Exif)}.items()}
        return _convert_exif(tags, image.size)
    return None


def _is_readable(uri: str) -> bool:
    with suppress(StorageError):  # a bucket that may not be listed denies the lookup of a missing file
        return files.exists(uri)
    return False


@contextmanager
def _ignoring_damage(uri: str, *, is_optional: bool = False) -> Iterator[None]:
    """Turns an error in reading a lens into a warning, because a video can be labeled without its tags."""
    try:
        yield
    except Exception as error:  # Pillow raises errors of many kinds, and a tag can have any type
        if isinstance(error, NotFound | StorageError) and not is_optional:
            raise  # this says nothing about the tag, and the video must be tried again
        reason = "it is cut off" if isinstance(error, struct.error) else str(error).strip(" .")
        report_unread(f"{uri}: its lens metadata is ignored ({reason}). You can give a calibration in a video list.")


def _check(value: Any, name: str, low: float, high: float) -> float:
    """Converts a tag to a number. Raises ValueError unless it is 0 or lies between `low` and `high`."""
    try:
        number = float(value)
    except ValueError:
        raise ValueError(f"the {name} is not a number") from None  # the text might be a position
    if number and not low <= number <= high:
        raise ValueError(f"the {name} is {number:g}, expected {low:g} to {high:g}")
    return number


def _from_35mm(value: Any, crop: float = 1.0, steps_per_mm: int = 1, **fields: Any) -> StatedLens | None:
    """Converts a 35 mm equivalent, which describes the whole sensor. `fields` are those of the resulting lens."""
    steps = _check(value, "35 mm equivalent focal length", 8 * steps_per_mm, 1500 * steps_per_mm)
    lens = StatedLens(focal=crop * steps / steps_per_mm / _FILM_DIAGONAL_MM, side="sensor", rel_sigma=VIDEO_SIGMA)
    return replace(lens, **fields) if steps else None


def _pinhole_focal(degrees: Any) -> float:
    angle = math.radians(_check(degrees, "field of view in degrees", 5, 150))
    return angle and 0.5 / math.tan(angle / 2)


def _read_spatial(track: Box, rotation: int) -> StatedLens | None:
    """Reads the field of view of a spatial video, which spans the width of its frames before they are rotated."""
    for description in track.find(b"mdia", b"minf", b"stbl", b"stsd", b"hvc1"):
        if any(box.read()[4:] != b"rect" for box in description.find(b"vexu", b"proj", b"prji")):
            return StatedLens(projection="other")
        for box in description.find(b"hfov"):
            focal = _pinhole_focal(struct.unpack(">I", box.read())[0] / 1000)
            return StatedLens(focal=focal, side="height" if rotation % 180 else "width") if focal else None
    return None


def _read_apple(track: Box, movie: Box) -> StatedLens | None:
    """Reads an iPhone's focal length. The box `keys` names the tags, and `ilst` has their values by number."""
    for meta in (*track.find(b"meta"), *movie.find(b"meta"), *movie.find(b"udta", b"meta")):
        for number, key in enumerate(meta.find(b"keys", None), 1):
            if key.read(len(_APPLE_KEY) + 1) == _APPLE_KEY:
                for box in meta.find(b"ilst", number.to_bytes(4), b"data"):
                    return _from_35mm(box.read()[8:].removesuffix(b"mm"), _PHONE_CROP, may_zoom=True)
    return None


def _read_gopro(movie: Box) -> StatedLens | None:
    """Reads a GoPro's lens mode and its diagonal field of view."""
    tags = _parse_gpmf(next((box.read() for box in movie.find(b"udta", b"GPMF")), b""))
    mode = tags.get(b"VFOV", b"")[:1]
    (degrees,) = struct.unpack(">f", tags.get(b"ZFOV", bytes(4)))
    if mode in (b"", b"\0", b"N"):  # Narrow has little distortion, and is a pinhole only on some models
        return None
    if mode == b"L":
        return StatedLens(focal=_pinhole_focal(degrees), projection="pinhole")
    if mode == b"W" and _check(degrees, "field of view in degrees", 50, 190):
        corner = math.radians(degrees) / 2
        return StatedLens(focal=0.5 / (corner + GOPRO_WIDE_DISTORTION[0] * corner**3), projection="fisheye")
    return StatedLens(projection="other")


def _parse_gpmf(data: bytes) -> dict[bytes, bytes]:
    """Returns the first value of each key in GoPro's metadata format, including those of nested entries."""
    tags = {}
    position = 0
    while position + 8 <= len(data):
        key, value_type, size, count = struct.unpack_from(">4sBBH", data, position)
        length = size * count if value_type else 0  # an entry of the type 0 contains the entries that follow
        tags.setdefault(key, struct.unpack_from(f"{length}s", data, position + 8)[0])
        position += 8 + math.ceil(length / 4) * 4
    return tags


def _parse_cues(text: str) -> Iterator[tuple[float, StatedLens | None]]:
    """Parses DJI's subtitles. A focal length without a decimal point is in tenths of a millimeter."""
    for times, following in pairwise(chain(_CUE_START.finditer(text), [None])):
        assert times is not None
        cue = text[times.end() : following.start() if following else None]
        if focal := _DJI_FOCAL.search(cue):
            lens = _from_35mm(focal[1], _DRONE_CROP, steps_per_mm=1 if "." in focal[1] else 10)
            start = 3600 * int(times[1]) + 60 * int(times[2]) + float(times[3].replace(",", "."))
            yield start, None if _DJI_DIGITAL_ZOOM.search(cue) else lens


def _convert_exif(tags: dict[Any, Any], size: tuple[int, int]) -> StatedLens | None:
    """Finds the lens in a photo's EXIF tags, which describe the photo as it was before any resizing."""
    original_size = float(tags.get("ExifImageWidth") or 0), float(tags.get("ExifImageHeight") or 0)
    mm = stated_mm = tags.get("FocalLengthIn35mmFilm", 0)
    if float(tags.get("DigitalZoomRatio") or 1) > 1.05:  # only some cameras include it in the focal length
        return None
    # A photo editor may write the new size of a photo, but leave the resolution of the sensor as it was.
    if not mm and "FocalPlaneXResolution" in tags and all(original_size) and "Software" not in tags:
        px_per_mm = tags["FocalPlaneXResolution"] * _EXIF_UNITS_PER_MM.get(tags.get("FocalPlaneResolutionUnit", 2), 0)
        mm = tags.get("FocalLength", 0) * px_per_mm / math.hypot(*original_size) * _FILM_DIAGONAL_MM

    aspect = max(size) / min(size)
    if mm and all(original_size) and not math.isclose(aspect, max(original_size) / min(original_size), rel_tol=0.02):
        raise ValueError("the photos were cropped after they were taken")
    real_mm = float(tags.get("FocalLength", 0))
    if real_mm and stated_mm > _MAX_CROP_FACTOR * real_mm:
        raise ValueError(f"its EXIF gives {stated_mm:g} mm as the equivalent of {real_mm:g} mm, which no camera has")

    # Sensors have shapes from 4:3 to 3:2, and a lens below 18 mm is often a fisheye.
    is_whole_sensor = 1.3 < aspect < 1.6
    rel_sigma = PHOTO_SIGMA if is_whole_sensor and stated_mm >= 18 else VIDEO_SIGMA
    return _from_35mm(mm, side="sensor" if stated_mm and not is_whole_sensor else "diagonal", rel_sigma=rel_sigma)
