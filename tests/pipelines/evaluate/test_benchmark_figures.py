"""A benchmark figure is right or refused, even if frames are renumbered or poses have another convention."""

import json
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
from scipy.spatial.transform import Rotation

from tests.pipelines.evaluate.test_public_benchmarks import (
    START_S,
    blank_clip,
    random_path,
    score,
    with_cameras,
    write_davis,
    write_trajectory,
    write_tum,
)
from tests.support import scene
from tests.support.command import refusal, terminal_output
from tests.support.miniatures.independent import files
from tests.support.wrong_labels import write_run
from worldreel.pipelines.evaluate.ground_truth import filmed, layouts
from worldreel.pipelines.evaluate.labels.protocols import PROTOCOLS
from worldreel.pipelines.evaluate.labels.run import evaluate_labels
from worldreel.shared import label_files, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.files import write_whole
from worldreel.shared.origin import Origin
from worldreel.shared.shards import codecs

POSES = random_path(12)
_SCENERY = cv2.resize(np.random.default_rng(0).integers(0, 255, (6, 12, 3), np.uint8), (96, 48))
PAN = np.stack([_SCENERY[:, 2 * t : 2 * t + 64] for t in range(12)])
"""The frames of a camera that pans by two pixels in each."""


def write_source(path: Path, frames: np.ndarray) -> Path:
    """Writes a video file, or a folder of images that are numbered from 0."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix:
        path.write_bytes(codecs.encode_rgb(frames, 30))
    else:
        for t, frame in enumerate(frames):
            files.image(path / f"{t:06}.png", frame)
    return path


def write_truth(root: Path, layout: str) -> str:
    """Writes the sequence `PAN` with its poses, and returns its name."""
    if layout == "kitti":  # a renumbered excerpt has the names of its first images
        write_source(root / "sequences/04/image_2", PAN)
        (root / "sequences/04/calib.txt").write_text("P2: 50 0 32 0 0 50 24 0 0 0 1 0\n")
        (root / "poses").mkdir()
        np.savetxt(root / "poses/04.txt", POSES[:, :3].reshape(-1, 12))
        return "kitti_04"

    if layout == "tum":
        for image, frame in zip(sorted(write_tum(root / "desk", POSES).iterdir()), PAN):
            files.image(image, frame)
    elif layout == "npz":
        write_source(root / "desk/video.mp4", PAN)
        np.savez(root / "desk/truth.npz", frames=range(12), world_from_cam=POSES)
    elif layout == "dataset":
        write_run(root, with_cameras(blank_clip(root / "desk.mp4", range(12)).with_(rgb=PAN), POSES))
    else:
        write_trajectory(root / "desk/traj.txt", range(12), POSES)
    return "desk"


def label_copy(source: Path, shown: Sequence[int]) -> str:
    """Copies some frames of `PAN` to `source`, and returns a dataset with their exact cameras and a center crop."""
    write_source(source, PAN[shown])
    rgb = np.stack([cv2.resize(frame[:, 8:56], (24, 24), interpolation=cv2.INTER_AREA) for frame in PAN[shown]])
    clip = blank_clip(source, range(len(shown))).with_(rgb=rgb)
    return write_run(source.with_name("run"), with_cameras(clip, POSES[shown]))


@pytest.mark.parametrize("suffix", ["", ".mp4"])
@pytest.mark.parametrize("layout", ["tum", "kitti", "npz", "label files", "dataset"])
def test_a_renumbered_excerpt_is_refused(tmp_path: Path, layout: str, suffix: str) -> None:
    name = write_truth(tmp_path / "truth", layout)
    run = label_copy(tmp_path / f"{name}{suffix}", range(0, 12, 3))
    assert "original names" in refusal("evaluate", "labels", run, tmp_path / "truth", "--protocol=vggt")


@pytest.mark.parametrize("shown", [range(1, 12), range(11, -1, -1), [0, 1, 2, 3, 4, 5, 6, 7, 9]])
def test_a_deleted_copy_with_other_frames_is_refused_without_a_protocol_too(tmp_path: Path, shown: range) -> None:
    write_truth(tmp_path / "truth", "tum")
    run = label_copy(tmp_path / "desk.mp4", shown)
    (tmp_path / "desk.mp4").unlink()
    assert "original names" in refusal("evaluate", "labels", run, tmp_path / "truth")


def test_a_renumbered_excerpt_of_frames_that_hardly_differ_is_refused(tmp_path: Path) -> None:
    faint = PAN // 128 + 100
    for image, frame in zip(sorted(write_tum(tmp_path / "truth/desk", POSES).iterdir()), faint):
        files.image(image, frame)
    clip = blank_clip(write_source(tmp_path / "desk", faint[::3]), range(4)).with_(rgb=faint[::3])
    run = write_run(tmp_path / "run", with_cameras(clip, POSES[::3]))
    assert "has 4 frames" in refusal("evaluate", "labels", run, tmp_path / "truth", "--protocol=vggt")


@pytest.fixture
def reversed_run(tmp_path: Path) -> Path:
    """A dataset with all labels of a video that plays the sequence in `truth` backwards."""
    clip = scene.tiny("orbit", frames=9)
    source = write_tum(tmp_path / "truth/desk", clip.cameras.world_from_cam)
    for image, frame in zip(sorted(source.iterdir()), clip.rgb[::-1]):
        files.image(image, frame)
    estimated = {"metric": False, "origin": Origin.ESTIMATED}
    estimates = {"cameras": replace(clip.cameras, **estimated), "depth": replace(clip.depth, **estimated)}
    return Path(write_run(tmp_path / "run", clip.with_(source="desk.mp4", frames=np.arange(9), **estimates)))


def test_calibration_refuses_a_copy_with_other_frames(tmp_path: Path, reversed_run: Path) -> None:
    sequences = layouts.find(tmp_path / "truth")
    with pytest.raises(InputError, match="frame 0 shows frame 8"):
        list(filmed.read_clips(reversed_run, filmed.match_rows(reversed_run, sequences)[0], sequences))


@pytest.mark.slow
def test_the_export_of_a_copy_with_other_frames_is_refused(tmp_path: Path, reversed_run: Path) -> None:
    terminal_output("export", reversed_run, "--format=npz", "--no-motion", "--workers=1", "--to", tmp_path / "npz")
    assert "original names" in refusal("evaluate", "labels", tmp_path / "npz", tmp_path / "truth", "--protocol=vggt")


@pytest.mark.parametrize("suffix", ["", ".mp4"])
@pytest.mark.parametrize(
    ("layout", "count"), [("tum", 12), ("tum", 4), ("kitti", 4), ("npz", 4), ("label files", 12), ("dataset", 4)]
)
def test_a_renumbered_copy_of_the_first_frames_is_scored(tmp_path: Path, layout: str, count: int, suffix: str) -> None:
    name = write_truth(tmp_path / "truth", layout)
    run = label_copy(tmp_path / f"{name}{suffix}", range(count))
    assert score(run, tmp_path / "truth", "vggt")["total"]["cameras.ate"] < 1e-6


def test_a_shorter_copy_is_scored_against_a_clip_that_begins_later_than_its_video(tmp_path: Path) -> None:
    def label(source: Path) -> AnnotatedClip:
        return with_cameras(blank_clip(source, range(4, 9)).with_(rgb=PAN[4:9]), POSES[4:9])

    truth = write_run(tmp_path / "truth", label(write_source(tmp_path / "whole/desk.mp4", PAN)))
    run = write_run(tmp_path / "run", label(write_source(tmp_path / "desk.mp4", PAN[:9])))
    assert score(run, truth, "vggt")["total"]["cameras.ate"] < 1e-6


def test_two_videos_with_one_path_are_not_scored_as_one(tmp_path: Path) -> None:
    write_truth(tmp_path / "truth", "label files")
    for name, frames in (("first", range(6)), ("second", range(6, 12))):
        clip = with_cameras(blank_clip(tmp_path / "desk.mp4", frames), POSES[frames]).with_(id=name)
        row = shards.index_row(clip) | {"source_sha256": name}
        shards.write_shard(tmp_path / "merged/shards", name, [(name, shards.encode(clip, shards.Store()), row)])

    assert "several videos" in refusal("evaluate", "labels", tmp_path / "merged", tmp_path / "truth", "--protocol=vggt")

    # They are no obstacle if only another video has ground truth.
    (tmp_path / "truth/desk").rename(tmp_path / "truth/hall")
    write_run(tmp_path / "merged", with_cameras(blank_clip(tmp_path / "hall.mp4", range(12)), POSES))
    assert score(tmp_path / "merged", tmp_path / "truth", "vggt")["total"]["cameras.ate"] < 1e-6


def test_a_deleted_excerpt_is_refused_if_the_truth_is_label_files(tmp_path: Path) -> None:
    write_truth(tmp_path / "truth", "label files")
    run = label_copy(tmp_path / "desk.mp4", range(0, 12, 3))
    (tmp_path / "desk.mp4").unlink()
    assert "original names" in refusal("evaluate", "labels", run, tmp_path / "truth", "--protocol=vggt")


def test_the_length_of_a_video_in_a_bucket_shows_whether_it_is_an_excerpt(tmp_path: Path, bucket: str) -> None:
    write_truth(tmp_path / "truth", "label files")
    source = f"{bucket}/desk.mp4"
    run = write_run(tmp_path / "run", with_cameras(blank_clip(tmp_path, range(4)).with_(source=source), POSES[:4]))

    write_whole(source, codecs.encode_rgb(PAN, 30))
    assert score(run, tmp_path / "truth", "vggt")["total"]["cameras.ate"] < 1e-6
    write_whole(source, codecs.encode_rgb(PAN[::3], 30))
    assert "has 4 frames" in refusal("evaluate", "labels", run, tmp_path / "truth", "--protocol=vggt")


@pytest.mark.parametrize("frames", [range(12), range(9), range(0, 12, 3)], ids=str)
def test_labels_that_span_a_deleted_video_are_scored(tmp_path: Path, frames: range) -> None:
    write_truth(tmp_path / "truth", "label files")
    run = write_run(tmp_path / "run", with_cameras(blank_clip(tmp_path / "desk.mp4", frames), POSES[frames]))
    assert score(run, tmp_path / "truth", "vggt")["total"]["cameras.ate"] < 1e-6


@pytest.mark.parametrize("lengths", [1.3, np.linspace(0.5, 2, 12)[:, None]], ids=["equal", "varying"])
def test_quaternions_of_any_length_are_normalized(tmp_path: Path, lengths: float | np.ndarray) -> None:
    write_tum(tmp_path / "truth/desk", POSES)
    write_trajectory(path := tmp_path / "pred/desk/traj.txt", range(12), POSES)
    rows = np.loadtxt(path)
    rows[:, 4:] *= lengths
    np.savetxt(path, rows)
    assert score(tmp_path / "pred", tmp_path / "truth", "vggt")["total"]["cameras.rpe_rotation_deg"] < 0.01


def write_in_convention(path: Path, poses: np.ndarray, words: str) -> None:
    poses = poses @ np.diag([1, -1, -1, 1]) if "opengl" in words else poses
    poses = np.linalg.inv(poses) if "world-to-camera" in words else poses
    quaternions = np.roll(Rotation.from_matrix(poses[:, :3, :3]).as_quat(), int("wxyz" in words), axis=1)
    rows = np.column_stack((range(len(poses)), poses[:, :3, 3], quaternions))
    path.parent.mkdir(parents=True, exist_ok=True)
    np.savetxt(path, poses[:, :3].reshape(-1, 12) if "matrices" in words else rows)


@pytest.mark.parametrize(
    "words", ["wxyz", "opengl", "world-to-camera", "world-to-camera opengl wxyz", "opengl matrices"]
)
@pytest.mark.parametrize(("side", "option"), [("pred", "poses_convention"), ("truth", "true_poses_convention")])
def test_poses_in_another_convention_are_refused_with_the_option_that_reads_them(
    tmp_path: Path, words: str, side: str, option: str
) -> None:
    if side == "pred":
        write_tum(tmp_path / "truth/desk", POSES)
    else:
        write_run(tmp_path / "pred", with_cameras(blank_clip(tmp_path / "desk.mp4", range(12)), POSES))
    write_in_convention(tmp_path / side / "desk/pred_traj.txt", POSES, words)

    message = refusal("evaluate", "labels", tmp_path / "pred", tmp_path / "truth", "--protocol=monst3r")

    remedy = message.partition("--set '")[2].partition("'")[0]
    assert remedy.startswith(f"files.{option}=")
    total = score(tmp_path / "pred", tmp_path / "truth", "monst3r", remedy)["total"]
    assert (total["cameras.rpe_translation"], total["cameras.auc30"]) == pytest.approx((0, 1), abs=1e-6)


def test_another_convention_is_noticed_even_if_the_camera_does_not_turn(tmp_path: Path) -> None:
    poses = POSES.copy()
    poses[:, :3, :3] = np.eye(3)
    write_tum(tmp_path / "truth/desk", poses)
    write_in_convention(tmp_path / "pred/desk/traj.txt", poses, "opengl")
    with pytest.raises(InputError, match="poses_convention"):
        score(tmp_path / "pred", tmp_path / "truth", "vggt")


def test_a_stated_convention_is_obeyed_with_a_warning_if_another_fits(tmp_path: Path) -> None:
    write_tum(tmp_path / "truth/desk", POSES)
    write_in_convention(tmp_path / "pred/desk/traj.txt", POSES, "wxyz")
    options = ("--protocol=vggt", "--set=files.poses_convention=xyzw")
    assert "wxyz" in terminal_output("evaluate", "labels", tmp_path / "pred", tmp_path / "truth", *options)


@pytest.mark.parametrize("poses", [POSES[np.random.default_rng(0).permutation(12)], np.tile(np.eye(4), (12, 1, 1))])
def test_a_merely_bad_trajectory_is_scored(tmp_path: Path, poses: np.ndarray) -> None:
    write_tum(tmp_path / "truth/desk", POSES)
    write_trajectory(tmp_path / "pred/desk/traj.txt", range(12), poses)
    assert score(tmp_path / "pred", tmp_path / "truth", "vggt")["total"]["cameras.ate"] > 0.1


def test_a_trajectory_with_its_quaternions_before_its_positions_is_refused(tmp_path: Path) -> None:
    write_tum(tmp_path / "truth/desk", POSES)
    write_trajectory(path := tmp_path / "pred/desk/traj.txt", range(12), POSES)
    np.savetxt(path, np.loadtxt(path)[:, [0, 4, 5, 6, 7, 1, 2, 3]])
    with pytest.raises(InputError, match="in this order"):
        score(tmp_path / "pred", tmp_path / "truth", "vggt")


def to_bonns_markers(poses: np.ndarray) -> np.ndarray:
    """Turns cameras by the two transforms of Bonn's published calibration."""
    ros = np.array([[-1, 0, 0], [0, 0, 1], [0, 1, 0]])
    markers = np.array([[1.0157, 0.1828, -0.2389], [0.0009, -0.8431, -0.6413], [-0.3009, 0.6147, -0.8085]])
    u, _, vt = np.linalg.svd(ros @ markers)
    turned = poses.copy()
    turned[:, :3, :3] = poses[:, :3, :3] @ (u @ vt).T
    return turned


