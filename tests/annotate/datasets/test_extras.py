"""Tests the readers of Virtual KITTI 2, Spring, Sintel, both TartanAirs, Kubric and RealEstate10K."""

from pathlib import Path

import numpy as np
import pytest

from tests.support.miniatures import extras, imported
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.datasets.readers.kubric import Kubric
from worldreel.annotate.datasets.readers.realestate10k import RealEstate10K
from worldreel.annotate.datasets.readers.sintel import Sintel
from worldreel.annotate.datasets.readers.spring import Spring
from worldreel.annotate.datasets.readers.tartanair import TartanAir
from worldreel.annotate.datasets.readers.tartanair_v2 import TartanAirV2
from worldreel.annotate.datasets.readers.virtual_kitti2 import VirtualKitti2
from worldreel.shared.errors import InputError

KITTI = VirtualKitti2(cameras=("Camera_0",))


def test_virtual_kitti_depth_cameras_flow_and_sky_match_the_ground_truth(tmp_path: Path) -> None:
    truth = extras.kitti(tmp_path)
    clip = imported.clip(KITTI, tmp_path, 10.0)

    assert imported.point_error_mm(clip, truth) < 8
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics, rtol=1e-9)

    has_flow = np.ones(clip.flow.forward.shape[:3], bool)
    has_flow[:, 9, 9] = False
    assert imported.flow_error_px(clip, truth, has_flow) < 0.003
    assert (clip.flow.uncertainty[:, 9, 9] > 1).all()
    assert np.abs(clip.flow.backward - truth.clip.flow.backward)[has_flow].max() < 0.003
    assert clip.motion.sky[:, 0, :4].all()
    assert not clip.depth.valid[:, 0, :4].any()


def test_virtual_kitti_scene_flow_is_imported_without_the_camera_motion(tmp_path: Path) -> None:
    truth = extras.kitti(tmp_path)
    clip = imported.clip(KITTI, tmp_path, 10.0)

    np.testing.assert_array_equal(clip.motion.instances > 0, truth.instances > 0)
    np.testing.assert_array_equal(clip.motion.dynamic[:-1], truth.clip.motion.dynamic[:-1])
    assert clip.motion.scene_flow_valid[truth.clip.motion.dynamic[:-1]].all()
    # a step of 0.3 mm, and points that rotate with cameras are rounded to centimeters
    assert imported.scene_flow_error_mm(clip, truth) < 1.0


def test_virtual_kitti_lists_each_stereo_camera_as_a_scene(tmp_path: Path) -> None:
    extras.kitti(tmp_path)
    (tmp_path / "Scene01/clone/frames/rgb/Camera_1").mkdir()

    assert [uri.rpartition("/")[2] for uri in VirtualKitti2().scenes(str(tmp_path))] == ["Camera_0", "Camera_1"]


def test_spring_depth_cameras_and_flow_match_the_ground_truth(tmp_path: Path) -> None:
    truth = extras.spring(tmp_path)
    clip = imported.clip(Spring(), tmp_path, 8.0)

    assert imported.point_error_mm(clip, truth) < 0.01
    assert imported.pose_error(clip, truth) < 1e-5
    assert imported.flow_error_px(clip, truth) < 1e-5
    assert np.abs(clip.flow.backward - truth.clip.flow.backward).max() < 1e-5
    assert clip.frames.tolist() == [1, 2, 3, 4, 5]
    assert not clip.depth.valid[:, 0, :4].any()


def test_springs_scene_flow_follows_from_flow_and_two_disparities(tmp_path: Path) -> None:
    truth = extras.spring(tmp_path)
    clip = imported.clip(Spring(), tmp_path, 8.0)

    np.testing.assert_array_equal(clip.motion.dynamic[:-1], truth.clip.motion.dynamic[:-1])
    assert clip.motion.scene_flow_valid[truth.clip.motion.dynamic[:-1]].mean() > 0.99
    assert imported.scene_flow_error_mm(clip, truth) < 0.05


def test_sintel_depth_cameras_and_flow_match_the_ground_truth(tmp_path: Path) -> None:
    truth = extras.sintel(tmp_path)
    clip = imported.clip(Sintel(), tmp_path, 24.0)

    assert imported.point_error_mm(clip, truth) < 0.01
    assert imported.pose_error(clip, truth) < 1e-5

    hidden = clip.flow.uncertainty > 0
    assert hidden.sum() == 2 * len(hidden), "one pixel is hidden, one leaves the image"
    assert imported.flow_error_px(clip, truth, ~hidden) < 1e-5

    error = np.linalg.norm(clip.flow.backward - truth.clip.flow.backward, axis=-1)
    assert np.median(error) < 0.2, "backward flow is the inverse of forward flow"

    unshifted_frame = imported.only_scene(Sintel(integer_centers=False), tmp_path).frame(1)
    np.testing.assert_allclose(unshifted_frame.intrinsics[2:] + 0.5, truth.clip.cameras.intrinsics[0, 2:])


