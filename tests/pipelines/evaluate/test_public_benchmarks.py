"""`evaluate labels` on miniatures of the public benchmarks, in the layouts in which they are downloaded."""

import json
import shutil
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pytest
from PIL import Image

from tests.support import scene
from tests.support.command import TINY, refusal, terminal_output, worldreel
from tests.support.miniatures.independent import extra_sets, files
from tests.support.miniatures.independent.world import World
from tests.support.wrong_labels import write_run
from worldreel.annotate.datasets.importing.estimates import mark_imported
from worldreel.pipelines.evaluate.labels import by_protocol
from worldreel.pipelines.evaluate.labels.run import evaluate_labels
from worldreel.shared.clip import AnnotatedClip, Cameras, Depth, Motion
from worldreel.shared.errors import InputError
from worldreel.shared.origin import Origin
from worldreel.shared.source_map import SourceMap

START_S = 1305031229.5
ORIGIN = np.array([1.0, 2.0, 1.5])


def score(pred: object, truth: object, protocol: str, *overrides: str) -> dict:
    return by_protocol.evaluate(str(pred), str(truth), protocol, overrides)[1][protocol]


def blank_clip(source: Path, frames: Iterable[int], size: tuple[int, int] = (16, 16)) -> AnnotatedClip:
    numbers = np.array(list(frames))
    rgb = np.zeros((len(numbers), *size, 3), np.uint8)
    return AnnotatedClip(id=f"clip{numbers[0]}", rgb=rgb, fps=30.0, source=str(source), frames=numbers)


def with_cameras(clip: AnnotatedClip, poses: np.ndarray) -> AnnotatedClip:
    intrinsics = np.tile((16.0, 16, 8, 8), (len(poses), 1))
    relative = np.linalg.inv(poses[0]) @ poses
    return clip.with_(cameras=Cameras(world_from_cam=relative, intrinsics=intrinsics, metric=False, source="flow_ba"))


def random_path(count: int) -> np.ndarray:
    """Returns poses so irregular that no alignment hides a shift by one frame."""
    rng = np.random.default_rng(0)
    poses = np.tile(np.eye(4), (count, 1, 1))
    poses[:, :3, 3] = ORIGIN + rng.normal(0, 0.3, (count, 3))
    poses[:, :3, :3] = [cv2.Rodrigues(vector)[0] for vector in rng.normal(0, 0.3, (count, 3))]
    return poses


def write_trajectory(path: Path, times: Iterable[float], poses: np.ndarray) -> None:
    rows = []
    for time, pose in zip(times, poses):
        vector = cv2.Rodrigues(pose[:3, :3])[0][:, 0]
        angle = max(float(np.linalg.norm(vector)), 1e-12)
        rows.append((time, *pose[:3, 3], *(np.sin(angle / 2) * vector / angle), np.cos(angle / 2)))
    path.parent.mkdir(parents=True, exist_ok=True)
    np.savetxt(path, rows, "%.9f")


def write_tum(folder: Path, poses: np.ndarray, depth: np.ndarray | None = None) -> Path:
    """Writes a sequence of TUM RGB-D or Bonn, and returns its folder of frames."""
    times = START_S + np.arange(len(poses)) / 30
    write_trajectory(folder / "groundtruth.txt", times + 0.002, poses)
    depth = np.ones((len(poses), 16, 16)) if depth is None else depth
    stored = np.where(depth < 13, depth * 5000, 0).astype(np.uint16)
    for kind, images in (("rgb", np.zeros(depth.shape, np.uint8)), ("depth", stored)):
        (folder / f"{kind}.txt").write_text("".join(f"{time:.6f} {kind}/{time:.6f}.png\n" for time in times))
        for time, image in zip(times, images):
            files.image(folder / kind / f"{time:.6f}.png", image)
    return folder / "rgb"


def write_davis(root: Path, name: str = "dog") -> list[AnnotatedClip]:
    """Writes ten frames, and returns two exact clips of half the size, whose crop shows 3/4 of the moving object."""
    masks = np.zeros((10, 32, 64), bool)
    for t, mask in enumerate(masks):
        mask[2 * t : 2 * t + 8, 4:20] = True
        files.image(root / f"JPEGImages/480p/{name}/{t:05}.jpg", np.zeros((32, 64, 3), np.uint8))
        files.image(root / f"Annotations/480p/{name}/{t:05}.png", mask.astype(np.uint8) * 255)
    off_center = SourceMap.centered((32, 64), (16, 16), crop=(8, 0, 40, 32))
    return [
        blank_clip(root / "JPEGImages/480p" / name, frames).with_(
            source_map=off_center, motion=Motion.of_masks(masks[frames][:, ::2, 8:40:2], "test")
        )
        for frames in (range(5), range(5, 10))
    ]


