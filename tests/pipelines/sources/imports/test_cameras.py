"""Imported cameras are tested for the whole video, completed between keyframes, and refined on request."""

import numpy as np
import pytest

from tests.support import label_writers, scene
from tests.support.command import terminal_output
from tests.support.labeled_videos import FPS, annotate, index_rows, only_clip
from tests.support.labeling import jittered, step_errors
from worldreel.shared import shards

pytestmark = pytest.mark.slow

SIZE = ("--set=cut.height=128", "--set=cut.width=192")


def render():
    return scene.clip("handheld", frames=13, height=128, width=192, focal=180.0)


def write_list(folder, label_file, fx=180, rgb=None):
    label_writers.write_mp4(folder / "walk.mp4", render().rgb if rgb is None else rgb, FPS)
    (folder / "list.csv").write_text(f"video,poses,fx\nwalk.mp4,{label_file},{fx}\n")
    return folder / "list.csv"


def test_curate_suggests_refining_cameras_that_jitter_and_keeps_the_clip_afterwards(tmp_path):
    truth = render().cameras
    given = jittered(truth.world_from_cam, 0.4)
    np.savez(tmp_path / "labels.npz", poses=given, intrinsics=truth.intrinsics, depth=render().depth.z)
    out = tmp_path / "out"
    command = (write_list(tmp_path, "labels.npz", fx=""), out, *SIZE, "--set=cut.frames=13")

    annotate(*command)
    np.testing.assert_allclose(step_errors(only_clip(out).cameras.world_from_cam, given), 0, atol=1e-4)
    assert "source.refine_cameras=true" in terminal_output("curate", out, "--set=report.previews=0", code=1)

    annotate(*command, "--redo", "--set=source.refine_cameras=true")
    errors = step_errors(only_clip(out).cameras.world_from_cam, truth.world_from_cam)
    np.testing.assert_array_less(errors, step_errors(given, truth.world_from_cam) / 5)
    assert only_clip(out).has_given_cameras
    assert "Kept 1 of 1" in terminal_output("curate", out, "--set=report.previews=0")


@pytest.mark.parametrize(("fx", "options"), [(180, []), ("", ["--set=cameras.horizontal_fov_deg=56.144974"])])
def test_calibration_replaces_the_intrinsics_of_a_label_file(tmp_path, fx, options):
    truth = render().cameras
    np.savez(
        tmp_path / "labels.npz", poses=truth.world_from_cam, intrinsics=(200.0, 200, 96, 64), depth=render().depth.z
    )

    said = annotate(write_list(tmp_path, "labels.npz", fx), tmp_path / "out", *SIZE, "--set=cut.frames=13", *options)

    assert "Your calibration replaces" in said
    np.testing.assert_allclose(only_clip(tmp_path / "out").cameras.intrinsics, truth.intrinsics)


def test_focal_length_alone_keeps_the_principal_point_and_the_poses_of_the_file(tmp_path):
    truth = render().cameras.world_from_cam[:5]
    label_writers.write_realestate10k(tmp_path / "path.txt", truth, (180, 180, 96, 64), (76, 114), np.arange(5) / FPS)
    source = write_list(tmp_path, "path.txt", rgb=render().rgb[:5, :76, :114].copy())

    said = annotate(source, tmp_path / "out")

    intrinsics = only_clip(tmp_path / "out").cameras.intrinsics[0]
    np.testing.assert_allclose(114 / 96 * intrinsics, (180, 180, 96, 64), rtol=1e-5)
    assert "Your calibration replaces" not in said


def test_damaged_mask_fails_only_its_clip(tmp_path):
    truth = render()
    masks = truth.motion.instances
    path = label_writers.write_vipe(tmp_path, "a", truth.cameras.world_from_cam, truth.cameras.intrinsics, masks=masks)
    images = {f"{t:05d}.png": label_writers.encode_png(mask) for t, mask in enumerate(masks)}
    label_writers.write_zip(tmp_path / "mask/a.zip", images | {"00007.png": b"damaged"})

    assert "1 of 2 clips failed" in annotate(write_list(tmp_path, path, fx=""), tmp_path / "out", code=1)

    assert [row["first_frame"] for row in index_rows(tmp_path / "out")] == [0]
    assert [row["first_frame"] for row in index_rows(tmp_path / "out", "failed")] == [5]


def test_frames_between_keyframes_are_solved_even_if_those_lie_outside_the_clip(tmp_path):
    truth = render().cameras.world_from_cam
    keys = np.array((0, 2, 12))
    label_writers.write_tum(tmp_path / "path.txt", truth[keys], keys / FPS)

    said = annotate(write_list(tmp_path, "path.txt"), tmp_path / "out", *SIZE)

    assert "the 10 frames between them are solved" in said
    clips = list(shards.read_clips(f"{tmp_path}/out/shards"))
    assert len(clips) >= 2
    for clip in clips:
        np.testing.assert_array_less(step_errors(clip.cameras.world_from_cam, truth[clip.frames]), (0.04, 0.005))


def test_misread_poses_refuse_also_the_clips_in_which_the_camera_waits(tmp_path):
    frames = [0] * 5 + list(range(13))
    label_writers.write_trajectory(tmp_path / "path.txt", render().cameras.world_from_cam[frames], "world-to-camera")
    source = write_list(tmp_path, "path.txt", rgb=scene.record(render().rgb[frames]))

    annotate(source, tmp_path / "out", *SIZE, code=1)

    (failure,) = index_rows(tmp_path / "out", "failed")
    assert "`world-to-camera" in failure["reason"]
    assert failure["first_frame"] is None
