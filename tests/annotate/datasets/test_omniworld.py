"""Tests the OmniWorld-Game reader: depth decoding, metric scale, splits and invalid cameras."""

from pathlib import Path

import numpy as np
import pytest

from tests.support.miniatures import drawing, imported
from tests.support.miniatures import omniworld as miniature
from worldreel.annotate.datasets import reading
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.datasets.readers.omniworld import OmniWorld
from worldreel.shared.errors import InputError, UnreadInput


@pytest.mark.parametrize("together", [False, True])
def test_omniworld_import_matches_the_ground_truth_in_both_folder_layouts(tmp_path: Path, together: bool) -> None:
    miniature.write(tmp_path, together=together)
    truth = drawing.true()

    clip = imported.clip(OmniWorld(), tmp_path, 24.0)

    assert imported.point_error_mm(clip, truth) < 2
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics, rtol=1e-9)
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)
    assert clip.depth.metric
    assert clip.caption == "a box sways"
    assert not clip.depth.valid[:, :2, :4].any()
    assert clip.motion.sky[:, 0, :4].all()
    assert clip.motion.sky.sum() == 4 * drawing.FRAMES


def test_omniworld_leaves_the_motion_of_a_clip_that_lacks_a_mask_to_the_annotators(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    next(tmp_path.rglob("gdino_mask/000002.png")).unlink()

    with pytest.warns(UnreadInput, match="only some frames have the label `instances`"):
        clip = imported.clip(OmniWorld(), tmp_path, 24.0)

    assert clip.motion is None
    assert clip.depth is not None


def test_omniworld_without_a_metric_scale_is_imported_in_scene_units(tmp_path: Path) -> None:
    miniature.write(tmp_path, metric=False)
    truth = drawing.true()

    clip = imported.clip(OmniWorld(), tmp_path, 24.0)

    assert not clip.depth.metric
    assert not clip.cameras.metric

    valid = clip.depth.valid
    np.testing.assert_allclose(clip.depth.z[valid] * miniature.METERS_A_UNIT, truth.z[valid], rtol=1e-3)
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)


def test_omniworld_depth_at_a_tenth_of_the_pose_scale_is_rejected_with_its_reprojection_error(tmp_path: Path) -> None:
    """Another loader divides depth by 0.04 instead of 0.004. Translations ten times too long have the same effect."""
    truth = drawing.true("dolly")
    trans = truth.cam_from_world[:, :3, 3] / miniature.METERS_A_UNIT * 10
    miniature.write(tmp_path, trans=trans.tolist())

    with pytest.raises(InputError, match=r"static points of one frame are \d+\.\d% away from the depth of another"):
        selfcheck.check_scene(imported.only_scene(OmniWorld(), tmp_path))


def test_omniworld_inverted_poses_are_rejected(tmp_path: Path) -> None:
    pose = drawing.true().world_from_cam
    quats = [drawing.quaternion_wxyz(p[:3, :3]).tolist() for p in pose]
    miniature.write(tmp_path, quats=quats, trans=(pose[:, :3, 3] / miniature.METERS_A_UNIT).tolist())

    with pytest.raises(InputError, match=r"away from the depth of another"):
        selfcheck.check_scene(imported.only_scene(OmniWorld(), tmp_path))


def test_omniworld_skips_frames_whose_quaternion_is_not_of_unit_length(tmp_path: Path) -> None:
    quats = np.array([drawing.quaternion_wxyz(p[:3, :3]) for p in drawing.true().cam_from_world])
    quats[2] *= 3
    miniature.write(tmp_path, quats=quats.tolist())
    scene = imported.only_scene(OmniWorld(), tmp_path)

    spans = importing.cut_scene(scene, imported.cut(24.0, frames=2), {})

    assert [span.frames.tolist() for span in spans] == [[0, 1], [3, 4]]

    miniature.write(tmp_path / "none", quats=(quats * 3).tolist())
    with pytest.raises(InputError, match=r"no frame has .* unit quaternion"):
        imported.only_scene(OmniWorld(), tmp_path / "none")


def test_omniworld_clips_span_neither_a_shot_boundary_nor_a_skipped_frame(tmp_path: Path) -> None:
    miniature.write(tmp_path, splits=[[0, 1], [2, 4]])
    scene = imported.only_scene(OmniWorld(), tmp_path)

    spans = importing.cut_scene(scene, imported.cut(24.0, frames=2).changed(max_fps=24.0), {})

    assert [(span.frames.tolist(), span.reason.partition(":")[0]) for span in spans] == [
        ([0, 1], ""),
        ([2, 4], "too slow"),
    ]


def test_omniworld_skips_splits_with_a_large_reprojection_error(tmp_path: Path) -> None:
    miniature.write(tmp_path)

    with pytest.raises(InputError, match="no frame has"):
        imported.only_scene(OmniWorld(max_reprojection_error=0.3), tmp_path)


def test_omniworld_excludes_known_broken_recordings() -> None:
    with pytest.raises(InputError, match=r"excluded .*reported as broken"):
        OmniWorld().refuse_excluded("", "annotations/OmniWorld-Game/05017c153ac9")


def test_omniworld_suggests_unpacking_the_archives_of_a_missing_recording(tmp_path: Path) -> None:
    miniature.write(tmp_path)

    with pytest.raises(InputError, match="were all of its archives unpacked"):
        OmniWorld().open(f"{tmp_path}/ffffffffffff")


def test_coco_run_length_masks_of_any_density_round_trip() -> None:
    rng = np.random.default_rng(0)
    for density in (0.02, 0.5, 0.98):
        mask = rng.random((37, 53)) < density
        packed = miniature.coco(mask)
        np.testing.assert_array_equal(reading.decode_coco_mask(packed["counts"], 37, 53), mask)


def test_coco_run_lengths_that_do_not_fill_the_mask_are_rejected() -> None:
    with pytest.raises(InputError, match="expected 4 x 4"):
        reading.decode_coco_mask([3, 4], 4, 4)


@pytest.mark.parametrize("name", ["camera/split_0.json", "subject_masks/split_0.json", "text/000000_000080.json"])
def test_omniworld_names_the_file_that_is_not_a_json_object(tmp_path: Path, name: str) -> None:
    miniature.write(tmp_path)
    next(tmp_path.rglob(name)).write_text("[]")

    with pytest.raises(InputError, match=f"{name}: expected a JSON object"):
        imported.clip(OmniWorld(), tmp_path, 24.0)