def test_sintel_replaces_only_the_default_render_pass_if_it_is_missing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    extras.sintel(tmp_path)
    imported.only_scene(Sintel(), tmp_path)

    assert not capsys.readouterr().err

    with pytest.raises(InputError, match="lacks the clean pass"):
        imported.only_scene(Sintel(rendering="clean"), tmp_path)

    final = next(tmp_path.rglob("final"))
    final.rename(final.with_name("clean"))
    imported.only_scene(Sintel(rendering="clean"), tmp_path)
    assert not capsys.readouterr().err

    imported.only_scene(Sintel(), tmp_path)
    assert "lacks the final pass of alley_1, so the clean pass is read" in capsys.readouterr().err


def test_sintel_gives_no_flow_for_a_frame_that_lacks_its_occlusion_mask(tmp_path: Path) -> None:
    extras.sintel(tmp_path)
    next(tmp_path.rglob("occlusions/*/frame_0001.png")).unlink()

    scene = imported.only_scene(Sintel(), tmp_path)

    assert scene.flow(1, 2) is None
    assert scene.flow(2, 3) is not None


def test_tartanair_is_imported_as_a_static_scene_with_true_depth_cameras_and_flow(tmp_path: Path) -> None:
    truth = extras.tartanair(tmp_path)
    clip = imported.clip(TartanAir(), tmp_path, 8.0)

    assert imported.point_error_mm(clip, truth) < 0.01
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics)

    is_static = ~truth.clip.motion.dynamic[:-1]
    assert imported.flow_error_px(clip, truth, is_static) < 1e-5
    assert not clip.motion.dynamic.any()
    assert not clip.motion.scene_flow.any()
    np.testing.assert_array_equal(clip.motion.scene_flow_valid, is_static & clip.depth.valid[:-1])
    assert clip.motion.key_scene_flow is not None
    assert clip.motion.sky[:, 0, :4].all()


def test_tartanair_excludes_the_amusement_scene_for_its_corrupt_sky(tmp_path: Path) -> None:
    extras.tartanair(tmp_path, "amusement")
    with pytest.raises(InputError, match=r"excluded .*sky is corrupt"):
        imported.only_scene(TartanAir(), tmp_path)


@pytest.mark.parametrize("npz", [False, True])
def test_tartanair_v2_import_matches_the_ground_truth_with_png_or_npz_flow(tmp_path: Path, npz: bool) -> None:
    truth = extras.tartanair_v2(tmp_path, npz=npz)
    clip = imported.clip(TartanAirV2(), tmp_path, 8.0, height=48, width=48)
    unstated = imported.clip(TartanAirV2(fps=None), tmp_path, 8.0, height=48, width=48)

    assert (clip.fps, clip.scores.get("is_fps_guessed")) == (10, None)
    assert (unstated.fps, unstated.scores.get("is_fps_guessed")) == (8, 1)
    assert imported.point_error_mm(clip, truth) < 0.01
    assert imported.pose_error(clip, truth) < 1e-5
    assert imported.flow_error_px(clip, truth) < 0.0112, "half of 1/64 px, in u and v"


@pytest.mark.parametrize("depth", ["png", "tiff", "npy"])
def test_kubric_import_matches_the_ground_truth_with_each_depth_format(tmp_path: Path, depth: str) -> None:
    truth = extras.kubric(tmp_path, depth=depth)
    clip = imported.clip(Kubric(), tmp_path, 12.0)

    assert imported.point_error_mm(clip, truth) < (0.3 if depth == "png" else 0.01)
    assert imported.pose_error(clip, truth) < 1e-5
    assert imported.flow_error_px(clip, truth) < 1e-3
    assert np.abs(clip.flow.backward - truth.clip.flow.backward).max() < 1e-3
    np.testing.assert_array_equal(clip.motion.instances, truth.instances)
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)
    assert clip.motion.scene_flow_valid.all()
    assert imported.scene_flow_error_mm(clip, truth) < 0.1

    error = np.linalg.norm(clip.motion.key_scene_flow - truth.clip.motion.key_scene_flow, axis=-1)
    assert error.max() < 1e-3, "poses lead from any frame to any other"


def test_kubric_flow_with_swapped_channels_is_rejected(tmp_path: Path) -> None:
    """Kubric stores flow as (rows, columns), and this scene has (columns, rows)."""
    extras.kubric(tmp_path, swapped=False)
    with pytest.raises(InputError, match=r"flow is \d\.\d+ px away"):
        selfcheck.check_scene(imported.only_scene(Kubric(), tmp_path))


def test_kubric_scene_with_z_depth_instead_of_ray_lengths_is_rejected(tmp_path: Path) -> None:
    extras.kubric(tmp_path, rays=False)
    with pytest.raises(InputError, match="if its depth was taken for the length of rays"):
        imported.clip(Kubric(), tmp_path, 12.0)


def test_realestate10k_is_imported_as_a_static_scene_with_cameras_but_no_depth_or_scale(tmp_path: Path) -> None:
    truth = extras.realestate10k(tmp_path)
    clip = imported.clip(RealEstate10K(), tmp_path, 30.0)

    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics, rtol=1e-9)
    np.testing.assert_array_equal(clip.rgb, truth.clip.rgb)
    assert clip.depth is None
    assert not clip.motion.dynamic.any()
    assert not clip.cameras.metric


def test_realestate10k_camera_file_without_images_is_rejected(tmp_path: Path) -> None:
    extras.realestate10k(tmp_path, frames=False)
    with pytest.raises(InputError, match="holds 0 frames"):
        imported.only_scene(RealEstate10K(), tmp_path)
