"""Reads each export format as its consumer would, and reprojects frames across the clip boundaries of a shot."""

import json
import zipfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import OpenEXR
import pycolmap
import pytest

from tests.support import labeling, scene, shot
from tests.support.command import worldreel
from worldreel.annotate.external import vipe_artifacts
from worldreel.pipelines.export.formats import control
from worldreel.shared import video
from worldreel.shared.shards import codecs

pytestmark = pytest.mark.usefixtures("with_cached_work")

NAME = "clip0-3"
LATER = 12
Export = Callable[..., Path]


@pytest.fixture(scope="module")
def export(tmp_path_factory: pytest.TempPathFactory) -> Export:
    """Returns a function that exports a synthetic shot of three clips in a given format, and returns the folder."""
    folder = tmp_path_factory.mktemp("formats")
    out = shot.store(shot.clips(folder / "video.mp4"), folder / "out")

    def run(name: str, *options: str) -> Path:
        to = tmp_path_factory.mktemp(name)
        worldreel("export", out, "--format", name, "--shot", "--workers=1", "--to", to, *options)
        return to

    return run


def read_video(path: Path) -> np.ndarray:
    return codecs.decode_rgb(path.read_bytes())


def read_image(path: Path) -> np.ndarray:
    image = cv2.imread(str(path), cv2.IMREAD_UNCHANGED)
    return image[..., ::-1] if image.ndim == 3 else image


def read_ply(path: Path) -> np.ndarray:
    header, _, body = path.read_bytes().partition(b"end_header\n")
    rows = np.frombuffer(body, [("p", "<f4", 3), ("color", "u1", 3)])
    assert f"element vertex {len(rows)}\n".encode() in header
    return rows["p"]


def assert_reprojects(rgb, world_from_cam, intrinsics, depth, static) -> None:
    """Asserts that the static pixels of frame 0, reprojected into frame `LATER`, land on their own colors."""
    assert len(rgb) == len(world_from_cam) == len(intrinsics) == shot.FRAMES
    v, u = np.nonzero(static & (depth > 0))
    fx, fy, cx, cy = intrinsics[0]
    z = depth[v, u]
    p_first = np.stack(((u + 0.5 - cx) / fx * z, (v + 0.5 - cy) / fy * z, z, np.ones_like(z)))
    x, y, z, _ = np.linalg.inv(world_from_cam[LATER]) @ world_from_cam[0] @ p_first
    fx, fy, cx, cy = intrinsics[LATER]
    column, row = np.float32(fx * x / z + cx - 0.5), np.float32(fy * y / z + cy - 0.5)

    def error(shift: tuple[float, float]) -> float:
        colors = cv2.remap(np.float32(rgb[LATER]), column[None] + shift[0], row[None] + shift[1], cv2.INTER_LINEAR)[0]
        return float(np.median(np.abs(colors - rgb[0][v, u]).mean(1)))

    assert error((0, 0)) < 5
    assert error((0, 0)) < min(map(error, ((1, 0), (-1, 0), (0, 1), (0, -1)))), "it is off by more than half a pixel"


def true_depth_and_static() -> tuple[np.ndarray, np.ndarray]:
    return shot.ground_truth().depth.z[0], ~shot.ground_truth().motion.dynamic[0]


