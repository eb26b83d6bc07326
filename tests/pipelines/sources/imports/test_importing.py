"""`annotate` stores imported labels with their values, whichever way they are given."""

import cv2
import numpy as np
import pytest

from tests.support import cards, label_writers
from tests.support.command import worldreel
from tests.support.labeled_videos import (
    FPS,
    annotate,
    ground_truth,
    index_rows,
    only_clip,
    write_video_with_pose_file,
    write_vipe,
)
from worldreel.pipelines import sources
from worldreel.shared import files, shards

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]


def assert_same_cameras(clip, expected) -> None:
    np.testing.assert_allclose(clip.cameras.world_from_cam, expected.cameras.world_from_cam, atol=1e-5)
    np.testing.assert_allclose(clip.cameras.intrinsics, expected.cameras.intrinsics, atol=1e-3)


def assert_same_depth(clip, expected) -> None:
    np.testing.assert_allclose(clip.depth.z, expected.depth.z, rtol=0.005)


def assert_same_path_up_to_scale(clip, expected_poses) -> None:
    """Compares cameras that came without depth, whose path the recipe may rescale."""
    poses = clip.cameras.world_from_cam.copy()
    expected_poses = np.linalg.inv(expected_poses[0]) @ expected_poses
    poses[:, :3, 3] *= np.linalg.norm(expected_poses[:, :3, 3]) / np.linalg.norm(poses[:, :3, 3])
    np.testing.assert_allclose(poses, expected_poses, atol=1e-5)


@pytest.fixture(scope="module")
def imported(tmp_path_factory):
    """A dataset folder from ViPE's results for one good video and three bad ones."""
    folder = tmp_path_factory.mktemp("vipe")
    write_vipe(folder)
    (folder / "rgb/walk.json").write_text('{"caption": "A box sways.", "licence": "CC0-1.0"}')
    write_vipe(folder, "no_video", with_video=False)
    write_vipe(folder, "damaged")
    (folder / "depth/damaged.zip").write_bytes(b"PK and no more")
    write_vipe(folder, "panorama")
    (folder / "intrinsics/panorama_camera.txt").write_text("0: PANORAMA\n")

    out = tmp_path_factory.mktemp("imported") / "out"
    assert "3 of 4 videos failed" in annotate(f"vipe:{folder}", out, code=1)
    return out


def test_vipe_labels_keep_their_values(imported):
    assert_same_cameras(only_clip(imported), ground_truth())
    assert_same_depth(only_clip(imported), ground_truth())


def test_vipe_labels_are_non_commercial_by_default(imported):
    assert "AGPL-3.0 AND CC-BY-NC-4.0" in index_rows(imported)[0]["annotator_licences"]


@pytest.mark.parametrize(
    ("video", "named_file"),
    [("no_video", "rgb/no_video.mp4"), ("damaged", "depth/damaged.zip"), ("panorama", "intrinsics/panorama")],
)
def test_missing_or_unusable_vipe_file_fails_the_whole_video_and_is_named_in_the_reason(imported, video, named_file):
    (failure,) = (row for row in index_rows(imported, "failed") if row["source"].endswith(f"/{video}.mp4"))

    assert named_file in failure["reason"]
    assert failure["first_frame"] is None


@pytest.mark.parametrize(
    ("export_format", "source"), [("vipe", "vipe:{}"), ("npz", "npz:{}"), ("realestate10k", "{}/annotations.json")]
)
def test_an_export_is_imported_with_its_labels_caption_and_licences(imported, tmp_path, export_format, source):
    worldreel("export", imported, "--format", export_format, "--to", tmp_path / "export")

    annotate(source.format(tmp_path / "export"), tmp_path / "out")

    original, reimported = only_clip(imported), only_clip(tmp_path / "out")
    if export_format == "realestate10k":
        assert_same_path_up_to_scale(reimported, original.cameras.world_from_cam)
        np.testing.assert_allclose(reimported.cameras.intrinsics, original.cameras.intrinsics, atol=1e-3)
    else:
        assert_same_cameras(reimported, original)
        assert_same_depth(reimported, original)
    assert (reimported.caption, reimported.licence) == ("A box sways.", "CC0-1.0")
    assert "AGPL-3.0 AND CC-BY-NC-4.0" in index_rows(tmp_path / "out")[0]["annotator_licences"]


