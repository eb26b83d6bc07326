"""Tests that an exported shot's flow, scene flow and tracks agree with its frames, depth and cameras, at any size."""

import io
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from tests.pipelines.export.test_formats import NAME, Export, export  # noqa: F401
from tests.support import scene, shot
from tests.support.command import terminal_output, worldreel
from worldreel.pipelines.export.shots.overview import join_tracks
from worldreel.shared.clip import Tracks

pytestmark = pytest.mark.usefixtures("with_cached_work")

MOTION = {"flow", "scene_flow", "scene_flow_valid", "tracks", "tracks_visible", "tracks_valid"}
JOINS = [4, 9]


def load(path: Path) -> dict[str, np.ndarray]:
    with np.load(path, allow_pickle=False) as file:
        return dict(file)


def project(p_cam: np.ndarray, intrinsics: np.ndarray) -> np.ndarray:
    return p_cam[..., :2] / p_cam[..., 2:] * intrinsics[:2] + intrinsics[2:]


@pytest.mark.slow
def test_exported_flow_and_tracks_agree_with_the_depth_and_cameras_of_the_npz(export: Export) -> None:  # noqa: F811
    arrays = load(export("npz", "--size", "160x80") / f"{NAME}.npz")
    assert arrays["flow"].shape == (shot.FRAMES - 1, 80, 160, 2)
    assert arrays["scene_flow_valid"][JOINS].mean() > 0.8

    uv = np.stack(np.meshgrid(np.arange(160), np.arange(80)), -1) + 0.5
    for t, (pose, next_pose) in enumerate(zip(arrays["poses"], arrays["poses"][1:])):
        # Projected scene flow equals the optical flow.
        intrinsics = arrays["intrinsics"][t]
        p_cam = np.dstack(((uv - intrinsics[2:]) / intrinsics[:2], np.ones((80, 160)))) * arrays["depth"][t, ..., None]
        moved = p_cam @ pose[:3, :3].T + pose[:3, 3] + arrays["scene_flow"][t]
        flow = project((moved - next_pose[:3, 3]) @ next_pose[:3, :3], arrays["intrinsics"][t + 1]) - uv
        error_px = np.linalg.norm(flow - arrays["flow"][t], axis=-1)
        assert np.median(error_px[~arrays["masks"][t]]) < 0.3
        assert np.median(error_px[arrays["masks"][t] & arrays["scene_flow_valid"][t]]) < 0.1

        # Visible track points lie on the depth map.
        points = (arrays["tracks"][t, arrays["tracks_visible"][t]] - pose[:3, 3]) @ pose[:3, :3]
        pixels = project(points, intrinsics)
        assert len(pixels) > 100
        assert ((pixels > -0.01) & (pixels < (160.01, 80.01))).all()
        x, y = pixels.clip(0, (159, 79)).astype(int).T
        assert np.quantile(np.abs(points[:, 2] / arrays["depth"][t, y, x] - 1), 0.9) < 0.03
        assert arrays["masks"][t, y, x].any()


@pytest.mark.slow
def test_exported_tracks_follow_a_moving_object_across_clip_boundaries(export: Export) -> None:  # noqa: F811
    arrays = load(export("npz", "--size=stored") / f"{NAME}.npz")
    motion = shot.ground_truth().motion
    true_travel = sum(scene_flow[dynamic].mean(0) for scene_flow, dynamic in zip(motion.scene_flow, motion.dynamic))

    complete_tracks = arrays["tracks"][:, arrays["tracks_valid"].all(0)]
    travel = complete_tracks[-1] - complete_tracks[0]
    moving_travel = travel[travel.any(axis=1)]

    assert len(moving_travel) > 20
    assert np.linalg.norm(moving_travel.mean(0) - true_travel) < 0.15 * np.linalg.norm(true_travel)


@pytest.mark.slow
def test_repeating_an_npz_export_without_no_motion_adds_only_flow_and_tracks(tmp_path: Path) -> None:
    clip = scene.tiny("lateral")
    out = shot.store([clip], tmp_path / "out")
    command = ("export", out, "--format=npz", "--size=stored", "--workers=1", "--to", tmp_path / "to")

    worldreel(*command, "--no-motion")
    without_motion = load(tmp_path / "to" / f"{clip.id}.npz")
    worldreel(*command)
    with_motion = load(tmp_path / "to" / f"{clip.id}.npz")

    assert with_motion.keys() - without_motion.keys() == MOTION
    assert all(np.array_equal(with_motion[name], array) for name, array in without_motion.items())


