"""Tests the BEDLAM and BEDLAM2 readers: Unreal's axes and units, person masks, exclusions and missing files."""

from pathlib import Path

import numpy as np
import OpenEXR
import pytest

from tests.support.miniatures import bedlam as miniature
from tests.support.miniatures import drawing, imported
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.annotate.datasets.readers.bedlam import EXCLUDED, Bedlam, unreal_pose
from worldreel.annotate.datasets.readers.bedlam2 import Bedlam2
from worldreel.shared.errors import InputError, UnreadInput
from worldreel.shared.video import exr


@pytest.mark.parametrize("compression", ["none", "zips", "zip"])
def test_bedlam_import_matches_the_ground_truth_with_each_exr_compression(tmp_path: Path, compression: str) -> None:
    miniature.write(tmp_path, compression=compression)
    truth = drawing.true()

    clip = imported.clip(Bedlam(edge_px=0), tmp_path, 30.0)

    assert imported.point_error_mm(clip, truth) < 0.01
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.clip.cameras.intrinsics, rtol=1e-9)
    np.testing.assert_array_equal(clip.rgb, truth.clip.rgb)
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)
    assert not clip.depth.valid[:, :2, :4].any(), "infinite and beyond 200 m"


def test_bedlam_gives_each_person_an_instance_id(tmp_path: Path) -> None:
    miniature.write(tmp_path, kind="many_moving")
    truth = drawing.true("many_moving")

    clip = imported.clip(Bedlam(), tmp_path, 30.0)

    np.testing.assert_array_equal(clip.motion.instances, truth.instances)
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)


