"""The photographs of a capture are turned upright as their EXIF tags say, together with their depth and cameras."""

import json
from collections.abc import Sequence
from itertools import cycle
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageOps

from tests.support.miniatures import capture, drawing, imported
from worldreel.annotate.datasets.dataset import Frame
from worldreel.annotate.datasets.readers.capture import Capture
from worldreel.annotate.datasets.readers.capture_orientation import Orientation
from worldreel.pipelines.annotate.worker import create_clip_source
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.pipelines.sources import Entry
from worldreel.shared.clip import AnnotatedClip

ORIENTATION_TAG = 274
MIRRORING_VALUES = (2, 4, 5, 7)


def write_capture(folder: Path, values: Sequence[int], suffix: str = ".png", **camera: float) -> None:
    """Writes a tiny nerfstudio dataset, and tags its images with the EXIF orientations `values` in turn."""
    capture.write(folder)
    transforms = json.loads((folder / "transforms.json").read_text()) | camera
    for frame, value in zip(reversed(transforms["frames"]), cycle(values)):
        with Image.open(folder / frame["file_path"]) as untagged:
            image = untagged.copy()
        exif = Image.Exif()
        exif[ORIENTATION_TAG] = value
        (folder / frame["file_path"]).unlink()
        frame["file_path"] = frame["file_path"].replace(".png", suffix)
        image.save(folder / frame["file_path"], exif=exif)
    (folder / "transforms.json").write_text(json.dumps(transforms))


def turn_with_pillow(array: np.ndarray, value: int) -> np.ndarray:
    height, width = array.shape[:2]
    indices = Image.fromarray(np.arange(height * width, dtype=np.int32).reshape(height, width))
    indices.getexif()[ORIENTATION_TAG] = value
    return array.reshape(height * width, -1)[np.array(ImageOps.exif_transpose(indices))]


def read_frame(folder: Path, number: int) -> Frame:
    return Capture().open(str(folder)).frame(number)


def load_clip(folder: Path, **cut_options: tuple[str, ...]) -> AnnotatedClip:
    """Cuts and loads the capture as a worker of `annotate` does."""
    source = create_clip_source("capture", AnnotateRecipe(cut=imported.cut(8).changed(**cut_options)))
    cut_list = str(folder / f"cut-{len(list(folder.iterdir()))}")
    source.cut(Entry(uri=str(folder), dataset="capture"), cut_list, lambda span: True)
    return source.load(cut_list, 0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "suffix"), [*((value, ".png") for value in range(1, 10)), (6, ".jpg"), (8, ".webp"), (6, ".tif")]
)
def test_exif_rotation_preserves_the_color_and_world_point_of_each_pixel(
    value: int, suffix: str, tmp_path: Path
) -> None:
    camera = {"fl_x": 70, "fl_y": 85, "cx": 0.4 * drawing.WIDTH, "cy": 0.55 * drawing.HEIGHT, "k1": 0.1, "p1": 0.02}
    write_capture(tmp_path / "stored", [1], suffix, **camera)
    write_capture(tmp_path / "tagged", [value], suffix, **camera)
    stored = read_frame(tmp_path / "stored", 3)
    world_axes = (-1, 1, 1) if value in MIRRORING_VALUES else (1, 1, 1)

    upright = read_frame(tmp_path / "tagged", 3)

    np.testing.assert_array_equal(upright.rgb, turn_with_pillow(stored.rgb, value))
    np.testing.assert_allclose(upright.pointmap(), turn_with_pillow(stored.pointmap(), value) * world_axes, atol=1e-5)
    assert np.linalg.det(upright.world_from_cam) == pytest.approx(1)


@pytest.mark.parametrize("stray_value", [1, 5, 8])
def test_image_with_a_different_exif_orientation_gets_the_common_size_and_world_frame(
    stray_value: int, tmp_path: Path
) -> None:
    write_capture(tmp_path / "stored", [1])
    write_capture(tmp_path / "tagged", [6, 6, 6, 6, stray_value])
    stored = read_frame(tmp_path / "stored", 4)

    stray = read_frame(tmp_path / "tagged", 4)

    assert stray.rgb.shape[:2] == (drawing.WIDTH, drawing.HEIGHT)
    np.testing.assert_allclose(stray.world_from_cam[:, 2:], stored.world_from_cam[:, 2:])


def test_exif_rotation_skips_a_camera_that_was_calibrated_on_the_upright_image(tmp_path: Path) -> None:
    truth = capture.write(tmp_path)
    exif = Image.Exif()
    exif[ORIENTATION_TAG] = 6
    for number, rgb in enumerate(truth.clip.rgb, 8):
        Image.fromarray(np.rot90(rgb)).save(tmp_path / f"rgb/{number}.png", exif=exif)

    clip = load_clip(tmp_path)

    np.testing.assert_array_equal(clip.rgb, truth.clip.rgb)
    assert imported.point_error_mm(clip, truth) < 1


def test_exif_rotation_changes_the_clip_id_so_that_old_labels_are_not_reused(tmp_path: Path) -> None:
    write_capture(tmp_path, [1])
    stored = load_clip(tmp_path)
    write_capture(tmp_path, [3])

    assert load_clip(tmp_path).id != stored.id


@pytest.mark.parametrize("options", [{"rules_off": ("upright",)}, {"rules": 3}])
def test_exif_orientation_is_ignored_if_the_rule_upright_is_off(options: dict, tmp_path: Path) -> None:
    write_capture(tmp_path, [1])
    stored = load_clip(tmp_path)
    write_capture(tmp_path, [6])

    clip = load_clip(tmp_path, **options)

    assert clip.id == stored.id
    np.testing.assert_array_equal(clip.rgb, stored.rgb)


@pytest.mark.parametrize("swaps_axes", [False, True])
def test_rotating_a_frame_keeps_an_off_center_principal_point_on_its_pixel(swaps_axes: bool) -> None:
    rgb = np.zeros((6, 10, 3), np.uint8)
    rgb[1, 2] = 255
    frame = Frame(rgb=rgb, z=None, intrinsics=np.array((20, 20, 2.5, 1.5)), world_from_cam=np.eye(4))

    turned = Orientation(swaps_axes=swaps_axes, flips_x=True, flips_y=True).turn_frame(frame)

    column, row = turned.intrinsics[2:].astype(int)

    assert turned.rgb[row, column].all()
