"""Consecutive clips in one world."""

import re
import weakref
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.support import labeling, scene, shot
from tests.support.command import terminal_output, worldreel
from worldreel.pipelines.annotate.summary import Summary
from worldreel.pipelines.export import look, shots
from worldreel.pipelines.export.shots.overview import make_overview
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip


@pytest.fixture(scope="module")
def clips(tmp_path_factory: pytest.TempPathFactory) -> list[AnnotatedClip]:
    return shot.clips(tmp_path_factory.mktemp("shots") / "video.mp4")


def joined(clips: list[AnnotatedClip]) -> list[shots.Shot]:
    by_id = {clip.id: clip for clip in clips}
    return list(shots.join_clips([shards.index_row(clip) for clip in clips], lambda row, parts: by_id[row["clip_id"]]))


def frame_numbers(clip: AnnotatedClip) -> np.ndarray:
    """Returns weights that tell which frame they belong to."""
    return np.broadcast_to(clip.frames[:, None, None], clip.shape).astype(np.float32)


def test_joining_three_clips_recovers_the_true_cameras_depth_and_scene_flow(clips: list[AnnotatedClip]) -> None:
    (whole,) = joined(clips)
    truth = shot.ground_truth()
    clip = make_overview(whole, 100, frame_numbers).clip

    poses = clip.cameras.world_from_cam
    true_poses = truth.cameras.world_from_cam
    assert np.abs(poses[:, :3, 3] - true_poses[:, :3, 3]).max() < 0.02 * np.linalg.norm(true_poses[-1, :3, 3])
    assert labeling.rotation_deg(poses, true_poses).max() < 0.15
    assert np.median(clip.depth.z, (1, 2)) == pytest.approx(np.median(truth.depth.z, (1, 2)), rel=0.01)

    moved, true_moved = (version.motion.scene_flow[12][version.motion.dynamic[12]].mean(0) for version in (clip, truth))
    assert moved == pytest.approx(true_moved, abs=0.002)
    assert np.unique(clip.motion.instances[::5]).tolist() == [0, 1]
    subsampled, weight, _ = make_overview(whole, 4, frame_numbers)
    assert subsampled.frames.tolist() == weight[:, 0, 0].tolist() == [0, 4, 8, 12]


@pytest.mark.parametrize(("depth_ratio", "is_valid"), [(1.0, True), (1.1, False)])
def test_scene_flow_between_clips_is_invalid_where_an_objects_ground_truth_depth_jumps(
    clips: list[AnnotatedClip], depth_ratio: float, is_valid: bool
) -> None:
    depth = clips[1].depth
    z = np.where(clips[1].motion.dynamic, depth_ratio * depth.z, depth.z)
    (whole,) = joined([clips[0], clips[1].with_(depth=replace(depth, z=z))])

    seam = whole.measure_seam(*whole.clips())

    assert (seam.scene_flow_valid[clips[0].motion.dynamic[-1]].mean() > 0.5) == is_valid


def _cut(clip: AnnotatedClip) -> AnnotatedClip:
    return replace(clip, rgb=scene.clip("dolly", frames=5, height=96, width=128, focal=120.0, seed=1).rgb)


def test_a_cut_splits_the_shot_and_says_where(clips: list[AnnotatedClip]) -> None:
    first, second = joined([*clips[:2], _cut(clips[2])])

    assert (first.name, first.split_reasons, second.name) == ("clip0-2", [], "clip2")
    assert "video.mp4: clips clip1 and clip2 are not joined at frame 10: " in second.split_reasons[0]


def test_clips_are_grouped_only_if_they_follow_each_other_in_one_video() -> None:
    spans = [("a", 9, 17), ("a", 0, 8), ("a", 20, 44), ("a", 47, 71), ("a", 72, 96), ("b", 97, 105)]
    rows = [
        {"source": source, "first_frame": first, "last_frame": last, "num_frames": 9} for source, first, last in spans
    ]
    assert [[row["first_frame"] for row in run] for run in shots.group_consecutive_clips(rows)] == [
        [0, 9],
        [20, 47, 72],
        [97],
    ]


def test_joining_a_long_shot_reads_each_clip_once_and_keeps_at_most_three_in_memory(clips: list[AnnotatedClip]) -> None:
    alive_counts = []

    def read(row: dict, parts: object) -> AnnotatedClip:
        alive_counts.append(len(alive))
        clip = replace(clips[0], id=row["clip_id"], rgb=clips[0].rgb[[0] * 5])
        alive.add(clip)
        return clip

    alive: weakref.WeakSet[AnnotatedClip] = weakref.WeakSet()
    rows = [shards.index_row(clips[0]) | {"clip_id": str(number)} for number in range(12)]
    (whole,) = shots.join_clips(rows, read)

    assert len(alive_counts) == 12
    assert sum(1 for _ in whole.clips()) == 12
    assert max(alive_counts) <= 3


@pytest.mark.slow
def test_look_shows_the_shot_of_a_clip(clips: list[AnnotatedClip], tmp_path: Path) -> None:
    out = shot.store(clips, tmp_path / "out")
    printed = terminal_output("look", out, "clip1", "--shot", "--beside", out, "--to", tmp_path / "look")
    assert "shows frames 0 to 14 of" in printed
    page = (tmp_path / "look" / "index.html").read_text()
    assert "video.mp4, frames 0 to 14" in page
    assert '"frames": 15' in page


@pytest.mark.slow
def test_viewer_writes_linked_pages_for_the_shots_of_a_video_and_deletes_stale_pages(
    clips: list[AnnotatedClip], tmp_path: Path
) -> None:
    out = shot.store([_cut(clips[0]), *clips[1:]], tmp_path / "out")
    folder = tmp_path / "look"

    worldreel("look", out, "--shot", "--to", folder)
    page = (folder / "index.html").read_text()
    assert "<h1>video.mp4, frames 5 to 14" in page
    assert re.findall(r'href="([\w-]+\.html)"', page) == ["piece-1.html", "index.html"]
    assert "<h1>video.mp4, frames 0 to 4" in (folder / "piece-1.html").read_text()

    worldreel("look", out, "--to", folder)
    assert [path.name for path in folder.glob("*.html")] == ["index.html"]


@pytest.mark.parametrize(("second_source", "suggests_shot"), [("a.mp4", True), ("b.mp4", False)])
def test_annotate_suggests_the_shot_view_only_if_a_video_gave_several_clips(
    clips: list[AnnotatedClip], tmp_path: Path, capsys, second_source: str, suggests_shot: bool
) -> None:
    out = shot.store([clips[0].with_(source="a.mp4"), clips[1].with_(source=second_source)], tmp_path / "out")

    Summary(videos=2, annotated=2, screened=0, failed=0, videos_partly_used=0, out=str(out)).suggest_next_step()

    assert ("--shot" in "".join(capsys.readouterr())) == suggests_shot


def test_viewer_warns_about_clips_that_cannot_be_joined(
    clips: list[AnnotatedClip], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = shot.store([*clips[:2], _cut(clips[2])], tmp_path / "out")
    assert look.find_shot(str(out), "clip1", join=True).name == "clip0-2"
    assert "clips clip1 and clip2 are not joined" in capsys.readouterr().err