@pytest.mark.parametrize("is_download", [True, False])
def test_bonns_marker_orientations_are_turned_into_the_cameras(tmp_path: Path, is_download: bool) -> None:
    folder = tmp_path / "truth/rgbd_bonn_crowd"
    write_tum(folder, to_bonns_markers(POSES))
    if not is_download:
        (folder / "rgb.txt").unlink()
    write_trajectory(tmp_path / "pred" / folder.name / "traj.txt", START_S + np.arange(12) / 30, POSES)
    assert score(tmp_path / "pred", tmp_path / "truth", "vggt")["total"]["cameras.rpe_rotation_deg"] < 0.01


def test_bonns_ground_truth_under_another_name_is_refused_with_the_name_that_reads_it(tmp_path: Path) -> None:
    write_trajectory(path := tmp_path / "truth/rgbd_bonn_crowd/traj.txt", range(12), to_bonns_markers(POSES))
    write_trajectory(tmp_path / "pred/rgbd_bonn_crowd/traj.txt", range(12), POSES)
    with pytest.raises(InputError, match=r"Bonn's markers.*groundtruth\.txt"):
        score(tmp_path / "pred", tmp_path / "truth", "vggt")

    path.rename(path.with_name("groundtruth.txt"))
    assert score(tmp_path / "pred", tmp_path / "truth", "vggt")["total"]["cameras.rpe_rotation_deg"] < 0.01


