"""Input beyond a limit is refused from its header or its value, and the nearest ordinary input is accepted."""

import io
import struct
import zlib
from collections.abc import Callable
from pathlib import Path

import cv2
import numpy as np
import pytest
from PIL import Image

from worldreel.annotate.datasets import reading
from worldreel.annotate.datasets.dataset import scene_numbers
from worldreel.annotate.datasets.readers.capture_orientation import decode_stored_pixels
from worldreel.pipelines import recipes
from worldreel.pipelines.sources import columns
from worldreel.shared import tables, video
from worldreel.shared.config import yaml_text
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.shared.video import frame_folder, image_header, photo

READERS: dict[str, Callable[[str], np.ndarray]] = {
    "frame": frame_folder.read_image,
    "photo": photo.read,
    "dataset color": reading.read_rgb,
    "dataset depth": reading.read_pixels,
    "instance IDs": reading.read_instance_ids,
    "capture": lambda uri: decode_stored_pixels(Path(uri).read_bytes(), uri)[0],
    "stored image": lambda uri: codecs.decode_image(Path(uri).read_bytes()),
}


def png_header(width: int, height: int) -> bytes:
    """Returns a PNG without pixels, whose size can therefore be known only from its header."""

    def chunk(name: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))

    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0))
    return b"\x89PNG\r\n\x1a\n" + header + chunk(b"IDAT", b"") + chunk(b"IEND", b"")


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_every_image_reader_refuses_a_huge_or_thin_image_from_its_header(read: Callable, tmp_path: Path) -> None:
    path = tmp_path / "0.png"
    for size, reason in {(20000, 20000): "too large", (60000, 2): "too thin", (2, 201): "too thin"}.items():
        path.write_bytes(png_header(*size))
        with pytest.raises(InputError, match=reason):
            read(str(path))

    Image.new("RGB", (200, 2)).save(path)
    assert read(str(path)).shape[:2] == (2, 200)


def test_photographs_of_large_cameras_are_within_the_limits() -> None:
    image_header.check_size(png_header(9504, 6336), "a frame of 61 million pixels")
    with pytest.raises(InputError, match="cannot be decoded"):  # its size has passed
        reading.decode_rgb(png_header(16320, 12240), "a capture of 200 million pixels")


@pytest.mark.parametrize("suffix", [*frame_folder.SUFFIXES, "float.tif", "big.tif"])
def test_size_is_read_from_the_header_of_every_format_of_frames(suffix: str) -> None:
    if suffix == "big.tif":
        Image.new("RGB", (30, 20)).save(file := io.BytesIO(), "TIFF", big_tiff=True)
        data = file.getvalue()
    else:
        pixels = np.zeros((20, 30, 3), np.float32 if suffix == "float.tif" else np.uint8)
        data = cv2.imencode(suffix, pixels)[1].tobytes()

    image_header.check_size(data, "image", max_pixels=600)
    with pytest.raises(InputError, match="image: too large at 30 x 20"):
        image_header.check_size(data, "image", max_pixels=599)


def test_thin_frames_of_an_npz_or_a_stored_video_are_refused(tmp_path: Path) -> None:
    thin, ordinary = (np.zeros((2, 16, width, 3), np.uint8) for width in (1616, 1600))
    np.savez(tmp_path / "thin.npz", video=thin)
    np.savez(tmp_path / "ordinary.npz", video=ordinary)

    with pytest.raises(InputError, match=r"thin\.npz: too thin"):
        video.probe(str(tmp_path / "thin.npz"))
    with pytest.raises(InputError, match="too thin"):
        codecs.decode_rgb(codecs.encode_rgb(thin, 8.0))
    assert video.probe(str(tmp_path / "ordinary.npz")).width == 1600
    assert codecs.decode_rgb(codecs.encode_rgb(ordinary, 8.0)).shape == ordinary.shape


@pytest.mark.parametrize("name", ["2024-12-05", "2024-13-45"])
def test_file_name_that_looks_like_a_date_is_text(name: str) -> None:
    assert yaml_text.parse_yaml(f"drop_list: {name}", "recipe.yaml") == {"drop_list": name}


@pytest.mark.parametrize(
    "text", ["9" * 5000, "0x" + "f" * 5000, "!!bool x", "!!timestamp x"], ids=lambda text: text[:9]
)
def test_value_that_yaml_cannot_convert_is_refused(text: str) -> None:
    with pytest.raises(InputError, match="too many digits"):
        recipes.curate_recipe("default", [f"min_frames={text}"])


@pytest.mark.parametrize(
    ("column", "beyond", "ordinary"), [("fx", "1e308", "50000"), ("fps", "1e300", "960"), ("fps", "1e-300", "0.01")]
)
def test_number_in_a_list_has_a_limit(column: str, beyond: str, ordinary: str, tmp_path: Path) -> None:
    (tmp_path / "list.csv").write_text(f"video,{column}\na.mp4,{beyond}\nb.mp4,{ordinary}\n")
    bad_row, good_row = tables.rows(str(tmp_path / "list.csv"), ["video"])
    read = columns.read_fps if column == "fps" else columns.read_camera

    with pytest.raises(InputError, match=rf"list\.csv.*{column} is 1e"):
        read(bad_row, columns.columns_of(bad_row))
    assert read(good_row, columns.columns_of(good_row))


def test_number_of_synthetic_scenes_has_a_limit() -> None:
    for text in ("99999999999999", "5-99999999999999", "9" * 5000):
        with pytest.raises(InputError, match="expected"):
            scene_numbers("rooms", text)
    assert len(scene_numbers("rooms", "1000000")) == 1_000_000
    assert len(scene_numbers("rooms", "900000000000-900000000009")) == 10