@pytest.mark.parametrize(
    ("export_format", "source"),
    [("realestate10k", "{}"), ("vipe", "{}/rgb"), ("nerfstudio", "capture:{}"), ("colmap", "{}"), ("npz", "npz:{}")],
)
def test_a_held_out_clip_of_an_export_stays_held_out(tmp_path, export_format, source):
    clip = ground_truth()
    row = shards.index_row(clip) | {"split": "test"}
    shards.write_shard(f"{tmp_path}/out/shards", "a-00", [(clip.id, shards.encode(clip, shards.Store()), row)])
    export = tmp_path / "video_clips"  # some formats have a subfolder of that name
    worldreel("export", tmp_path / "out", "--format", export_format, "--size=stored", "--to", export)

    assert [entry.split for entry in sources.entries(source.format(export))] == ["test"]


def test_the_control_videos_of_a_held_out_clip_stay_held_out(tmp_path):
    clip = ground_truth()
    row = shards.index_row(clip) | {"split": "test"}
    shards.write_shard(f"{tmp_path}/out/shards", "a-00", [(clip.id, shards.encode(clip, shards.Store()), row)])
    worldreel("export", tmp_path / "out", "--format=control", "--size=stored", "--to", tmp_path / "export")
    label_writers.write_mp4(tmp_path / "export/own/video.mp4", clip.rgb, FPS)

    entries = sources.entries(str(tmp_path / "export"))

    assert sorted((entry.split, "/own/" in entry.uri) for entry in entries) == [
        ("", True),
        ("test", False),
        ("test", False),
    ]


def test_a_pose_file_beside_a_video_gives_cameras_and_no_caption(tmp_path):
    write_video_with_pose_file(tmp_path / "videos")

    annotate(tmp_path / "videos", tmp_path / "out", "--set=source.licence=CC-BY-4.0")

    clip = only_clip(tmp_path / "out")
    assert_same_path_up_to_scale(clip, ground_truth().cameras.world_from_cam)
    assert clip.caption == ""
    assert "CC-BY-4.0" in index_rows(tmp_path / "out")[0]["annotator_licences"]


def test_poses_start_and_step_align_imported_labels_with_a_video_of_twice_their_resolution(tmp_path):
    truth = ground_truth(12)
    poses, depth = truth.cameras.world_from_cam[3::2], truth.depth.z[3::2]
    label_writers.write_mp4(tmp_path / "walk.mp4", truth.rgb.repeat(2, 1).repeat(2, 2), FPS)
    label_writers.write_da3(tmp_path / "walk.npz", poses, truth.cameras.intrinsics[0], depth)
    (tmp_path / "list.csv").write_text("video,poses,poses_start,poses_step\nwalk.mp4,walk.npz,3,2\n")

    output = annotate(tmp_path / "list.csv", tmp_path / "out")

    clip = only_clip(tmp_path / "out")
    assert clip.frames.tolist() == [3, 5, 7, 9, 11]
    np.testing.assert_allclose(clip.cameras.world_from_cam, np.linalg.inv(poses[0]) @ poses, atol=1e-5)
    np.testing.assert_allclose(clip.cameras.intrinsics, truth.cameras.intrinsics[3::2], atol=1e-3)
    np.testing.assert_allclose(clip.depth.z, depth, rtol=0.005)
    assert "covers only frames 3 to 11" in output


def test_imported_depth_and_intrinsics_are_cropped_along_with_letterbox_bars(tmp_path):
    truth = ground_truth()
    bars = ((0, 0), (16, 16), (0, 0))
    intrinsics = truth.cameras.intrinsics + np.array([0, 0, 0, 16])
    depth = np.pad(truth.depth.z, bars, constant_values=50)
    rgb = np.pad(truth.rgb, (*bars, (0, 0)))
    label_writers.write_vipe(tmp_path, "walk", truth.cameras.world_from_cam, intrinsics, depth=depth, rgb=rgb, fps=FPS)

    annotate(f"vipe:{tmp_path}", tmp_path / "out")

    assert_same_cameras(only_clip(tmp_path / "out"), truth)
    assert_same_depth(only_clip(tmp_path / "out"), truth)


def test_importing_a_tum_trajectory_requires_a_focal_length_in_the_video_list(tmp_path):
    truth = ground_truth()
    label_writers.write_mp4(tmp_path / "walk.mp4", truth.rgb, FPS)
    label_writers.write_tum(tmp_path / "path.txt", truth.cameras.world_from_cam, np.arange(5) / FPS)
    (tmp_path / "list.csv").write_text("video,poses\nwalk.mp4,path.txt\n")
    assert "`fx` or `fov`" in annotate(tmp_path / "list.csv", tmp_path / "out", code=1)

    (tmp_path / "list.csv").write_text("video,poses,fx\nwalk.mp4,path.txt,90\n")
    annotate(tmp_path / "list.csv", tmp_path / "out")

    assert_same_path_up_to_scale(only_clip(tmp_path / "out"), truth.cameras.world_from_cam)
    np.testing.assert_allclose(only_clip(tmp_path / "out").cameras.intrinsics, truth.cameras.intrinsics)


