"""Miniature trees in the layouts of the public datasets, with labels whose values are known."""

from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.benchmarks import bench_filmed
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.shared import video
from worldreel.shared.errors import InputError


def write_file(path: Path, content: str | np.ndarray) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, str):
        path.write_text(content)
    else:
        assert cv2.imwrite(str(path), content)


def gray(value: int = 0, dtype: type = np.uint8, size: tuple[int, int] = (48, 64)) -> np.ndarray:
    return np.full(size, value, dtype)


@pytest.mark.parametrize(
    ("listing", "text"),
    [("480p", "/JPEGImages/480p/dog/00000.jpg /Annotations/480p/dog/00000.png \n"), ("2016", "dog\n")],
)
def test_davis_reader_loads_frames_and_masks_of_only_the_listed_validation_sequences(
    tmp_path: Path, listing: str, text: str
) -> None:
    root = tmp_path / "DAVIS"
    for name in ("bear", "dog"):
        for t in range(3):
            write_file(root / f"JPEGImages/480p/{name}/{t:05}.jpg", gray(80 * t))
            write_file(root / f"Annotations/480p/{name}/{t:05}.png", gray(255 * (t == 1)))
    assert list(layouts.find(tmp_path)) == ["bear", "dog"]

    write_file(root / "ImageSets" / listing / "val.txt", text)
    (dog,) = layouts.find(tmp_path).values()
    truth = dog.ground_truth()
    assert [mask.mean() for mask in truth.dynamic.values()] == [0, 1, 0]
    assert (dog.name, *truth.size, truth.static) == ("dog", 48, 64, False)

    written = video.probe(str(bench_filmed.write_video(dog, tmp_path, 2)))
    assert written.fps == 24
    assert [rgb.mean() for _, rgb in video.frames(written)] == pytest.approx([0, 80], abs=3)


@pytest.mark.parametrize(("name", "focal", "static"), [("1_desk", 517.3, True), ("3_walking_xyz", 535.4, False)])
def test_tum_reader_matches_depth_and_poses_to_frames_by_timestamp(
    tmp_path: Path, name: str, focal: float, static: bool
) -> None:
    root = tmp_path / f"rgbd_dataset_freiburg{name}"
    for kind, times in (("rgb", (10.0, 10.1, 10.2)), ("depth", (9.9, 10.11, 10.19))):
        write_file(root / f"{kind}.txt", "# timestamp filename\n" + "".join(f"{t} {kind}/{t}.png\n" for t in times))
        for n, t in enumerate(times):
            write_file(root / kind / f"{t}.png", gray() if kind == "rgb" else gray(5000 * n, np.uint16))
    poses = "# timestamp tx ty tz qx qy qz qw\n9.99 9 9 9 0 0 0 1\n10.001 1 2 3 0 0 0.7071 0.7071\n10.2 4 5 6 0 0 0 1\n"
    write_file(root / "groundtruth.txt", poses)

    truth = layouts.find(tmp_path)[root.name].ground_truth()

    assert {n: z.mean() for n, z in truth.depth.items()} == {1: 1, 2: 2}
    assert list(truth.world_from_cam) == [0, 2]
    np.testing.assert_allclose(truth.world_from_cam[0] @ (1, 0, 0, 1), (1, 3, 3, 1), atol=1e-9)
    assert (truth.intrinsics[0][0], truth.static) == (focal, static)


def test_seven_scenes_reader_registers_depth_and_poses_to_the_color_camera(tmp_path: Path) -> None:
    folder = tmp_path / "chess" / "seq-01"
    depth = gray(65535, np.uint16, (480, 640))
    depth[100, 500] = 2000
    write_file(folder / "frame-000000.color.png", gray(size=(480, 640)))
    write_file(folder / "frame-000000.depth.png", depth)
    write_file(folder / "frame-000000.pose.txt", "0\t-1\t0\t1.0e+000\t\n1\t0\t0\t2\t\n0\t0\t1\t3\t\n0\t0\t0\t1\t\n")

    truth = layouts.find(tmp_path)["chess_seq-01"].ground_truth()

    seen = truth.depth[0]
    ((y, x),) = np.argwhere(seen)
    assert (x, y) == (470, 110)  # by the published matrix of the calibration
    in_color = np.array([(x + 0.5 - 320) / 525, (y + 0.5 - 240) / 525, 1]) * seen[y, x]
    in_world = (1 + 2 * 139.5 / 585, 2 + 2 * 180.5 / 585, 5, 1)
    np.testing.assert_allclose(truth.world_from_cam[0] @ (*in_color, 1), in_world, atol=0.003)
    assert truth.static


@pytest.mark.parametrize(("camera", "center_x", "column"), [(0, 0, 42), (2, -0.5, 47)])
def test_kitti_reader_transforms_poses_and_lidar_into_the_camera_that_took_the_images(
    tmp_path: Path, camera: int, center_x: float, column: int
) -> None:
    folder = tmp_path / "dataset" / "sequences" / "04"
    for t in range(2):
        write_file(folder / f"image_{camera}" / f"{t:06}.png", gray())
    matrices = [f"P{n}: 50 0 32 {25 * (n == 2)} 0 50 24 0 0 0 1 0\n" for n in range(4)]
    write_file(folder / "calib.txt", "".join(matrices) + "Tr: 0 -1 0 0 0 0 -1 0 1 0 0 -1\n")
    bare = layouts.find(tmp_path)["kitti_04"].ground_truth()
    assert (bare.world_from_cam, bare.depth, bare.intrinsics[0][0], bare.static) == ({}, {}, 50, False)

    write_file(tmp_path / "dataset/poses/04.txt", "1 0 0 0 0 1 0 0 0 0 1 0\n1 0 0 0 0 1 0 0 0 0 1 2\n")
    (folder / "velodyne").mkdir()
    near = (6, -1, 0, 1)
    hidden = (11, -2 + center_x, 0, 1)
    behind = (-6, 0, 0, 1)
    np.array([near, hidden, behind], "<f4").tofile(folder / "velodyne" / "000001.bin")
    truth = layouts.find(folder)["kitti_04"].ground_truth()
    np.testing.assert_allclose(truth.world_from_cam[1][:3, 3], (center_x, 0, 2))
    depth = truth.depth[1]
    assert (list(truth.depth), depth[24, column], np.count_nonzero(depth)) == ([1], 5, 1)


def test_finding_sequences_refuses_an_empty_folder(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="holds no video, and no dataset"):
        layouts.find(tmp_path)


def test_plain_videos_are_named_by_their_path_and_can_be_filtered_by_pattern(tmp_path: Path) -> None:
    for name in ("a/cat.mp4", "b/cat.MOV", "notes.txt"):
        write_file(tmp_path / name, "")

    assert list(layouts.find(tmp_path)) == ["a_cat", "b_cat"]
    assert list(layouts.find(tmp_path, ["b*"])) == ["b_cat"]
    with pytest.raises(InputError, match="dog: matches no sequence"):
        layouts.find(tmp_path, ["dog"])


def test_two_sequences_with_the_same_name_are_refused(tmp_path: Path) -> None:
    for name in ("a/cat.mp4", "a/cat.avi"):
        write_file(tmp_path / name, "")

    with pytest.raises(InputError, match="two sequences called a_cat"):
        layouts.find(tmp_path)