def test_bonns_converted_poses_are_refused_with_the_name_that_reads_them(tmp_path: Path) -> None:
    write_trajectory(path := tmp_path / "truth/rgbd_bonn_crowd/groundtruth.txt", range(12), POSES)
    write_trajectory(tmp_path / "pred/rgbd_bonn_crowd/traj.txt", range(12), POSES)
    with pytest.raises(InputError, match=r"converted twice.*groundtruth_camera\.txt"):
        score(tmp_path / "pred", tmp_path / "truth", "vggt")

    path.rename(path.with_name("groundtruth_camera.txt"))
    assert score(tmp_path / "pred", tmp_path / "truth", "vggt")["total"]["cameras.rpe_rotation_deg"] < 0.01


@pytest.mark.parametrize(
    ("name", "is_markers"),
    [
        ("crowd/groundtruth.txt", True),
        ("crowd/groundtruth_110.txt", True),
        ("crowd/groundtruth_camera.txt", False),
        ("rgbd_bonn_crowd/ours.txt", False),
    ],
)
def test_the_importer_turns_bonns_ground_truth_but_not_an_estimate(tmp_path: Path, name: str, is_markers: bool) -> None:
    write_trajectory(tmp_path / name, 1548339819 + np.arange(12) / 30, to_bonns_markers(POSES) if is_markers else POSES)
    np.testing.assert_allclose(label_files.open_labels(str(tmp_path / name)).world_from_cam, POSES, atol=2e-4)