def test_cropped_clips_are_scored_as_one_video_in_the_pixels_of_the_source(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", *write_davis(tmp_path / "DAVIS"))

    table = worldreel("evaluate", "labels", run, tmp_path / "DAVIS", "--protocol=davis", "--json", tmp_path / "a.json")

    result = json.loads((tmp_path / "a.json").read_text())["davis"]
    assert list(result["sequences"]) == ["dog"]
    assert result["total"]["masks.J"] == pytest.approx(0.75)
    assert result["partial"] == [
        "1 of 20 sequences are scored",
        "dog: 50% of the image was cropped, and counts as static",
    ]
    assert table.splitlines()[1].endswith("partial")


def test_frames_without_a_mask_count_against_the_prediction(tmp_path: Path) -> None:
    first, _ = write_davis(tmp_path / "DAVIS")
    result = score(write_run(tmp_path / "run", first), tmp_path / "DAVIS", "davis")
    assert result["total"]["masks.J"] == pytest.approx(0.75 / 2)
    assert "dog: 4 of 8 frames have no mask, and count as static" in result["partial"]


@pytest.mark.parametrize(
    ("missing", "code"),
    [
        ("Annotations/480p/dog/00003.png", 0),
        ("Annotations", 1),
        ("JPEGImages", 1),
        ("JPEGImages/480p/dog/00003.jpg", 1),
    ],
)
def test_missing_frames_and_ground_truth_are_named(tmp_path: Path, missing: str, code: int) -> None:
    root = tmp_path / "DAVIS"
    run = write_run(tmp_path / "run", *write_davis(root))
    (root / missing).rename(tmp_path / "moved")
    assert str(root / missing) in worldreel("evaluate", "labels", run, root, "--protocol=davis", code=code)


def test_depth_is_scored_inside_the_crop_and_away_from_holes(tmp_path: Path) -> None:
    depth = np.tile(np.linspace(2, 4, 64, dtype=np.float32), (5, 32, 1))
    source = write_tum(tmp_path / "tum/desk", random_path(5), depth)
    z = (depth[:, ::2, 16:48:2] + depth[:, ::2, 17:48:2]) * 3
    z[:, 4:8] = 0
    clip = blank_clip(source, range(5)).with_(depth=Depth(z=z, valid=z > 0, metric=False, source="test"))

    total = score(write_run(tmp_path / "run", clip), tmp_path / "tum", "pi3")["total"]

    assert total["depth.abs_rel"] < 0.005
    assert total["depth.coverage"] == 0.5 * 0.75


@pytest.mark.slow
def test_clips_of_different_scales_are_joined_and_their_export_scores_the_same(tmp_path: Path) -> None:
    whole = scene.clip("lateral", frames=10, height=96, width=128, focal=120.0)
    source = write_tum(tmp_path / "tum/desk", whole.cameras.world_from_cam, whole.depth.z)
    clips = []
    for first, scale in ((0, 1), (5, 3)):
        clip = whole.cut(first, first + 4)
        poses = clip.cameras.world_from_cam.copy()
        poses[:, :3, 3] *= scale
        cameras = replace(clip.cameras, world_from_cam=poses, metric=False)
        depth = replace(clip.depth, z=clip.depth.z * scale, metric=False, origin=Origin.ESTIMATED)
        clips.append(clip.with_(id=f"clip{first}", source=str(source), cameras=cameras, depth=depth))
    run = write_run(tmp_path / "run", *clips)
    worldreel(
        "export",
        run,
        "--shot",
        "--format=npz",
        "--no-motion",
        "--size=stored",
        "--workers=1",
        "--to",
        tmp_path / "shots",
    )

    result = score(run, tmp_path / "tum", "pi3")

    assert result["partial"] == []
    assert result["total"]["cameras.ate"] < 0.01
    assert result["total"]["depth.abs_rel"] < 0.02
    assert score(tmp_path / "shots", tmp_path / "tum", "pi3")["total"] == pytest.approx(result["total"], abs=1e-5)


def test_of_a_broken_camera_path_the_longest_piece_is_scored_and_reported(tmp_path: Path) -> None:
    poses = random_path(20)
    source = write_tum(tmp_path / "tum/desk", poses)
    clips = [with_cameras(blank_clip(source, frames), poses[frames]) for frames in (range(5), range(13, 20))]

    result = score(write_run(tmp_path / "run", *clips), tmp_path / "tum", "vggt")

    assert result["total"]["cameras.ate"] < 1e-6
    assert "desk: cameras are scored on 7 of 20 frames" in result["partial"]


def test_an_excerpt_of_tums_frames_is_matched_by_file_name_with_and_without_a_protocol(tmp_path: Path) -> None:
    poses = random_path(12)
    folder = tmp_path / "tum/freiburg1_desk"
    excerpt = shutil.copytree(write_tum(folder, poses), folder / "rgb_5")
    for image in sorted(excerpt.iterdir())[:7]:
        image.unlink()
    run = write_run(tmp_path / "run", with_cameras(blank_clip(excerpt, range(5)), poses[7:]))

    assert score(run, folder, "vggt")["total"]["cameras.ate"] < 1e-6
    assert evaluate_labels(run, str(folder))[1]["total"]["cameras.ate"] < 1e-6


@pytest.mark.parametrize(
    ("name", "frames", "count"),
    [("rgbd_bonn_crowd2", range(30, 140), 5), ("rgbd_dataset_freiburg3_walking_xyz", range(0, 270, 3), 8)],
)
def test_only_the_papers_frames_of_bonn_and_tum_count(tmp_path: Path, name: str, frames: range, count: int) -> None:
    poses = random_path(frames.stop + 5)
    source = write_tum(tmp_path / "data" / name, poses)
    poses[np.setdiff1d(range(len(poses)), frames)] = np.eye(4)
    run = write_run(tmp_path / "run", with_cameras(blank_clip(source, range(len(poses))), poses))

    result = score(run, tmp_path / "data", "monst3r")

    assert result["total"]["cameras.ate"] < 1e-6
    assert result["partial"] == [f"1 of {count} sequences are scored"]


def test_a_subsampled_trajectory_is_matched_by_timestamp_or_frame_number_but_not_by_row(tmp_path: Path) -> None:
    poses = random_path(12)
    write_tum(tmp_path / "tum/desk", poses)
    frames = np.array([1, 4, 5, 9, 11])
    for times in (START_S + frames / 30, frames):
        write_trajectory(tmp_path / "pred/desk/traj.txt", times, poses[frames])
        total = score(tmp_path / "pred", tmp_path / "tum", "vggt")["total"]
        assert (total["cameras.ate"], total["cameras.coverage"]) == pytest.approx((0, 5 / 12), abs=1e-6)

    write_trajectory(tmp_path / "pred/desk/traj.txt", range(5), poses[frames])
    with pytest.raises(InputError, match="has 5 frames, expected all 12"):
        score(tmp_path / "pred", tmp_path / "tum", "vggt")


def test_tums_poses_are_scored_without_its_images_which_are_reported(tmp_path: Path) -> None:
    poses = random_path(5)
    source = write_tum(tmp_path / "desk", poses)
    shutil.rmtree(source)
    run = write_run(tmp_path / "run", with_cameras(blank_clip(source, range(5)), poses))
    (reason,) = score(run, tmp_path / "desk", "vggt")["partial"]
    assert f"lacks {source}/{START_S:.6f}.png and 4 more" in reason


def test_seven_scenes_is_scored_against_its_published_poses(tmp_path: Path) -> None:
    folder = tmp_path / "7scenes/chess/seq-01"
    poses = random_path(5)
    for t, pose in enumerate(poses):
        files.image(folder / f"frame-{t:06}.color.jpg", np.zeros((16, 16, 3), np.uint8))
        np.savetxt(folder / f"frame-{t:06}.pose.txt", pose)
    run = write_run(tmp_path / "run", with_cameras(blank_clip(folder, range(5)), poses))
    assert score(run, tmp_path / "7scenes", "vggt")["sequences"]["chess_seq-01"]["cameras"]["ate"] < 1e-6


@pytest.mark.parametrize("prefix", ["", "sintel:"])
def test_sintels_frames_keep_their_labels_if_a_file_is_missing(tmp_path: Path, prefix: str) -> None:
    world = World()
    root = tmp_path / "sintel"
    extra_sets.sintel(root, world, sequence="alley_2")
    missing = root / "training/depth/alley_2/frame_0001.dpt"
    missing.unlink()
    z = np.where(world.sky, 0, world.z).astype(np.float32)
    clip = blank_clip(root / "training/final/alley_2", range(6), z.shape[1:])
    run = write_run(tmp_path / "run", clip.with_(depth=Depth(z=z, valid=z > 0, metric=False, source="test")))

    result = score(run, f"{prefix}{root}", "pi3")

    assert result["total"]["depth.abs_rel"] < 1e-5
    assert result["partial"] == ["1 of 14 sequences are scored", f"alley_2: the sequence lacks {missing}"]
    assert evaluate_labels(run, f"{prefix}{root}")[1]["total"]["depth.median.abs_rel"] < 1e-5


@pytest.mark.slow
def test_a_benchmarks_imported_ground_truth_is_refused(tmp_path: Path) -> None:
    root, run = tmp_path / "sintel", tmp_path / "run"
    extra_sets.sintel(root, World(num_frames=9))
    worldreel("annotate", f"sintel:{root}", run, "--recipe=embedded", "--inline", *TINY)

    for truth in (f"sintel:{root}", root):
        assert "imported from its ground truth" in refusal("evaluate", "labels", run, truth, "--protocol=vggt")
    assert "were imported" in terminal_output("evaluate", "labels", run, run)

    worldreel("export", run, "--format=npz", "--no-motion", "--size=stored", "--workers=1", "--to", tmp_path / "npz")
    assert "imported measurements" in refusal("evaluate", "labels", tmp_path / "npz", root, "--protocol=vggt")


def test_imported_true_poses_are_refused_and_imported_estimates_get_a_warning(tmp_path: Path) -> None:
    poses = random_path(5)
    clip = with_cameras(blank_clip(write_tum(tmp_path / "desk", poses), range(5)), poses)
    copied = write_run(tmp_path / "copied", mark_imported(clip, poses[0], "file"))
    estimated = write_run(tmp_path / "estimated", mark_imported(clip, np.eye(4), "file"))

    arguments = (tmp_path / "desk", "--protocol=vggt")
    assert "imported from its ground truth" in refusal("evaluate", "labels", copied, *arguments)
    assert "1 clip were imported" in terminal_output("evaluate", "labels", estimated, *arguments)
    assert "1 clip were imported" in terminal_output("evaluate", "labels", copied, tmp_path / "desk")


def test_every_third_frame_of_tum_is_counted_among_those_with_a_pose(tmp_path: Path) -> None:
    folder = tmp_path / "tum/rgbd_dataset_freiburg3_walking_xyz"
    poses = random_path(275)
    write_tum(folder, poses)
    posed = np.delete(np.arange(275), [0, 100])
    write_trajectory(folder / "groundtruth.txt", START_S + posed / 30, poses[posed])
    write_trajectory(tmp_path / "pred" / folder.name / "pred_traj.txt", range(90), poses[posed[:270:3]])
    assert score(tmp_path / "pred", folder, "monst3r")["total"]["cameras.ate"] < 1e-6

    write_trajectory(tmp_path / "pred" / folder.name / "pred_traj.txt", range(4), poses[1:11:3])
    listed = "frames=" + json.dumps({folder.name: [1, 4, 7, 10]})
    assert score(tmp_path / "pred", folder, "monst3r", listed)["total"]["cameras.ate"] < 1e-6

    write_trajectory(folder / "groundtruth.txt", START_S + posed[:12] / 30, poses[posed[:12]])
    assert "4 of the protocol's 90 frames" in score(tmp_path / "pred", folder, "monst3r")["partial"][-1]


def test_a_sequence_is_scored_beside_those_of_a_paper_that_were_not_labeled(tmp_path: Path) -> None:
    for name in ("desk", "rgbd_dataset_freiburg3_walking_xyz"):
        write_tum(tmp_path / "tum" / name, random_path(5))
    write_trajectory(tmp_path / "pred/desk/traj.txt", range(5), random_path(5))
    assert list(score(tmp_path / "pred", tmp_path / "tum", "monst3r")["sequences"]) == ["desk"]


@pytest.mark.parametrize("name", ["rgbd_bonn_person_tracking", "person_tracking"])
def test_depthcrafter_has_its_own_sequences_frames_and_range_on_bonn(tmp_path: Path, name: str) -> None:
    depth = np.random.default_rng(0).uniform(1, 9, (145, 4, 4))
    depth[:, 0] = 12
    write_tum(tmp_path / "bonn/rgbd_bonn_person_tracking", random_path(145), depth)
    (tmp_path / "pred" / name).mkdir(parents=True)
    np.save(tmp_path / "pred" / name / "depth.npy", depth)

    result = score(tmp_path / "pred", tmp_path / "bonn", "depthcrafter")

    assert result["total"]["depth.pixels"] == 110 * 12
    assert result["partial"] == ["1 of 5 sequences are scored"]


@pytest.mark.parametrize(("name", "protocol", "count"), [("dog", "monst3r", 20), ("alley_1", "vggt", 23)])
def test_a_part_of_a_benchmark_is_partial_under_any_protocol(
    tmp_path: Path, name: str, protocol: str, count: int
) -> None:
    write_trajectory(tmp_path / name / "traj.txt", range(5), random_path(5))
    assert score(tmp_path, tmp_path, protocol)["partial"] == [f"1 of {count} sequences are scored"]


@pytest.mark.parametrize("names", [["rgbd_bonn_crowd2", "rgbd_bonn_static"], ["take", "take.1"]])
def test_folders_of_label_files_are_scored_in_full_whatever_their_names(tmp_path: Path, names: list[str]) -> None:
    for name in names:
        write_trajectory(tmp_path / name / "traj.txt", range(5), random_path(5))
    assert sorted(score(tmp_path, tmp_path, "monst3r")["sequences"]) == names


def test_a_prediction_beside_a_list_of_images_is_not_taken_for_a_benchmark(tmp_path: Path) -> None:
    write_tum(tmp_path / "desk", random_path(5))
    write_trajectory(tmp_path / "pred/desk/traj.txt", range(5), random_path(5))
    shutil.copy(tmp_path / "desk/rgb.txt", tmp_path / "pred/desk")
    assert score(tmp_path / "pred", tmp_path / "desk", "vggt")["total"]["cameras.ate"] < 1e-6


def test_label_files_may_hold_only_the_labeled_frames_but_no_other_excerpt(tmp_path: Path) -> None:
    poses = random_path(9)
    run = write_run(tmp_path / "run", with_cameras(blank_clip(tmp_path / "desk.mp4", range(3, 12)), poses))
    write_trajectory(tmp_path / "truth/desk/traj.txt", range(9), poses)
    assert score(run, tmp_path / "truth", "vggt")["total"]["cameras.ate"] < 1e-6

    write_trajectory(tmp_path / "truth/desk/traj.txt", range(8), poses[1:])
    with pytest.raises(InputError, match="the ground truth has 8 frames"):
        score(run, tmp_path / "truth", "vggt")


@pytest.mark.parametrize(("columns", "expected"), [(slice(8, 40, 2), 1), (slice(0, 64, 2), 0.75)])
def test_label_files_may_show_the_crop_or_the_resized_source(tmp_path: Path, columns: slice, expected: float) -> None:
    run = write_run(tmp_path / "run", *write_davis(tmp_path / "DAVIS"))
    for path in (tmp_path / "DAVIS/Annotations/480p/dog").iterdir():
        files.image(tmp_path / "truth/dog/masks" / path.name, np.array(Image.open(path))[::2, columns])
    assert score(run, tmp_path / "truth", "davis")["total"]["masks.J"] == pytest.approx(expected)


def test_davis_2017_is_read_with_its_palette_and_so_are_predicted_masks(tmp_path: Path) -> None:
    root = tmp_path / "DAVIS"
    write_davis(root)
    (root / "ImageSets/2016").mkdir(parents=True)
    (root / "ImageSets/2016/val.txt").write_text("# validation\ndog\n")
    for path in (root / "Annotations/480p/dog").iterdir():
        mask = Image.fromarray(np.array(Image.open(path)) // 255)
        mask.putpalette([0, 0, 0, 128, 0, 0])
        mask.save(path)
    shutil.copytree(root / "Annotations/480p/dog", tmp_path / "pred/dog/masks")
    assert score(tmp_path / "pred", root, "davis")["total"]["masks.J&F"] == 1


def test_an_excerpt_whose_images_are_gone_is_not_taken_for_the_start_of_its_sequence(tmp_path: Path) -> None:
    poses = random_path(12)
    write_tum(tmp_path / "desk", poses)
    run = write_run(tmp_path / "run", with_cameras(blank_clip(tmp_path / "desk/rgb_5", range(5)), poses[7:]))
    assert "which frames" in refusal("evaluate", "labels", run, tmp_path / "desk", "--protocol=vggt")


def test_two_labeled_videos_of_one_sequence_are_refused(tmp_path: Path) -> None:
    first, second = write_davis(tmp_path / "DAVIS")
    run = write_run(tmp_path / "run", first, second.with_(source="dog.mp4"))
    with pytest.raises(InputError, match="two videos separately"):
        score(run, tmp_path / "DAVIS", "davis")


def test_timestamps_decide_even_if_there_are_as_many_rows_as_the_protocol_has_frames(tmp_path: Path) -> None:
    poses = random_path(12)
    write_tum(tmp_path / "desk", poses)
    write_trajectory(tmp_path / "pred/desk/traj.txt", START_S + np.arange(2, 8) / 30, poses[2:8])
    assert score(tmp_path / "pred", tmp_path / "desk", "vggt", "max_frames=6")["total"]["cameras.ate"] < 1e-6


def test_times_of_which_most_match_no_frame_are_refused(tmp_path: Path) -> None:
    write_tum(tmp_path / "desk", random_path(12))
    write_trajectory(tmp_path / "pred/desk/traj.txt", START_S + np.arange(9) / 6, random_path(9))
    with pytest.raises(InputError, match="has 9 frames, expected all 12"):
        score(tmp_path / "pred", tmp_path / "desk", "vggt")


def test_a_benchmark_without_its_ground_truth_gets_a_message_that_names_it(tmp_path: Path) -> None:
    frames = tmp_path / "sintel/training/final/alley_2"
    frames.mkdir(parents=True)
    with pytest.raises(InputError, match="camdata_left"):
        score(write_run(tmp_path / "run", blank_clip(frames, range(5))), tmp_path / "sintel", "monst3r")


@pytest.mark.parametrize("listing", ["{0} rgb/{0}.png\n", "rgb/{0}.png\n"])
def test_a_list_of_images_does_not_turn_label_files_into_a_benchmark(tmp_path: Path, listing: str) -> None:
    for name in ("desk", "room"):
        write_trajectory(tmp_path / name / "groundtruth.txt", range(5), random_path(5))
        np.save(tmp_path / name / "depth.npy", np.ones((5, 8, 8)))
    expected = score(tmp_path, tmp_path, "pi3")
    (tmp_path / "desk/rgb.txt").write_text("".join(map(listing.format, range(9))))
    assert score(tmp_path, tmp_path, "pi3") == expected


def test_masks_that_were_added_to_a_sequence_of_tum_are_scored(tmp_path: Path) -> None:
    write_tum(tmp_path / "desk", random_path(3))
    for t in range(3):
        files.image(tmp_path / f"desk/masks/{t}.png", np.eye(16, dtype=np.uint8))
    assert score(tmp_path, tmp_path, "davis")["total"]["masks.J"] == 1


def test_a_given_unit_of_depth_applies_to_label_files_in_the_layout_of_tum(tmp_path: Path) -> None:
    write_tum(tmp_path / "rgbd_bonn_crowd2", random_path(5))
    assert score(tmp_path, tmp_path, "pi3", "depth.fit=none", "files.true_png=1000")["total"]["depth.abs_rel"] == 0


@pytest.mark.parametrize("options", [[], ["files.true_png=5000"]])
def test_a_download_without_depth_is_still_matched_by_time(tmp_path: Path, options: list[str]) -> None:
    poses = random_path(15)
    write_tum(tmp_path / "tum/desk", poses[::3])
    shutil.rmtree(tmp_path / "tum/desk/depth")
    write_trajectory(tmp_path / "tum/desk/groundtruth.txt", START_S + np.arange(15) / 90, poses)
    write_trajectory(tmp_path / "pred/desk/traj.txt", range(5), poses[::3])
    assert score(tmp_path / "pred", tmp_path / "tum", "vggt", *options)["total"]["cameras.ate"] < 1e-6


def test_predicted_files_that_are_named_by_timestamps_are_read_in_order(tmp_path: Path) -> None:
    write_tum(tmp_path / "desk", random_path(20), np.random.default_rng(0).uniform(1, 9, (20, 4, 4)))
    assert score(tmp_path, tmp_path, "pi3")["total"]["depth.abs_rel"] < 1e-5