def test_bedlam_clip_gets_no_motion_label_if_one_frame_lacks_its_masks(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    for path in list(tmp_path.rglob("masks/*/*_0002_*.png")):
        path.unlink()

    with pytest.warns(UnreadInput, match="only some frames have the label `instances`"):
        assert imported.clip(Bedlam(), tmp_path, 30.0).motion is None


def test_bedlam_depth_is_invalid_on_motion_blurred_object_outlines(tmp_path: Path) -> None:
    miniature.write(tmp_path)
    clip = imported.clip(Bedlam(), tmp_path, 30.0)
    dynamic = clip.motion.dynamic
    valid = clip.depth.valid
    inner = dynamic[:, 1:-1] & dynamic[:, :-2] & dynamic[:, 2:]
    outline = dynamic.copy()
    outline[:, 1:-1] &= ~inner

    assert valid[dynamic & ~outline].mean() > 0.7
    assert valid[outline].mean() < 0.3


def test_bedlam_with_depth_in_every_second_frame_gives_clips_only_at_half_the_frame_rate(tmp_path: Path) -> None:
    miniature.write(tmp_path, depth_every=2)
    scene = imported.only_scene(Bedlam(), tmp_path)
    (refused,) = importing.cut_scene(scene, imported.cut(30.0, frames=3).changed(max_fps=30.0), {})

    assert "too slow" in refused.reason

    (span,) = importing.cut_scene(scene, imported.cut(15.0, frames=3), {})
    assert span.frames.tolist() == [0, 2, 4]


def test_unreal_pose_conversion_matches_hand_computed_opencv_poses() -> None:
    """Unreal's forward axis x becomes our z. A yaw of 90 degrees faces our x, and a positive pitch looks up."""
    still = unreal_pose(np.array([100.0, 200.0, 300.0]), 0.0, 0.0, 0.0)

    np.testing.assert_allclose(still, [[1, 0, 0, 2], [0, 1, 0, -3], [0, 0, 1, 1], [0, 0, 0, 1]], atol=1e-12)
    np.testing.assert_allclose(unreal_pose(np.zeros(3), np.pi / 2, 0.0, 0.0)[:3, 2], [1, 0, 0], atol=1e-12)
    np.testing.assert_allclose(unreal_pose(np.zeros(3), 0.0, np.pi / 2, 0.0)[:3, 2], [0, -1, 0], atol=1e-12)

    rolled = unreal_pose(np.zeros(3), 0.0, 0.0, np.radians(10))
    assert rolled[1, 0] > 0, "a positive roll lowers the right side of the camera"
    assert np.linalg.det(rolled[:3, :3]) > 0


def test_bedlam_lists_every_sequence_and_frame(tmp_path: Path) -> None:
    for scene, name in (("a", "seq_000000"), ("a", "seq_000003"), ("b", "seq_000000")):
        miniature.write(tmp_path, scene, name)
    uris = list(Bedlam().scenes(str(tmp_path)))

    assert [uri.removeprefix(f"{tmp_path}/") for uri in uris] == ["a/seq_000000", "a/seq_000003", "b/seq_000000"]
    assert Bedlam().open(uris[1]).facts.shots[0].tolist() == list(range(drawing.FRAMES))


def test_bedlam_excludes_portrait_scenes_and_scenes_without_geometry_by_default() -> None:
    for scene in (*EXCLUDED[0].scenes, "20221020_3-8_250_highbmihand_orbit_closeup"):
        with pytest.raises(InputError, match=r"excluded .*(without geometry|portrait images)"):
            Bedlam().refuse_excluded("", f"{scene}/seq_000001")
    Bedlam(exclude=()).refuse_excluded("", f"{EXCLUDED[0].scenes[0]}/seq_000001")


def test_scene_exclusion_patterns_ignore_folders_above_the_dataset_root(tmp_path: Path) -> None:
    """`*closeup*` must not match the user's `my_closeups/`, but does match a scene that is itself given as the root."""
    root = tmp_path / "my_closeups" / "bedlam"
    folder = miniature.write(root, "20221020_3-8_250_orbit_closeup")
    imported.only_scene(Bedlam(), miniature.write(root.parent / "other", "20221011_1_250").parent)

    for source in (root, folder):
        with pytest.raises(InputError, match=r"excluded .*portrait images"):
            imported.only_scene(Bedlam(), source)


def test_sequences_in_an_exclusion_file_are_rejected(tmp_path: Path) -> None:
    miniature.write(tmp_path / "data", "a", "seq_000001")
    (tmp_path / "bad.txt").write_text("# from elsewhere\na/seq_000001\nb/seq_000000\n")

    with pytest.raises(InputError, match=r"excluded \(a/seq_000001: listed in .*bad.txt"):
        imported.only_scene(Bedlam(exclude_list=str(tmp_path / "bad.txt")), tmp_path / "data")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line", ["a/seq_000001", "a\\seq_000001", " a/seq_000001  # Müll", '"a/seq_000001"'])
def test_exclusion_file_accepts_common_encodings_backslashes_quotes_and_comments(
    tmp_path: Path, encoding: str, line: str
) -> None:
    (tmp_path / "bad.txt").write_bytes(f"{line}\r\nc\r\n".encode(encoding))
    bedlam = Bedlam(exclude_list=str(tmp_path / "bad.txt"))
    bedlam.refuse_excluded("x", "a/seq_000002")

    with pytest.raises(InputError, match="excluded"):
        bedlam.refuse_excluded("x", "a/seq_000001")


def test_bedlam_error_names_a_truncated_or_missing_depth_file(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    for path in (folder / "depth/seq_000001").iterdir():
        path.write_bytes(path.read_bytes()[:300])

    with pytest.raises(InputError, match=r"depth.exr: .*damaged"):
        imported.clip(Bedlam(), tmp_path, 30.0)

    for path in (folder / "depth/seq_000001").iterdir():
        path.unlink()
    with pytest.raises(InputError, match=r"contains no seq_000001_\*_depth.exr"):
        imported.only_scene(Bedlam(), tmp_path)


def test_bedlam_reads_piz_compressed_depth(tmp_path: Path) -> None:
    folder = miniature.write(tmp_path)
    for path in (folder / "depth/seq_000001").iterdir():
        packed = {"compression": OpenEXR.PIZ_COMPRESSION, "type": OpenEXR.scanlineimage}
        OpenEXR.File(packed, exr.read(path.read_bytes())).write(str(path))

    clip = imported.clip(Bedlam(), tmp_path, 30.0)

    assert imported.point_error_mm(clip, drawing.true(), least_valid=0.5) < 0.01


def test_bedlam2_imports_the_sharp_rendering_rather_than_the_motion_blurred_one(tmp_path: Path) -> None:
    miniature.write2(tmp_path)
    truth = drawing.true()

    clip = imported.clip(Bedlam2(), tmp_path, 30.0)

    assert imported.point_error_mm(clip, truth) < 3.5
    assert imported.pose_error(clip, truth) < 1e-5
    np.testing.assert_array_equal(clip.rgb, truth.clip.rgb)
    np.testing.assert_array_equal(clip.motion.dynamic, truth.clip.motion.dynamic)
    assert not clip.depth.valid[:, 0, :4].any()


def test_bedlam2_lists_every_sequence(tmp_path: Path) -> None:
    for scene, name in (("a", "seq_000000"), ("a", "seq_000003"), ("b", "seq_000000")):
        miniature.write2(tmp_path, scene, name)
    uris = [uri.removeprefix(f"{tmp_path}/") for uri in Bedlam2().scenes(str(tmp_path))]

    assert uris == ["a/seq_000000", "a/seq_000003", "b/seq_000000"]


def test_bedlam2_falls_back_to_blurred_images_and_invalidates_depth_edges(tmp_path: Path) -> None:
    miniature.write2(tmp_path, sharp=False)
    clip = imported.clip(Bedlam2(), tmp_path, 30.0)

    np.testing.assert_array_equal(clip.rgb, 255 - drawing.true().clip.rgb)
    assert 0.6 < clip.depth.valid.mean() < 0.97