def test_source_fps_sets_the_frame_rate_of_an_imported_npz(tmp_path):
    truth = ground_truth()
    cameras = truth.cameras
    label_writers.write_megasam(
        tmp_path / "in/a.npz", cameras.world_from_cam, cameras.intrinsics, truth.depth.z, truth.rgb
    )

    annotate(f"npz:{tmp_path}/in", tmp_path / "out", "--set=source.fps=6")

    assert only_clip(tmp_path / "out").fps == 6
    assert_same_depth(only_clip(tmp_path / "out"), truth)


def test_rate_for_a_further_npz_file_leaves_the_clips_of_an_earlier_release_alone(tmp_path):
    truth = ground_truth()
    arrays = {"poses": truth.cameras.world_from_cam, "intrinsics": truth.cameras.intrinsics, "depth": truth.depth.z}
    (tmp_path / "in").mkdir()
    np.savez(tmp_path / "in/a.npz", video=truth.rgb, fps=FPS, **arrays)
    annotate(f"npz:{tmp_path}/in", out := tmp_path / "out", "--set=cut.folder_fps=24")  # as earlier releases saved it
    tars = set(out.glob("shards/*.tar"))

    np.savez(tmp_path / "in/b.npz", video=truth.rgb // 2, **arrays)
    annotate(f"npz:{tmp_path}/in", out, "--set=source.fps=6")

    assert tars < set(out.glob("shards/*.tar"))
    assert sorted(shards.read_index(out)["fps"].to_pylist()) == [6, FPS]


def test_damaged_depth_is_not_read_if_depth_is_switched_off(tmp_path):
    write_vipe(tmp_path)
    (tmp_path / "depth/walk.zip").write_bytes(b"PK and no more")

    annotate(f"vipe:{tmp_path}", tmp_path / "out", "--set=source.depth=false")

    assert_same_path_up_to_scale(only_clip(tmp_path / "out"), ground_truth().cameras.world_from_cam)


def test_labels_in_a_bucket_are_imported_for_videos_on_a_disk(tmp_path, bucket):
    write_vipe(tmp_path / "in")
    (tmp_path / "in/rgb").rename(tmp_path / "videos")
    for path in (tmp_path / "in").glob("*/*"):
        files.write_whole(f"{bucket}/{path.relative_to(tmp_path)}", path.read_bytes())

    annotate(f"vipe:{bucket}/in", tmp_path / "out", f"--set=source.videos={tmp_path}/videos")

    assert_same_depth(only_clip(tmp_path / "out"), ground_truth())


def test_an_npz_in_a_bucket_gives_frames_and_labels(tmp_path, bucket):
    truth = ground_truth()
    cameras = truth.cameras
    path = tmp_path / "a.npz"
    label_writers.write_megasam(path, cameras.world_from_cam, cameras.intrinsics, truth.depth.z, truth.rgb)
    files.write_whole(f"{bucket}/in/a.npz", path.read_bytes())

    annotate(f"npz:{bucket}/in", tmp_path / "out", f"--set=source.fps={FPS}")

    assert_same_depth(only_clip(tmp_path / "out"), truth)


def test_each_clip_of_a_zoom_gets_the_focal_lengths_of_its_own_frames(tmp_path):
    truth = ground_truth(10)
    intrinsics = truth.cameras.intrinsics + np.outer(np.arange(10), (0.1, 0.1, 0, 0))
    poses = truth.cameras.world_from_cam
    label_writers.write_vipe(tmp_path, "walk", poses, intrinsics, depth=truth.depth.z, rgb=truth.rgb, fps=FPS)

    annotate(f"vipe:{tmp_path}", tmp_path / "out")

    first, second = shards.read_clips(f"{tmp_path}/out/shards")
    for clip in (first, second):
        np.testing.assert_allclose(clip.cameras.intrinsics, intrinsics[clip.frames], atol=1e-3)


def write_export(path, depth, **arrays) -> None:
    truth = ground_truth()
    cameras = truth.cameras
    path.parent.mkdir()
    arrays = {"fps": FPS} | arrays
    np.savez(path, video=truth.rgb, poses=cameras.world_from_cam, intrinsics=cameras.intrinsics, depth=depth, **arrays)


def test_an_export_keeps_its_scale_source(tmp_path):
    write_export(tmp_path / "in/a.npz", ground_truth().depth.z, metric=True, scale_source="network")

    annotate(f"npz:{tmp_path}/in", tmp_path / "out")

    assert only_clip(tmp_path / "out").cameras.scale_source == "network"


def test_refine_corrects_tilted_depth(tmp_path):
    true_depth = ground_truth().depth.z
    tilt = np.linspace(0.85, 1.15, true_depth.shape[2])
    write_export(tmp_path / "in/a.npz", true_depth * tilt)

    annotate(f"npz:{tmp_path}/in", tmp_path / "out", "--set=source.refine=true")

    depth = only_clip(tmp_path / "out").depth
    assert np.log((depth.z / true_depth)[depth.valid]).std() < 0.8 * np.log(tilt).std()


def test_depth_without_a_valid_value_is_reported(tmp_path):
    write_export(tmp_path / "in/a.npz", ground_truth().depth.z * np.nan)

    output = annotate(f"npz:{tmp_path}/in", tmp_path / "out")

    assert "a.npz: has no valid depth for frames 0 to 4" in output


def test_stating_the_convention_that_a_refusal_names_imports_the_true_path(tmp_path):
    truth = ground_truth()
    label_writers.write_mp4(tmp_path / "walk.mp4", truth.rgb, FPS)
    label_writers.write_trajectory(tmp_path / "path.txt", truth.cameras.world_from_cam, "world-to-camera")
    (tmp_path / "list.csv").write_text("video,poses,fx\nwalk.mp4,path.txt,90\n")
    assert "`world-to-camera opencv xyzw`" in annotate(tmp_path / "list.csv", tmp_path / "out", code=1)

    (tmp_path / "list.csv").write_text("video,poses,fx,poses_convention\nwalk.mp4,path.txt,90,W2C\n")
    annotate(tmp_path / "list.csv", tmp_path / "out")

    assert_same_path_up_to_scale(only_clip(tmp_path / "out"), truth.cameras.world_from_cam)


def test_stated_convention_is_believed_with_a_warning(tmp_path):
    truth = ground_truth()
    label_writers.write_mp4(tmp_path / "walk.mp4", truth.rgb, FPS)
    label_writers.write_trajectory(tmp_path / "path.txt", truth.cameras.world_from_cam, "world-to-camera")
    (tmp_path / "list.csv").write_text("video,poses,fx,poses_convention\nwalk.mp4,path.txt,90,camera-to-world\n")

    assert "path.txt: the poses seem to be inverted" in annotate(tmp_path / "list.csv", tmp_path / "out")

    assert_same_path_up_to_scale(only_clip(tmp_path / "out"), np.linalg.inv(truth.cameras.world_from_cam))


def test_npz_whose_depth_shows_wrong_axes_is_refused_until_its_poses_are_trusted(tmp_path):
    truth = cards.sidestep()
    poses = truth.cameras.world_from_cam @ np.diag((1, -1, -1, 1))
    np.savez(tmp_path / "a.npz", video=truth.rgb, poses=poses, intrinsics=truth.cameras.intrinsics, depth=truth.depth.z)
    command = (
        f"npz:{tmp_path}/a.npz",
        tmp_path / "out",
        f"--set=source.fps={FPS}",
        "--set=cut.frames=9",
        "--set=cut.height=96",
        "--set=cut.width=144",
    )
    assert "`--set source.trust_poses=true`" in annotate(*command, code=1)

    output = annotate(*command, "--retry=failed", "--set=source.trust_poses=true")

    assert "a.npz: the poses seem to have OpenGL's axes" in output
    assert len(index_rows(tmp_path / "out")) == 1


@pytest.mark.parametrize(("source", "first_time", "cell"), [("rgb", 1.3e9, ""), ("walk.mp4", 0, "0")])
def test_poses_that_begin_before_the_footage_are_matched_by_their_clock(tmp_path, source, first_time, cell):
    truth = ground_truth()
    seconds = first_time + np.arange(-3, 5) / FPS
    label_writers.write_tum(tmp_path / "path.txt", truth.cameras.world_from_cam[[4, 4, 4, *range(5)]], seconds)
    label_writers.write_mp4(tmp_path / "walk.mp4", truth.rgb, FPS)
    (tmp_path / "rgb").mkdir()
    for time, rgb in zip(seconds[3:], truth.rgb):
        cv2.imwrite(f"{tmp_path}/rgb/{time:.6f}.png", rgb[..., ::-1])
    (tmp_path / "list.csv").write_text(f"video,poses,fx,poses_time,fps\n{source},path.txt,90,{cell},{FPS}\n")

    annotate(tmp_path / "list.csv", tmp_path / "out")

    assert_same_path_up_to_scale(only_clip(tmp_path / "out"), truth.cameras.world_from_cam)