@pytest.mark.slow
def test_tapvid3d_tracks_project_onto_their_query_pixels_even_if_the_camera_zooms(tmp_path: Path) -> None:
    clip = scene.clip("lateral", frames=9, height=96, width=128, focal=120.0)
    zooming = replace(clip.cameras, intrinsics=clip.cameras.intrinsics * np.linspace(1, (1.1, 1.1, 1, 1), 9))
    out = shot.store([clip, clip.with_(id="zoom", cameras=zooming)], tmp_path / "out")
    worldreel("export", out, "--format=tapvid3d", "--size=192x96", "--workers=1", "--to", tmp_path / "to")

    assert "one focal length" in (tmp_path / "to" / "exported" / "zoom.json").read_text()
    for name in ("zoom", clip.id):
        arrays = load(tmp_path / "to" / f"{name}.npz")
        pixels = project(arrays["tracks_XYZ"], arrays["fx_fy_cx_cy"])
        at_query = arrays["queries_xyt"][:, 2].astype(int), np.arange(pixels.shape[1])
        assert arrays["visibility"][at_query].all()
        np.testing.assert_allclose(pixels[at_query], arrays["queries_xyt"][:, :2], atol=0.01)

    # Without zoom, the tracks also keep their colors in the frames, and most are static in the world.
    video = np.stack([Image.open(io.BytesIO(frame)) for frame in arrays["images_jpeg_bytes"]]).astype(int)
    assert video.shape == (9, 96, 192, 3)
    assert np.abs(video.mean((0, 1, 2)) - clip.rgb[:, 16:80].mean((0, 1, 2))).max() < 2
    both = arrays["visibility"][[0, -1]].all(0)
    first, last = (video[t, *pixels[t, both].astype(int).T[::-1]] for t in (0, -1))
    assert np.median(np.abs(first - last)) < 8
    poses = np.linalg.inv(arrays["extrinsics_w2c"])
    p_world = arrays["tracks_XYZ"] @ poses[:, :3, :3].mT + poses[:, None, :3, 3]
    assert np.median(np.ptp(p_world, axis=0)) < 1e-4, "most points are static"


def test_joined_tracks_stay_aligned_in_time_when_every_third_frame_is_kept() -> None:
    parts = []
    for start in (0, 5, 10):
        valid = np.ones((5, 1), bool)
        p_world = np.arange(start, start + 5, dtype=np.float32)[:, None, None].repeat(3, 2)
        parts.append((start, Tracks(p_world=p_world, valid=valid, visible=valid, source="test")))

    joined = join_tracks(parts, 15, 3)

    assert joined.p_world[joined.valid][:, 0].tolist() == [0, 3, 6, 9, 12]
    assert joined.valid.argmax(1).tolist() == [0, 0, 1, 1, 2]


@pytest.mark.slow
def test_tapvid3d_visibility_matches_the_true_occlusions_across_joined_clips(export: Export) -> None:  # noqa: F811
    arrays = load(export("tapvid3d") / f"{NAME}.npz")
    pixels = project(arrays["tracks_XYZ"], arrays["fx_fy_cx_cy"])
    query_frames = arrays["queries_xyt"][:, 2].astype(int)
    assert set(query_frames // shot.CLIP_FRAMES) == {0, 1, 2}
    np.testing.assert_allclose(
        pixels[query_frames, np.arange(len(query_frames))], arrays["queries_xyt"][:, :2], atol=0.01
    )

    is_inside = ((pixels >= 0) & (pixels < shot.SIZE[::-1])).all(-1)
    frames, points = np.nonzero(is_inside)
    x, y = pixels[is_inside].astype(int).T
    is_in_plain_view = shot.ground_truth().depth.z[frames, y, x] > 0.95 * arrays["tracks_XYZ"][frames, points, 2]

    assert (arrays["visibility"][is_inside] == is_in_plain_view).mean() > 0.97
    assert arrays["visibility"][is_inside][~is_in_plain_view].mean() < 0.3
    assert arrays["valid"][is_inside].all()


@pytest.mark.slow
def test_tapvid3d_export_skips_a_clip_without_valid_depth(tmp_path: Path) -> None:
    clip = scene.tiny("lateral")
    flat = clip.with_(id="flat", depth=replace(clip.depth, z=0 * clip.depth.z, valid=np.zeros(clip.shape, bool)))
    out = shot.store([clip, flat], tmp_path / "out")
    options = ("--format=tapvid3d", "--size=stored", "--workers=1", "--to", tmp_path / "to")

    assert "flat: it has no tracks" in terminal_output("export", out, *options)
    assert [path.stem for path in (tmp_path / "to").glob("*.npz")] == [clip.id]
    assert "no clip could be exported" in worldreel("export", out, "flat", *options, code=1)


@pytest.mark.slow
def test_complete_and_partial_tapvid3d_tracks_together_equal_the_npz_tracks(export: Export) -> None:  # noqa: F811
    arrays = load(export("tapvid3d") / f"{NAME}.npz")
    expected = load(export("npz") / f"{NAME}.npz")

    valid = np.hstack((arrays["valid"], arrays["partial_valid"]))
    p_cam = np.hstack((arrays["tracks_XYZ"], arrays["partial_tracks_XYZ"]))
    p_world = p_cam @ expected["poses"][:, :3, :3].mT + expected["poses"][:, None, :3, 3]
    expected_points = expected["tracks"][expected["tracks_valid"]]
    np.testing.assert_allclose(np.sort(p_world[valid], axis=0), np.sort(expected_points, axis=0), atol=1e-3)


@pytest.mark.slow
def test_tapvid3d_export_reports_how_many_tracks_on_moving_objects_are_incomplete(export: Export) -> None:  # noqa: F811
    folder = export("tapvid3d")
    arrays = load(folder / f"{NAME}.npz")
    masks = load(export("npz") / f"{NAME}.npz")["masks"]

    num_whole = masks[*arrays["queries_xyt"].astype(int).T[::-1]].sum()
    num_partial = masks[*arrays["partial_queries_xyt"].astype(int).T[::-1]].sum()
    expected = f"{num_partial} of the {num_whole + num_partial} on moving objects"
    assert expected in (folder / "exported/clip0.json").read_text()