def test_bonn_has_a_true_focal_length(tmp_path: Path) -> None:
    write_tum(tmp_path / "rgbd_bonn_crowd", POSES)
    assert layouts.find(tmp_path)["rgbd_bonn_crowd"].ground_truth().intrinsics[0][0] == pytest.approx(542.82)


ONLY_FOR_DEPTH = [
    "alley_1",
    "ambush_2",
    "ambush_7",
    "bamboo_1",
    "bamboo_2",
    "bandage_1",
    "bandage_2",
    "mountain_1",
    "shaman_2",
]


@pytest.fixture
def sintel(tmp_path: Path) -> tuple[Path, Path]:
    """Predictions and label files, which agree except in the nine sequences that papers use only for depth."""
    depth = np.random.default_rng(0).uniform(1, 9, (4, 4, 4))
    for name in (*PROTOCOLS["pi3"].sequences, *ONLY_FOR_DEPTH):
        for side in ("pred", "truth"):
            is_wrong = side == "pred" and name in ONLY_FOR_DEPTH
            write_trajectory(tmp_path / side / name / "traj.txt", range(4), POSES[4:8] if is_wrong else POSES[:4])
            np.save(tmp_path / side / name / "depth.npy", depth * (1 + is_wrong))
    return tmp_path / "pred", tmp_path / "truth"