@pytest.mark.slow
def test_realestate10k_export_has_valid_lists_and_poses_that_match_the_video(export: Export) -> None:
    """The files are read as CameraCtrl and VideoX-Fun read them."""
    root = export("realestate10k")

    (entry,), (videox_entry,) = (
        json.loads((root / name).read_text()) for name in ("annotations.json", "metadata.json")
    )
    assert (entry["clip_name"], entry["caption"]) == (NAME, "a room, part 0")
    paths = {"file_path": entry["clip_path"], "control_file_path": entry["pose_file"]}
    assert videox_entry == paths | {"text": entry["caption"], "type": "video"}

    rows = np.array(
        [line.strip().split(" ") for line in (root / entry["pose_file"]).read_text().splitlines()[1:]], float
    )
    assert (root / entry["pose_file"]).read_text().splitlines()[0] == entry["clip_path"], "the times are this video's"
    assert rows[:, 0].tolist() == [125_000 * t for t in range(shot.FRAMES)]

    cam_from_world = np.tile(np.eye(4), (len(rows), 1, 1))
    cam_from_world[:, :3] = rows[:, 7:].reshape(-1, 3, 4)
    rgb = read_video(root / entry["clip_path"])
    assert rgb.shape[1:3] == shot.SIZE
    intrinsics = rows[:, 1:5] * np.tile(shot.SIZE[::-1], 2)
    assert_reprojects(rgb, np.linalg.inv(cam_from_world), intrinsics, *true_depth_and_static())


def test_vipe_export_has_poses_depth_and_masks_that_match_the_video(export: Export) -> None:
    """The files are read as GEN3C reads them."""
    root = export("vipe")

    with np.load(root / "pose" / f"{NAME}.npz") as poses, np.load(root / "intrinsics" / f"{NAME}.npz") as intrinsics:
        assert poses["inds"].tolist() == intrinsics["inds"].tolist() == list(range(shot.FRAMES))
        cameras = poses["data"], intrinsics["data"]
    with zipfile.ZipFile(root / "depth" / f"{NAME}.zip") as depths, depths.open("00000.exr") as file:
        depth = np.frombuffer(OpenEXR.InputFile(file).channel("Z"), np.float16).reshape(shot.SIZE).astype(np.float32)
    assert "has 15 frames, but GEN3C needs 121" in (root / "exported" / "clip0.json").read_text()

    blank = labeling.bare(shot.ground_truth()).with_(id=NAME)
    instances = vipe_artifacts.read_labels(blank, root, "vipe").instances
    assert instances.classes == ["box"]
    assert_reprojects(read_video(root / "rgb" / f"{NAME}.mp4"), *cameras, depth, instances.ids[0] == 0)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "shape"), [("source", shot.SIZE), ("160x80", (80, 160)), ("101x120", (120, 101))])
def test_npz_export_has_consistent_frames_cameras_and_depth_at_any_size(
    export: Export, size: str, shape: tuple[int, int]
) -> None:
    with np.load(export("npz", "--size", size) / f"{NAME}.npz", allow_pickle=False) as file:
        arrays = dict(file)

    assert (str(arrays["prompt"]), arrays["fps"], arrays["metric"]) == ("a room, part 0", 8.0, False)
    assert arrays["source_frames"].tolist() == list(range(shot.FRAMES))
    assert arrays["video"].shape[1:3] == shape
    assert arrays["intrinsics"][0, 0] == pytest.approx(arrays["intrinsics"][0, 1], rel=0.01), "pixels stay square"
    assert arrays["masks"].any()
    assert_reprojects(arrays["video"], arrays["poses"], arrays["intrinsics"], arrays["depth"][0], ~arrays["masks"][0])


@pytest.mark.slow
def test_npz_export_has_the_exact_frames_of_the_source_video(export: Export, tmp_path: Path) -> None:
    source = shot.clips(tmp_path / "video.mp4")[0].source
    with np.load(export("npz") / f"{NAME}.npz") as file:
        assert (file["video"] == video.read(video.probe(source), np.arange(shot.FRAMES))).all()


