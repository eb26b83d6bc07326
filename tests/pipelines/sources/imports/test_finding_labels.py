"""Listing a source finds the pose and depth files of its videos, and mistakes no other file for one."""

import tarfile
from pathlib import Path

import numpy as np
import pytest

from tests.support import label_writers
from tests.support.labeled_videos import ground_truth, write_video_with_pose_file, write_vipe
from worldreel.pipelines import sources
from worldreel.pipelines.sources import stamping
from worldreel.shared import files, label_files
from worldreel.shared.errors import InputError
from worldreel.shared.files import stamps


def listing_of_table(folder: Path, text: str) -> sources.Listing:
    for name in ("a.mp4", "b.mp4"):
        (folder / name).touch()
    (folder / "list.csv").write_text(text)
    return sources.Listing(str(folder / "list.csv"))


@pytest.mark.parametrize("cell", ["standing", "3", "skeletons.json", "b.mp4", "smpl.npz", '"[1, 2]"'])
def test_poses_column_is_ignored_if_it_names_no_camera_pose_files(tmp_path, cell):
    np.savez(tmp_path / "smpl.npz", poses=np.zeros((5, 72)), betas=np.zeros(10))
    listing = listing_of_table(tmp_path, f"video,poses,poses_step\na.mp4,{cell},fast\n")

    assert [entry.label_file for entry in listing] == [""]
    assert listing.left_out.unread_columns == ["poses", "poses_step"]


def test_a_column_of_label_files_is_read_in_every_row(tmp_path):
    listing = listing_of_table(tmp_path, "video,Pose File\na.mp4,a.pkl\nb.mp4,missing.npz\n")

    assert [entry.label_file for entry in listing] == [f"{tmp_path}/a.pkl", f"{tmp_path}/missing.npz"]
    assert listing.left_out.unread_columns == []


@pytest.mark.parametrize("cells", ["-1,1", "0,0", "1.5,1", "0,often", "1e30,1"])
def test_a_bad_start_or_step_fails_only_its_row(tmp_path, cells):
    listing = listing_of_table(tmp_path, f"video,poses,poses_start,poses_step\na.mp4,a.txt,{cells}\nb.mp4,b.txt,,2.0\n")

    assert [(entry.file_name, entry.poses_step) for entry in listing] == [("b.mp4", 2)]
    assert listing.left_out.num_bad_rows == 1


def test_poses_start_of_zero_survives_serialization(tmp_path):
    (entry,) = listing_of_table(tmp_path, "video,poses,poses_start\na.mp4,a.txt,0\n")

    assert sources.Entry(**entry.to_json()).poses_start == 0


def test_pose_paths_are_relative_to_the_list_and_not_to_the_video_folder(tmp_path):
    write_video_with_pose_file(tmp_path / "videos")
    (tmp_path / "list.csv").write_text("video,poses\nwalk.mp4,walk.txt\n")

    (entry,) = sources.entries(str(tmp_path / "list.csv"), video_folder=str(tmp_path / "videos"))

    assert entry.label_file == f"{tmp_path}/walk.txt"


def test_truncated_pose_file_is_not_mistaken_for_a_caption(tmp_path):
    pose_file = write_video_with_pose_file(tmp_path)
    pose_file.write_bytes(pose_file.read_bytes()[:400])

    (entry,) = sources.entries(str(tmp_path))

    assert (entry.caption, entry.label_file) == ("", str(pose_file))


@pytest.mark.parametrize("poses", [b"0 0.9 1.", b"0.5 " * 18, b"0.5 " * 19 + bytes(500)], ids=["cut", "18", "zeros"])
def test_realestate10k_file_without_a_valid_line_is_not_mistaken_for_a_caption(tmp_path, poses):
    (tmp_path / "walk.mp4").touch()
    (tmp_path / "walk.txt").write_bytes(b"https://example.com/walk\n" + poses)

    (entry,) = sources.entries(str(tmp_path))

    assert (entry.caption, entry.label_file) == ("", f"{tmp_path}/walk.txt")


@pytest.mark.parametrize(
    "caption",
    [
        "https://example.com/walk\n2024",
        "Countdown\n3 2 1",
        "walk.mp4\nA child walks.",
        "https://example.com/walk\n12.5 17.0",
        "walk.mp4\n1920 1080 30\nA child walks.",
    ],
)
def test_caption_with_a_url_or_numbers_is_not_mistaken_for_a_pose_file(tmp_path, caption):
    (tmp_path / "walk.mp4").touch()
    (tmp_path / "walk.txt").write_text(caption)

    (entry,) = sources.entries(str(tmp_path))

    assert entry.caption.split() == caption.split()


