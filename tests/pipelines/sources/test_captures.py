"""Folders of depth and masks are no footage, and those of a capture belong to it."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from pipelines.sources import captures
from shared.video import frame_folder
from tests.support.miniatures import capture, drawing

CLIP = drawing.true("lateral").clip
RGB, MILLIMETERS = CLIP.rgb, (CLIP.depth.z * 1000).astype(np.uint16)
BYTES = (CLIP.depth.z / CLIP.depth.z.max() * 255).astype(np.uint8)
MASKS = CLIP.motion.dynamic * np.uint8(255)


def write(root: Path, name: str, images: np.ndarray) -> str:
    for number, image in enumerate(images):
        drawing.image(root / name.format(number), image)
    return str((root / name).parent)


@pytest.mark.parametrize(
    ("name", "images", "expected"),
    [
        ("rgb/{}.png", RGB, True),
        ("masks/{}.png", RGB, True),  # a film about masks
        ("night/{}.png", RGB[..., 1] // 8, True),
        ("raw/{}.png", RGB.astype(np.uint16) << 8, True),
        ("a/{}.png", MILLIMETERS, False),
        ("depth/{}.png", BYTES, False),
        ("a/depth_{}.png", np.stack([cv2.applyColorMap(z, cv2.COLORMAP_TURBO) for z in BYTES]), False),
        ("a/{}.png", MASKS, False),
        ("a/{}.png", MASKS[..., None] * np.array([1, 0, 0], np.uint8), False),
        ("masks/{}.jpg", MASKS, False),
    ],
)
def test_labels_are_told_from_footage(tmp_path: Path, name: str, images: np.ndarray, expected: bool) -> None:
    assert captures.is_footage(write(tmp_path, name, images)) == expected


def test_depth_beside_the_frames_is_no_frame(tmp_path: Path) -> None:
    write(tmp_path, "frame-{}.depth.png", MILLIMETERS)
    folder = write(tmp_path, "frame-{}.color.png", RGB)
    assert captures.is_footage(folder)
    assert list(frame_folder.list_frames(folder)) == [f"frame-{number}.color.png" for number in range(len(RGB))]


def test_the_folders_of_a_capture_give_one_entry(tmp_path: Path) -> None:
    capture.write(tmp_path / "room")
    entry = captures.find_capture(f"{tmp_path}/room/rgb", str(tmp_path))
    assert (entry.uri, entry.dataset) == (f"{tmp_path}/room", "capture")
    assert captures.find_capture(f"{tmp_path}/room/depth", str(tmp_path)) == entry
    assert captures.find_capture(f"{tmp_path}/room/rgb", f"{tmp_path}/room/rgb") is None
    assert captures.find_capture(write(tmp_path, "other/{}.png", RGB), str(tmp_path)) is None
