"""Exports agree with the lens, cameras and depth that the solve of a shot returns. OpenCV is the reference.

The tests prescribe the solution, because the solver would never make corrections this large to such small clips.
"""

import json
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pycolmap
import pytest

from tests.support import shot
from tests.support.command import terminal_output
from worldreel import read_clips, read_shots
from worldreel.annotate.joining import solve
from worldreel.pipelines.export import look
from worldreel.shared import source_map

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

NAME = "clip0-2"
LENS = np.array([126.0, 126.0, 64.0, 48.0])
READOUT = -0.4


@pytest.fixture(scope="module")
def dataset(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two clips. The second has no source map, like those of the first releases."""
    folder = tmp_path_factory.mktemp("lens")
    first, second, _ = shot.clips(folder / "video.mp4")
    return shot.store([first, second.with_(source_map=None)], folder / "out")


@pytest.fixture(scope="module", params=[-0.15, 0.15])
def k1(request: pytest.FixtureRequest, dataset: Path):
    """Makes the solver return this distortion, another focal length, and depth that is tilted by a fifth."""
    clips = list(read_clips(dataset))
    (piece,) = solve.solve_shot(2, lambda index, parts: clips[index])
    tilt = np.float32([[0.9, 1.1]]) * np.float32(1.01) ** np.arange(5, dtype=np.float32)[:, None, None]
    placements = [
        replace(placement, intrinsics=np.tile(LENS, (5, 1)), depth_factors=placement.depth_factors.mean() * tilt)
        for placement in piece.placements
    ]
    piece = replace(piece, placements=placements, k1=request.param, readout_frames=READOUT)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(solve, "solve_shot", lambda *_: iter([piece]))
        yield request.param


def export(dataset: Path, to: Path, *options: str) -> str:
    return terminal_output("export", dataset, "--shot", "--workers=1", "--to", to, *options)


def opencv_matrix(intrinsics: np.ndarray) -> np.ndarray:
    fx, fy, cx, cy = intrinsics
    return np.array([[fx, 0, cx - 0.5], [0, fy, cy - 0.5], [0, 0, 1]])


def opencv_undistort(
    image: np.ndarray, k1: float, pinhole: np.ndarray, size: tuple[int, int] | None = None
) -> np.ndarray:
    lens = opencv_matrix(LENS * len(image) / shot.STORED[0])
    size = size or image.shape[1::-1]
    maps = cv2.initUndistortRectifyMap(lens, np.array([k1, 0, 0, 0]), None, opencv_matrix(pinhole), size, cv2.CV_32F)
    interpolation = cv2.INTER_CUBIC if image.ndim == 3 else cv2.INTER_LINEAR
    return cv2.remap(image.astype(np.float32), *maps, interpolation)


@pytest.mark.parametrize("size", ["stored", "source"])
def test_npz_export_undistorts_frames_like_opencv_without_empty_corners(
    dataset: Path, k1: float, size: str, tmp_path: Path
) -> None:
    export(dataset, tmp_path, "--format=npz", "--no-motion", f"--size={size}")

    arrays = dict(np.load(tmp_path / f"{NAME}.npz"))
    for t, clip in zip((0, 5), read_clips(dataset)):
        original = clip.rgb[0] if size == "stored" else source_map.load_frames(clip)[0]
        pinhole = arrays["intrinsics"][t]
        assert np.abs(arrays["video"][t] - opencv_undistort(original, k1, pinhole)).mean() < 2
        assert opencv_undistort(np.ones(original.shape), k1, pinhole).min() > 0.5, "a corner is empty"


def test_static_depth_is_corrected_and_then_undistorted(dataset: Path, k1: float) -> None:
    frame = next(next(read_shots(dataset)).frames())

    tilted = next(read_clips(dataset)).depth.z[0] * cv2.resize(np.float32([[0.9, 1.1]]), shot.STORED[::-1])
    ratio = (frame.depth / opencv_undistort(tilted, k1, frame.intrinsics))[~frame.dynamic]
    assert np.quantile(np.abs(ratio / np.median(ratio) - 1), 0.9) < 0.002


def test_undistorted_scene_flow_agrees_with_optical_flow_and_the_next_depth_map(dataset: Path, k1: float) -> None:
    _, clip = next(read_shots(dataset)).clips()
    moving = clip.motion.dynamic[0] & clip.motion.scene_flow_valid[0]

    pose = clip.cameras.world_from_cam[1]
    p_cam = ((clip.pointmap()[0] + clip.motion.scene_flow[0])[moving] - pose[:3, 3]) @ pose[:3, :3]
    projected = (p_cam / p_cam[:, 2:]) @ opencv_matrix(clip.cameras.intrinsics[1])[:2].T
    flow_ends = np.argwhere(moving)[:, ::-1] + clip.flow.forward[0][moving]
    columns, rows = flow_ends.round().astype(int).T

    assert np.median(np.linalg.norm(projected - flow_ends, axis=1)) < 0.02
    assert np.median(np.abs(p_cam[:, 2] / clip.depth.z[1, rows, columns] - 1)) < 0.003
    assert not clip.motion.scene_flow[0][~clip.motion.dynamic[0]].any()


def test_colmap_export_has_the_distortion_coefficient_and_points_that_reproject_with_it(
    dataset: Path, k1: float, tmp_path: Path
) -> None:
    printed = export(dataset, tmp_path, "--format=colmap")

    model = pycolmap.Reconstruction(str(tmp_path / NAME / "sparse" / "0"))
    image = model.images[1]
    errors = [image.project_point(model.points3D[seen.point3D_id].xyz) - seen.xy for seen in image.points2D]
    assert image.camera.params == pytest.approx([*1.5 * LENS, k1, 0, 0, 0])
    assert np.abs(errors).max() < 0.02
    assert model.num_cameras() == 1
    assert "--format colmap-pinhole" in printed


@pytest.mark.parametrize("size", ["source", "whole"])
def test_pinhole_export_has_one_camera_whose_frames_are_undistorted_like_opencv(
    dataset: Path, k1: float, size: str, tmp_path: Path
) -> None:
    printed = export(dataset, tmp_path, "--format=colmap-pinhole", f"--size={size}")

    (camera,) = pycolmap.Reconstruction(str(tmp_path / NAME / "sparse" / "0")).cameras.values()
    assert camera.model.name == "PINHOLE"
    assert "--format colmap-pinhole" not in printed
    assert "is lost at the borders" in printed
    for t, clip in zip((0, 5), read_clips(dataset)):
        image = cv2.imread(str(tmp_path / NAME / "images" / f"{t:05d}.png"))[..., ::-1]
        expected = opencv_undistort(source_map.load_frames(clip)[0], k1, camera.params, (camera.width, camera.height))
        assert np.abs(image - expected).mean() < 2


def test_nerfstudio_export_has_the_distortion_coefficient_and_unchanged_frames(
    dataset: Path, k1: float, tmp_path: Path
) -> None:
    export(dataset, tmp_path, "--format=nerfstudio", "--size=stored")

    image = cv2.imread(str(tmp_path / NAME / "images" / "00000.png"))
    assert json.loads((tmp_path / NAME / "transforms.json").read_text())["k1"] == k1
    assert np.array_equal(image[..., ::-1], next(read_clips(dataset)).rgb[0])


def test_default_export_has_the_distortion_coefficient(dataset: Path, k1: float, tmp_path: Path) -> None:
    printed = export(dataset, tmp_path, "--size=stored")

    assert "--format colmap-pinhole" in printed
    assert json.loads((tmp_path / "transforms.json").read_text())["k1"] == k1


def test_description_has_the_distortion_and_the_readout_time(dataset: Path, k1: float, tmp_path: Path) -> None:
    export(dataset, tmp_path, "--format=npz", "--size=stored")

    (description,) = (tmp_path / "exported").glob("*.json")
    world = json.loads(description.read_text())["sequences"][0]["world"]
    assert (world["lens_k1"], world["readout_frames"]) == (k1, READOUT)


def test_optical_flow_between_consecutive_clips_is_undistorted_like_opencv(dataset: Path, k1: float) -> None:
    joined = look.find_shot(str(dataset), None, join=True)
    earlier, later = joined.clips()
    stored_flow = joined.world.flow_after(0).forward[0]
    stored_pixels = np.dstack(np.indices(shot.STORED)[::-1]).astype(np.float32)
    lens = (opencv_matrix(LENS), np.array([k1, 0, 0, 0]))
    pinhole = earlier.cameras.intrinsics[0]
    starts, ends = (
        cv2.undistortPoints(pixels.reshape(-1, 1, 2), *lens, P=opencv_matrix(pinhole))
        for pixels in (stored_pixels, stored_pixels + stored_flow)
    )
    expected = opencv_undistort((ends - starts).reshape(stored_flow.shape), k1, pinhole)

    flow = joined.measure_seam(earlier, later).flow

    assert np.median(np.linalg.norm(flow - expected, axis=-1)) < 0.015
