"""Numbered stills are named and left out; numbered frames are a video."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support.miniatures import drawing
from worldreel.pipelines import sources

TEXTURE = np.random.default_rng(0).integers(0, 256, (48, 80, 3), dtype=np.uint8)
NUMBERS = range(6)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A video, and numbered images in `images`."""
    (tmp_path / "walk.mp4").touch()
    for number in NUMBERS:
        drawing.image(tmp_path / "images" / f"{number}.png", TEXTURE[:, number : number + 64])
    return tmp_path


def listed(root: Path, texts: dict[str, str]) -> dict[str, str]:
    """Adds files, and returns the caption of each entry by its name."""
    for name, text in texts.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)
    return {Path(entry.uri).name: entry.caption for entry in sources.entries(str(root))}


@pytest.mark.parametrize(
    ("texts", "reason"),
    [
        ({"videos.txt": "walk.mp4", "prompts.txt": "A walk"}, "not named in videos.txt"),
        ({f"videos/{number}.mp4": "" for number in NUMBERS}, "stills, each named like a video"),
        (
            {"metadata.csv": "file_name,text\nimages/0.png,A cat\n"},
            "still images, because the folder's metadata has a separate row",
        ),
    ],
)
def test_folder_of_still_images_is_skipped_with_the_reason(
    texts: dict[str, str], reason: str, root: Path, caplog
) -> None:
    assert not {"images", "0.png"} & set(listed(root, texts))
    assert f"({root}/images): {reason}" in caplog.text


def test_loosely_similar_images_are_read_as_a_video_unless_each_has_a_caption(root: Path, caplog) -> None:
    studio = np.random.default_rng(9).integers(0, 128, (6, 8, 3), np.uint8)
    for number in NUMBERS:
        subject = np.random.default_rng(number).integers(0, 128, (6, 8, 3), np.uint8)
        drawing.image(root / "images" / f"{number}.png", cv2.resize(studio + subject, (64, 48)))

    assert "images" in listed(root, {})
    assert "images" not in listed(root, {f"images/{number}.txt": f"photo {number}" for number in NUMBERS})
    assert f"({root}/images): stills with a caption each" in caplog.text


def test_images_of_many_sizes_are_stills(root: Path) -> None:
    for number in NUMBERS:
        drawing.image(root / "images" / f"{number}.png", TEXTURE[number:])
    assert set(listed(root, {})) == {"walk.mp4"}


@pytest.mark.parametrize(
    ("scenes", "contrast", "is_video"),
    [((0, 1, 2, 3, 4, 5), 256, False), ((0, 0, 1, 1, 2, 2), 256, True), ((0, 1, 2, 3, 4, 5), 16, True)],
    ids=["photographs", "a film with cuts", "noise at night"],
)
def test_folder_of_unrelated_photos_is_skipped_but_frames_with_cuts_or_noise_are_kept(
    scenes, contrast: int, is_video: bool, root: Path, caplog
) -> None:
    for number, scene in enumerate(scenes):
        colors = np.random.default_rng(scene).integers(0, contrast, (6, 8, 3), np.uint8)
        drawing.image(root / "images" / f"{number}.png", cv2.resize(colors, (64, 48)))

    assert ("images" in listed(root, {})) == is_video
    assert ("stills of unrelated scenes" in caplog.text) != is_video


@pytest.mark.parametrize(
    "texts",
    [
        {f"images/{number}.txt": "Car 0.00 0 1.85 387.63 181.54" for number in NUMBERS},
        {f"images/{number}.txt": "cyclist" for number in NUMBERS},
        {"images.txt": "0.0 images/0.png\n0.1 images/1.png\n"},
        {"videos/1.mp4": ""},
    ],
)
def test_frame_folder_is_read_as_an_uncaptioned_video_despite_annotation_files_or_nearby_videos(
    texts: dict[str, str], root: Path, caplog
) -> None:
    assert listed(root, texts)["images"] == ""
    assert f"The numbered images in {root}/images are read as video frames." in caplog.text


def test_four_images_of_four_sizes_are_stills(root: Path) -> None:
    for number in range(4):
        drawing.image(root / "few" / f"{number}.png", TEXTURE[number:])
    assert "few" not in listed(root, {})


def test_the_frames_of_two_cameras_in_one_folder_are_not_called_stills(root: Path) -> None:
    colors = cv2.resize(TEXTURE[:6, :8], (64, 48))
    for number in NUMBERS:
        drawing.image(root / "rig" / f"{number}_front.png", colors)
        drawing.image(root / "rig" / f"{number}_rear.png", 255 - colors)
    assert "rig" in listed(root, {})


@pytest.mark.parametrize(("text", "is_warned"), [("The hall, seen from door {}", True), ("0.5 {} 2", False)])
def test_frame_folder_with_a_caption_for_each_image_is_read_as_a_video_with_a_warning(
    text: str, is_warned: bool, root: Path, caplog
) -> None:
    assert "images" in listed(root, {f"images/{number}.txt": text.format(number) for number in NUMBERS})
    (announcement,) = (record for record in caplog.records if "read as video frames" in record.message)
    assert (
        ("leave them out of the source" in announcement.message) == (announcement.levelname == "WARNING") == is_warned
    )