@pytest.mark.slow
def test_exported_control_videos_match_the_true_motion_mask_and_depth(export: Export) -> None:
    folder = export("control") / NAME
    truth = shot.ground_truth()

    spec = json.loads((folder / "cosmos_transfer.json").read_text())
    assert spec["prompt"] == (folder / "prompt.txt").read_text() == "a room, part 0"

    names = (spec["video_path"], spec["depth"]["control_path"], "flow.mp4", "mask.mp4")
    rgb, gray, flow, mask = (read_video(folder / name) for name in names)
    assert rgb.shape == gray.shape == flow.shape == mask.shape == truth.rgb.shape
    assert ((mask[..., 0] > 127) == truth.motion.dynamic).mean() > 0.99

    # The masked video is gray on moving objects, and unchanged elsewhere.
    masked = read_video(folder / "masked.mp4").astype(int)
    dynamic = truth.motion.dynamic
    assert np.abs(masked - 128)[dynamic].mean() < 3 < np.abs(rgb.astype(int) - 128)[dynamic].mean()
    assert np.abs(masked - rgb)[~dynamic].mean() < 3

    # The depth video is linear in inverse depth.
    slope, offset = np.polyfit(gray[LATER, ..., 0].ravel().astype(float), 1 / truth.depth.z[LATER].ravel(), 1)
    assert slope > 0, "near is white"
    depth = 1 / (slope * gray[0, ..., 0] + offset)  # the same gray means the same depth in every clip
    assert_reprojects(rgb, truth.cameras.world_from_cam, truth.cameras.intrinsics, depth, mask[0, ..., 0] < 128)


@pytest.mark.parametrize("has_label", [False, True])
def test_exported_depth_puts_the_sky_far_away_and_fills_small_holes(tmp_path: Path, has_label: bool) -> None:
    """The control video does so with or without a sky mask. The ViPE format fills in the sky only if it has a mask."""
    clip = scene.tiny()
    z = np.full(clip.shape, 4, np.float32)
    sky = np.zeros(clip.shape, bool)
    sky[:, :20] = True
    # a person whose head is in front of the sky
    sky[:, 10:, 24:40] = False
    z[:, 10:, 24:40] = 1
    z[sky] = z[:, 30, 26:38] = 0
    motion = replace(clip.motion, sky=sky if has_label else None)
    out = shot.store([clip.with_(depth=replace(clip.depth, z=z, valid=z > 0), motion=motion)], tmp_path / "out")

    for name in ("control", "vipe"):
        worldreel("export", out, "--format", name, "--size=stored", "--workers=1", "--to", tmp_path / name)

    gray = read_video(tmp_path / "control" / clip.id / "depth.mp4")[..., 0]
    assert gray[sky].max() < 40
    assert gray[:, 12:, 26:38].min() > 215
    with zipfile.ZipFile(tmp_path / "vipe" / "depth" / f"{clip.id}.zip") as depths, depths.open("00000.exr") as file:
        assert np.frombuffer(OpenEXR.InputFile(file).channel("Z"), np.float16)[0] == (1000 if has_label else 0)


@pytest.mark.parametrize("name", ["colmap", "nerfstudio"])
def test_colmap_and_nerfstudio_exports_warn_about_a_camera_that_does_not_translate(tmp_path: Path, name: str) -> None:
    moving = scene.tiny()
    poses = moving.cameras.world_from_cam.copy()
    poses[:, :3, 3] = 0
    fixed = moving.with_(id="fixed", cameras=replace(moving.cameras, world_from_cam=poses))
    out = shot.store([moving, fixed], tmp_path / "out")

    worldreel("export", out, "--format", name, "--size=stored", "--workers=1", "--to", tmp_path / "to")

    records = [(tmp_path / "to" / "exported" / f"{clip.id}.json").read_text() for clip in (moving, fixed)]
    assert ["stays in one place" in record for record in records] == [False, True]


@pytest.mark.parametrize(
    ("vector", "color"),
    [((2, 1e-3), (255, 0, 0)), ((0, 2), (255, 229, 0)), ((-2, 0), (0, 209, 255)), ((0, -2), (88, 0, 255))],
)
def test_flow_has_the_colors_of_the_middlebury_wheel(vector: tuple[float, float], color: tuple[int, ...]) -> None:
    moving, still = control.flow_colors(np.array([[vector, (0, 0)]], np.float32))[0]
    assert moving.tolist() == pytest.approx(color, abs=1)
    assert still.tolist() == [255, 255, 255]