def test_poses_column_is_ignored_with_a_hint_if_import_labels_is_off(tmp_path, caplog):
    source = listing_of_table(tmp_path, "video,poses\na.mp4,a.txt\n").source

    (entry,) = sources.entries(source, import_labels=False)

    assert entry.label_file == ""
    assert "cut.import_labels=true" in caplog.text


@pytest.mark.parametrize(
    ("names", "missing"), [(("images", "depths", "intrinsic"), "cam_c2w"), (("video", "depth", "poses"), "intrinsics")]
)
def test_an_npz_with_incomplete_cameras_fails_with_the_missing_array(tmp_path, names, missing):
    np.savez(tmp_path / "a.npz", **dict.fromkeys(names, np.zeros(3)))

    (entry,) = sources.entries(f"npz:{tmp_path}")

    with pytest.raises(InputError, match=f"lacks .*{missing}"):
        label_files.open_labels(entry.label_file)


def test_a_tum_file_beside_a_video_is_no_caption(tmp_path):
    pose_file = write_video_with_pose_file(tmp_path)
    label_writers.write_tum(pose_file, ground_truth().cameras.world_from_cam, np.arange(5))

    (entry,) = sources.entries(str(tmp_path))

    assert (entry.caption, entry.label_file) == ("", "")


def test_pose_file_inside_a_tar_is_read_as_cameras_and_not_as_a_caption(tmp_path):
    write_video_with_pose_file(tmp_path)
    with tarfile.open(tmp_path / "a.tar", "w") as tar:
        for name in ("walk.mp4", "walk.txt"):
            tar.add(tmp_path / name, name)

    (entry,) = sources.entries(str(tmp_path / "a.tar"))

    assert entry.caption == ""
    assert len(label_files.open_labels(entry.label_file).world_from_cam) == 5


def test_only_the_most_complete_npz_of_each_video_is_listed(tmp_path):
    wanted = ["c/exports/npz/results.npz", "outputs/b_droid.npz", "outputs_cvd/a_sgd_cvd_hr.npz"]
    for name in [*wanted, "outputs/a_droid.npz", "c/exports/mini_npz/results.npz"]:
        files.write_whole(tmp_path / name, b"damaged")
    np.savez(tmp_path / "cache.npz", flows=np.zeros(3))
    listing = sources.Listing(f"npz:{tmp_path}")

    assert [entry.uri for entry in listing] == [f"{tmp_path}/{name}" for name in wanted]
    assert len(list(listing.left_out)) == 3


def test_an_npz_that_a_list_names_as_a_video_brings_its_own_labels(tmp_path):
    (tmp_path / "c.npz").touch()

    (entry,) = listing_of_table(tmp_path, "video\nc.npz\n")

    assert entry.label_file == entry.uri


def test_vipe_results_without_videos_ask_for_their_folder(tmp_path):
    write_vipe(tmp_path, with_video=False)

    with pytest.raises(InputError, match=r"source\.videos=FOLDER"):
        sources.entries(f"vipe:{tmp_path}")


def test_vipe_listing_skips_missing_videos_after_the_first_100(tmp_path):
    write_vipe(tmp_path)
    for number in range(150):
        (tmp_path / f"pose/{number}.npz").touch()
    listing = sources.Listing(f"vipe:{tmp_path}")

    assert list(listing)[-1].file_name == "walk.mp4"
    assert len(list(listing.left_out)) == 50


def test_given_labels_include_only_those_that_every_video_has(tmp_path):
    write_vipe(tmp_path, "a")
    write_vipe(tmp_path, "b")
    (tmp_path / "depth/b.zip").unlink()

    assert sources.Listing(f"vipe:{tmp_path}").given_labels() == {"cameras", "instances"}
    assert sources.Listing(f"{tmp_path}/rgb").given_labels() == set()


@pytest.mark.slow
def test_checking_many_label_files_in_a_bucket_needs_no_request_per_file(bucket, monkeypatch):
    entries = [sources.Entry(uri=f"{number}.mp4", label_file=f"{bucket}/pose/{number}.npz") for number in range(200)]
    files.write_whole(entries[0].label_file, b"poses")
    monkeypatch.setattr(stamps, "read", lambda uri: pytest.fail(f"asked for {uri}"))

    present, absent, *_ = stamping.Stamper().read_labels(entries)

    assert present[0] not in (stamps.ABSENT, stamps.UNREACHABLE)
    assert {*present[1:], *absent} == {stamps.ABSENT}


def test_poses_time_beside_a_start_of_zero_fails_its_row(tmp_path):
    listing = listing_of_table(tmp_path, "video,poses,poses_start,poses_time\na.mp4,a.txt,0,5\nb.mp4,b.txt,,5\n")

    assert [(entry.file_name, entry.poses_time) for entry in listing] == [("b.mp4", 5)]