@pytest.mark.parametrize(("protocol", "abs_rel"), [("monst3r", 9 / 23), ("cut3r", 9 / 23), ("pi3", 0)])
def test_sintels_depth_and_cameras_are_scored_on_their_own_sequences(
    sintel: tuple[Path, Path], protocol: str, abs_rel: float
) -> None:
    result = score(*sintel, protocol, "depth.fit=none")
    assert (result["total"]["depth.abs_rel"], result["total"]["cameras.ate"]) == pytest.approx((abs_rel, 0), abs=1e-6)
    assert result["partial"] == []


def test_the_camera_sequences_of_sintel_are_partial_only_for_depth(sintel: tuple[Path, Path]) -> None:
    for name in ONLY_FOR_DEPTH:
        shutil.rmtree(sintel[0] / name)
    assert score(*sintel, "cut3r")["partial"] == ["the figures for depth cover 14 of 23 videos"]

    for path in sintel[0].glob("*/depth.npy"):
        path.unlink()
    assert score(*sintel, "cut3r")["partial"] == []


def test_given_sequences_apply_to_depth_and_cameras(sintel: tuple[Path, Path]) -> None:
    scored = score(*sintel, "cut3r", "sequences=" + json.dumps(["alley_1"]))["sequences"]
    assert {name: list(kinds) for name, kinds in scored.items()} == {"alley_1": ["depth", "cameras"]}


@pytest.mark.parametrize("stray", ["labels", "metadata.parquet", "archives/DAVIS.tar", "arrays/dog.npz"])
def test_other_files_below_a_benchmark_do_not_hide_it(tmp_path: Path, stray: str) -> None:
    root = tmp_path / "DAVIS"
    clips = write_davis(root)
    run = write_run(tmp_path / "run", *clips)
    if stray == "labels":
        write_run(root / stray, *clips)
    else:
        (root / stray).parent.mkdir(exist_ok=True)
        (root / stray).touch()

    assert score(run, root, "davis")["total"]["masks.J"] == pytest.approx(0.75)
    assert evaluate_labels(run, str(root))[1]["total"]["dynamic.iou"] == 1


def test_a_parquet_file_does_not_hide_another_methods_output(tmp_path: Path) -> None:
    write_tum(tmp_path / "truth/desk", POSES)
    write_trajectory(tmp_path / "pred/desk/traj.txt", range(12), POSES)
    (tmp_path / "pred/desk/log.parquet").touch()
    assert score(tmp_path / "pred", tmp_path / "truth", "vggt")["total"]["cameras.ate"] < 1e-6
