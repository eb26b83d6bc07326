"""Adds lens metadata to test videos and photos, in the forms in which cameras write it."""

import struct
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import ExifTags, Image

POSITION = "48.858370"
SERIAL_NUMBER = "C3351324500001"


def box(kind: bytes, *parts: bytes) -> bytes:
    return struct.pack(">I", 8 + sum(map(len, parts))) + kind + b"".join(parts)


def add_box(path: Path, parents: Sequence[bytes], added: bytes) -> None:
    """Appends a box to the last box at this path. `moov` must be at the end of the file, so that no frame moves."""
    data = bytearray(path.read_bytes())
    start = 0
    for kind in parents:
        start = data.rindex(kind, start) - 4
        (size,) = struct.unpack_from(">I", data, start)
        struct.pack_into(">I", data, start, size + len(added))
        end = start + size
    path.write_bytes(data[:end] + added + data[end:])


def add_iphone_tag(path: Path, mm: bytes, parents: Sequence[bytes] = (b"moov", b"trak"), version: bytes = b"") -> None:
    tags = {b"lens_model": b"a back camera 6.765mm f/1.78", b"focal_length.35mm_equivalent": mm}
    names = (box(b"mdta", b"com.apple.quicktime.camera." + name) for name in tags)
    values = (box(n.to_bytes(4), box(b"data", b"\0\0\0\1", bytes(4), text)) for n, text in enumerate(tags.values(), 1))
    keys = box(b"keys", struct.pack(">II", 0, len(tags)), *names)
    handler = box(b"hdlr", bytes(8), b"mdta", bytes(14))
    add_box(path, parents, box(b"meta", version, handler, keys, box(b"ilst", *values)))


def add_spatial_tag(path: Path, degrees: float, projection: bytes = b"rect") -> None:
    """Adds a field of view to an HEVC video whose sample description is `hev1`, as FFmpeg writes it."""
    path.write_bytes(path.read_bytes().replace(b"hev1", b"hvc1"))
    views = box(b"vexu", box(b"proj", box(b"prji", bytes(4), projection)))
    parents = b"moov", b"trak", b"mdia", b"minf", b"stbl", b"stsd", b"hvc1"
    add_box(path, parents, views + box(b"hfov", struct.pack(">I", round(1000 * degrees))))


def add_gopro_tags(path: Path, mode: bytes, degrees: float | None = None, missing_bytes: int = 0) -> None:
    def entry(key: bytes, value_type: bytes, value: bytes) -> bytes:
        return key + value_type + struct.pack(">BH", 1, len(value)) + value + bytes(-len(value) % 4)

    lens = entry(b"VFOV", b"c", mode) + (b"" if degrees is None else entry(b"ZFOV", b"f", struct.pack(">f", degrees)))
    header = entry(b"DEVC", b"\0", entry(b"CASN", b"c", SERIAL_NUMBER.encode())) + entry(b"DEVC", b"\0", lens)
    add_box(path, (b"moov", b"udta"), box(b"GPMF", header[: len(header) - missing_bytes]))


def dji_subtitles(focal_lengths: Iterable[object], fps: float = 24, digital_zoom: str = "10000") -> str:
    """Returns one subtitle for each frame, for a video of less than a minute."""
    cues = []
    for number, focal in enumerate(focal_lengths):
        times = " --> ".join(f"00:00:{frame / fps:06.3f}".replace(".", ",") for frame in (number, number + 1))
        values = f"[iso : 100] [focal_len : {focal}] [dzoom_ratio: {digital_zoom}, delta:0] [latitude: {POSITION}]"
        cues.append(f'{number + 1}\n{times}\n<font size="36">FrameCnt : {number + 1}\n{values} </font>\n\n')
    return "".join(cues)


def write_photo(path: Path, rgb: np.ndarray, **tags: Any) -> None:
    """Writes a photo with EXIF tags, which are named as in Pillow."""
    exif = Image.Exif()
    exif[ExifTags.IFD.Exif] = {}
    for name, value in {"BodySerialNumber": SERIAL_NUMBER, **tags}.items():
        directory = exif if name in ("Orientation", "Software") else exif[ExifTags.IFD.Exif]
        directory[ExifTags.Base[name]] = value
    path.parent.mkdir(exist_ok=True)
    Image.fromarray(rgb).save(path, exif=exif.tobytes())
