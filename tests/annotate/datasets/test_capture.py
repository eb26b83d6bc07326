"""Captures are read with their cameras and depth, also those that worldreel exported."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pycolmap
import pytest

from annotate.datasets.readers.capture import Capture
from shared import shards
from shared.errors import InputError
from tests.support import shot
from tests.support.command import worldreel
from tests.support.miniatures import capture, drawing, imported


def edit(root: Path, change: Callable[[dict[str, Any]], object]) -> None:
    content = json.loads((root / "transforms.json").read_text())
    change(content)
    (root / "transforms.json").write_text(json.dumps(content))


def test_transforms_give_cameras_and_depth_in_the_order_of_the_images(tmp_path: Path) -> None:
    true = capture.write(tmp_path / "room")
    (tmp_path / "room.txt").write_text("a room\n")
    clip = imported.clip(Capture(), tmp_path, 8)
    assert (clip.rgb == true.clip.rgb).all()
    assert imported.pose_error(clip, true) < 1e-9
    assert imported.point_error_mm(clip, true) < 1
    assert clip.caption == "a room"
    assert imported.clip(Capture(depth=False), tmp_path, 8).depth is None


def test_the_dialect_of_blender_and_smaller_depth(tmp_path: Path) -> None:
    true = capture.write(tmp_path)

    def as_blender(content: dict[str, Any]) -> None:
        content["camera_angle_x"] = 2 * np.arctan(content["w"] / 2 / content["fl_x"])
        for name in ("fl_x", "fl_y", "cx", "cy", "w", "h"):
            del content[name]
        for t, frame in enumerate(content["frames"][::-1]):
            frame.update(file_path=f".\\rgb\\{t + 8}", depth_file_path=f"{t}.npy")
            np.save(tmp_path / f"{t}.npy", true.z[t, ::2, ::2])

    edit(tmp_path, as_blender)
    frame = imported.only_scene(Capture(), tmp_path).frame(2)
    assert frame.intrinsics == pytest.approx(true.clip.cameras.intrinsics[2])
    assert (frame.z[::2, ::2] == true.z[2, ::2, ::2]).all()


def test_distorted_images_become_those_of_a_pinhole(tmp_path: Path) -> None:
    true = capture.write(tmp_path)
    edit(tmp_path, lambda content: content.update(k1=-0.2))
    point = np.array([[0.35, 0.25, 1.0]])
    at = cv2.projectPoints(point, np.zeros(3), np.zeros(3), true.k, np.array([-0.2, 0, 0, 0]))[0].ravel()
    grid = np.stack(np.meshgrid(np.arange(drawing.WIDTH), np.arange(drawing.HEIGHT)), -1) + 0.5
    spot = 255 * np.exp(-((grid - at) ** 2).sum(-1) / 4)
    drawing.image(tmp_path / "rgb/8.png", spot.astype(np.uint8))
    frame = imported.only_scene(Capture(), tmp_path).frame(0)
    found = np.average(grid.reshape(-1, 2), 0, frame.rgb[..., 0].ravel())
    assert found == pytest.approx(point[0, :2] * frame.intrinsics[:2] + frame.intrinsics[2:], abs=0.1)


def test_an_image_without_a_camera_leaves_a_gap(tmp_path: Path) -> None:
    capture.write(tmp_path)
    edit(tmp_path, lambda content: content["frames"].pop(1))
    assert imported.only_scene(Capture(), tmp_path).facts.shots[0].tolist() == [0, 1, 2, 4]


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"file_path": "../other/1.png"}, "expected a path below"),
        ({"transform_matrix": [1, 2]}, "4 x 4"),
        ({"fl_x": "wide"}, "`fl_x` is 'wide'"),
        ({"fl_x": -60}, "focal length"),
        ({"camera_model": "EQUIRECTANGULAR"}, "camera model"),
    ],
)
def test_wrong_values_are_refused_with_their_frame(tmp_path: Path, change: dict[str, Any], said: str) -> None:
    capture.write(tmp_path)
    edit(tmp_path, lambda content: content["frames"][1].update(change))
    with pytest.raises(InputError, match=f"transforms.json, frame 1: .*{said}"):
        Capture().open(str(tmp_path))


@pytest.mark.parametrize("layout", ["nerfstudio", "colmap", "binary"])
def test_our_exports_come_back(tmp_path: Path, layout: str) -> None:
    original = shot.clips(tmp_path / "video.mp4")[0].with_(fps=10.0)
    out, to = shot.store([original], tmp_path / "out"), tmp_path / "export"
    worldreel(
        "export", out, f"--format={layout.replace('binary', 'colmap')}", "--to", to, "--size=stored", "--workers=1"
    )
    model = to / original.id / "sparse" / "0"
    if layout == "binary":
        reconstruction = pycolmap.Reconstruction(model)
        shutil.rmtree(model)
        reconstruction.write_binary(model.parent)
    clip = imported.clip(Capture(), to, 10, height=shot.STORED[0], width=shot.STORED[1])
    assert imported.only_scene(Capture(), to).facts.fps == 10
    assert (clip.caption, clip.cameras.metric) == (original.caption, False)
    assert (clip.rgb == next(shards.read_clips(out)).rgb).all()
    assert clip.cameras.world_from_cam == pytest.approx(original.cameras.world_from_cam, abs=1e-5)
    assert clip.cameras.intrinsics == pytest.approx(original.cameras.intrinsics, abs=1e-4)
    if layout == "nerfstudio":
        assert clip.depth.z == pytest.approx(original.depth.z, rel=0.01)
    if layout == "binary":
        images = model.parent / "images.bin"
        images.write_bytes(images.read_bytes()[:40])
        with pytest.raises(InputError, match=r"images\.bin: expected the images of a COLMAP model"):
            imported.only_scene(Capture(), to)


def test_colmap_without_points_and_with_dense_depth(tmp_path: Path) -> None:
    true = capture.write(tmp_path)
    (tmp_path / "transforms.json").unlink()
    shutil.rmtree(tmp_path / "depth")
    (tmp_path / "stereo/depth_maps").mkdir(parents=True)
    lines = []
    for t, pose in enumerate(true.cam_from_world):
        x, y, z, w = pycolmap.Rotation3d(pose[:3, :3]).quat
        lines.append(" ".join(map(str, (9 - t, w, x, y, z, *pose[:3, 3], 1, f"{t + 8}.png"))))
        depth_map = pycolmap.DepthMap.from_array(true.z[t], 0.0, 100.0)
        depth_map.write(tmp_path / f"stereo/depth_maps/{t + 8}.png.geometric.bin")
    drawing.text(tmp_path / "sparse/images.txt", "# images\n" + "\n".join(lines))
    drawing.text(tmp_path / "sparse/cameras.txt", "1 SIMPLE_RADIAL 128 96 120 64 48 0\n")  # twice the images' size
    assert imported.point_error_mm(imported.clip(Capture(), tmp_path, 8), true) < 0.01