@pytest.mark.slow
def test_colmap_export_has_static_points_with_a_small_reprojection_error(export: Export) -> None:
    folder = export("colmap", "--size=stored") / NAME
    model = pycolmap.Reconstruction(str(folder / "sparse" / "0"))
    assert len(read_ply(folder / "points.ply")) == model.num_points3D() > 10_000
    assert model.compute_mean_track_length() > 3

    stated = model.compute_mean_reprojection_error()
    model.update_point_3d_errors()
    assert 0 < model.compute_mean_reprojection_error() == pytest.approx(stated, abs=0.01)
    assert stated < 0.1

    # The first image's points are static, and land on their own colors in a later image.
    images = [model.images[t + 1] for t in range(model.num_images())]
    depth = np.zeros(shot.STORED)
    for seen in images[0].points2D:
        depth[int(seen.xy[1]), int(seen.xy[0])] = (images[0].cam_from_world() * model.points3D[seen.point3D_id].xyz)[2]
    static = read_image(folder / "masks" / images[0].name) > 0
    assert not depth[~static].any()
    rgb = [read_image(folder / "images" / image.name) for image in images]
    poses = [np.vstack((image.cam_from_world().inverse().matrix(), (0, 0, 0, 1))) for image in images]
    assert_reprojects(rgb, poses, [image.camera.params for image in images], depth, static)


@pytest.mark.parametrize(("focals", "num_cameras"), [((60, 60, 60), 1), ((60, 61, 60), 2)])
def test_frames_share_a_camera_unless_the_lens_zooms(tmp_path: Path, focals: tuple[int, ...], num_cameras: int) -> None:
    clip = scene.tiny().cut(0, 2)
    intrinsics = np.array([(focal, focal, 32, 24) for focal in focals], float)
    out = shot.store([clip.with_(cameras=replace(clip.cameras, intrinsics=intrinsics))], tmp_path / "out")

    worldreel("export", out, "--to", tmp_path / "to")

    model = pycolmap.Reconstruction(str(tmp_path / "to" / "sparse" / "0"))
    transforms = json.loads((tmp_path / "to" / "transforms.json").read_text())
    assert model.num_cameras() == num_cameras
    assert np.array_equal([model.images[t + 1].camera.params for t in range(3)], intrinsics)
    assert transforms.get("fl_x") == (60 if num_cameras == 1 else None)
    assert tuple(frame["fl_x"] for frame in transforms["frames"]) == focals


@pytest.mark.slow
def test_colmap_observations_stay_inside_cropped_images(export: Export) -> None:
    model = pycolmap.Reconstruction(str(export("colmap", "--size=160x40") / NAME / "sparse" / "0"))
    model.update_point_3d_errors()
    assert 0 < model.compute_mean_reprojection_error() < 0.1
    uv = np.array([seen.xy for seen in model.images[LATER].points2D])
    assert ((uv >= 0) & (uv <= (160, 40))).all()


@pytest.mark.slow
def test_nerfstudio_export_has_consistent_cameras_and_an_initial_point_cloud(export: Export) -> None:
    folder = export("nerfstudio") / NAME
    transforms = json.loads((folder / "transforms.json").read_text())
    frames = transforms["frames"]
    assert (transforms["h"], transforms["w"]) == shot.SIZE

    poses = np.array([frame["transform_matrix"] for frame in frames]) * (1, -1, -1, 1)  # y is up, z is backward
    intrinsics = [[frame[name] for name in ("fl_x", "fl_y", "cx", "cy")] for frame in frames]
    depth = np.load(folder / frames[0]["depth_file_path"])
    mask = read_image(folder / frames[0]["mask_path"])
    assert_reprojects(
        [read_image(folder / frame["file_path"]) for frame in frames], poses, intrinsics, depth / 1000, mask > 0
    )

    points = read_ply(folder / transforms["ply_file_path"])
    assert len(points) > 10_000
    assert np.percentile(points[:, 2], 90) == pytest.approx(
        np.percentile(shot.ground_truth().pointmap()[..., 2], 90), rel=0.02
    )
