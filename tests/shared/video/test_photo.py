import struct
import zlib
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from PIL import Image, ImageCms

from tests.support import videos
from worldreel.shared.errors import InputError
from worldreel.shared.video import photo

IMAGE = videos.pattern(3, 24, 32)


def test_png_is_read_losslessly(tmp_path: Path) -> None:
    Image.fromarray(IMAGE).save(tmp_path / "x.png")
    assert np.array_equal(photo.read(str(tmp_path / "x.png")), IMAGE)


def test_exif_orientation_is_applied(tmp_path: Path) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6  # rotate by 90 degrees clockwise
    Image.fromarray(IMAGE).save(tmp_path / "x.png", exif=exif)
    assert np.array_equal(photo.read(str(tmp_path / "x.png")), np.rot90(IMAGE, -1))


def test_heic_photo_is_decoded_and_rotated_upright(tmp_path: Path) -> None:
    from pillow_heif import from_pillow

    colors = np.zeros((64, 96, 3), np.uint8)
    colors[:, :48] = (200, 40, 40)
    colors[:, 48:] = (40, 60, 200)
    exif = Image.Exif()
    exif[0x0112] = 6  # rotate by 90 degrees clockwise
    from_pillow(Image.fromarray(colors)).save(tmp_path / "x.HEIC", quality=95, exif=exif.tobytes())

    assert np.abs(photo.read(str(tmp_path / "x.HEIC")).astype(int) - np.rot90(colors, -1)).mean() < 3


@pytest.mark.parametrize(
    ("image", "options", "color"),
    [
        (Image.new("RGBA", (8, 8), (200, 0, 0, 0)), {}, (255, 255, 255)),
        (Image.new("RGBA", (8, 8), (200, 0, 0, 51)), {}, (244, 204, 204)),
        (Image.new("L", (8, 8), 90).convert("P"), {"transparency": 90}, (255, 255, 255)),
        (Image.new("1", (8, 8), 1), {}, (255, 255, 255)),
        (Image.new("LA", (8, 8), (90, 255)), {}, (90, 90, 90)),
        (Image.fromarray(np.full((8, 8), 100 * 257, np.uint16)), {}, (100, 100, 100)),
    ],
)
def test_png_of_any_mode_is_converted_to_rgb_on_a_white_background(
    image: Image.Image, options: dict[str, Any], color: tuple[int, ...], tmp_path: Path
) -> None:
    image.save(tmp_path / "x.png", **options)
    assert np.abs(photo.read(str(tmp_path / "x.png")).astype(int) - color).max() <= 1


def test_cmyk_is_read(tmp_path: Path) -> None:
    Image.new("CMYK", (8, 8), (0, 255, 255, 0)).save(tmp_path / "x.jpg", quality=95)
    assert np.abs(photo.read(str(tmp_path / "x.jpg")).astype(int) - (255, 0, 0)).max() <= 3


@pytest.mark.parametrize("mode", ["RGB", "RGBA", "P"])
def test_icc_profile_is_applied_unless_it_is_invalid(mode: str, tmp_path: Path) -> None:
    image = Image.fromarray(IMAGE).convert(mode)
    colors = np.array(image.convert("RGB"))
    srgb = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes()
    swapped = srgb.replace(b"rXYZ", b"....").replace(b"gXYZ", b"rXYZ").replace(b"....", b"gXYZ")
    swapped = swapped.replace("sRGB".encode("utf-16-be"), "swap".encode("utf-16-be"))

    for profile, expected in ((swapped, colors[..., [1, 0, 2]]), (srgb, colors), (b"no profile", colors)):
        image.save(tmp_path / "x.png", icc_profile=profile)
        assert np.abs(photo.read(str(tmp_path / "x.png")).astype(int) - expected).max() <= 1


def test_oversized_invalid_truncated_and_missing_images_are_rejected_with_the_reason(tmp_path: Path) -> None:
    def chunk(name: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))

    header = chunk(b"IHDR", struct.pack(">IIBBBBB", 30000, 30000, 8, 2, 0, 0, 0))
    (tmp_path / "big.png").write_bytes(b"\x89PNG\r\n\x1a\n" + header + chunk(b"IDAT", b"") + chunk(b"IEND", b""))
    (tmp_path / "text.png").write_text("hello")
    Image.fromarray(IMAGE).save(tmp_path / "whole.png")
    (tmp_path / "torn.png").write_bytes((tmp_path / "whole.png").read_bytes()[:300])

    for name, reason in {"big": "too large", "text": "not an image", "torn": "not an image", "none": "no such"}.items():
        with pytest.raises(InputError, match=rf"{name}.png: {reason}.*expected"):
            photo.read(str(tmp_path / f"{name}.png"))


@pytest.mark.parametrize(("black", "white"), [(0, 1), (-1, 1), (0, 255), (0, 65535)])
@pytest.mark.parametrize("channels", [[0], [2, 1, 0]])
def test_float_tiff_is_scaled_by_its_detected_value_range(
    tmp_path: Path, black: int, white: int, channels: list[int]
) -> None:
    values = (black + IMAGE[..., channels] / 255 * (white - black)).astype(np.float32)
    cv2.imwrite(str(tmp_path / "x.tif"), values, (cv2.IMWRITE_TIFF_COMPRESSION, 1))
    assert (photo.read(str(tmp_path / "x.tif")) == IMAGE[..., channels[::-1]]).all()
