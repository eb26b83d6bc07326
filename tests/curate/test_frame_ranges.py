"""A clip with one bad frame range keeps the rest: in the selection and in training."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from pyarrow import parquet
from scipy.spatial.transform import Rotation

from tests.support import scene, shot
from tests.support.curation import ALL, curate_recipe, row, write
from worldreel.curate import frame_ranges, select
from worldreel.curate.verdicts.explain import explain
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.train.config import Size
from worldreel.train.data.stream import Stream

OPTIONS = ["duplicates=null", "splits.validation=0", "splits.test=0"]
LABELED = dict.fromkeys(("flow", "cameras", "depth", "motion"), "x")


def ranges(*ends: tuple[int, int]) -> list[dict[str, int]]:
    return [{"first": first, "last": last} for first, last in ends]


def curated(out: str, *options: str) -> dict[str, dict[str, Any]]:
    select.curate(out, curate_recipe(ALL, [*OPTIONS, *options]))
    return {clip["clip_id"]: clip for clip in parquet.read_table(f"{out}/selection.parquet").to_pylist()}


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.tiny("orbit", frames=25)


@pytest.fixture(scope="module")
def out(truth: AnnotatedClip, tmp_path_factory: pytest.TempPathFactory) -> str:
    """One clip, in which the camera of frame 3 looks aside."""
    poses = truth.cameras.world_from_cam.copy()
    poses[3, :3, :3] = poses[3, :3, :3] @ Rotation.from_rotvec((0, 0.3, 0)).as_matrix()
    clip = truth.with_(cameras=replace(truth.cameras, world_from_cam=poses))
    folder = str(shot.store([clip], tmp_path_factory.mktemp("stretches")))
    curated(folder)
    return folder


@pytest.mark.parametrize("num_frames", [1, 5, 9, 24, 49, 104, 105, 1000])
def test_frame_ranges_cover_the_clip_without_gaps(num_frames: int) -> None:
    clip_ranges = frame_ranges.split(num_frames)
    assert (clip_ranges[0].first, clip_ranges[-1].last) == (0, num_frames - 1)
    assert all(earlier.last == later.first and later.first % 4 == 0 for earlier, later in pairwise(clip_ranges))
    assert len(clip_ranges) <= frame_ranges.MAX_RANGES


def test_one_wrong_camera_pose_excludes_only_the_geometry_of_its_frame_range(out: str, truth: AnnotatedClip) -> None:
    (clip,) = parquet.read_table(f"{out}/selection.parquet").to_pylist()
    assert (clip["keep"], clip["trusted"]) == (False, ["video", "flow", "dynamic"])
    assert clip["trusted_frames"]["cameras"] == clip["kept_frames"] == ranges((8, 24))
    assert clip["trusted_frames"]["flow"] == ranges((0, 24))
    assert "video, flow, masks; cameras, depth, scene flow in frames 8 to 24" in explain(out, truth.id, ALL)


@pytest.mark.parametrize(
    ("turns", "options", "kept"),
    [
        ((1, 1, 1, 1, 1, 1), [], ranges((0, 48))),
        ((1, 20, 1, 1, 12, 1), [], ranges((0, 8), (16, 48))),
        ((1, 20, 1, 1, 12, 1), ["keep=pass"], ranges((0, 8), (16, 32), (40, 48))),
        ((1, 20, 1, 1, 1, 1), ["min_frames=17"], ranges((16, 48))),
        ((1, 20, 1, 1, 1, 1), ["partial_weight=0"], []),
        ((1, 20, 1, 1, 1, 1), ["licences.allowed=[MIT]"], []),
        ((1, 20, 20, 20, 20, 1), [], []),
    ],
)
def test_frame_ranges_with_too_fast_rotation_are_dropped_according_to_the_options(
    turns: tuple, options: list[str], kept: list, tmp_path: Path
) -> None:
    """`turns` has the camera's rotation score for each range of 8 frames: 20 fails, and 12 is flagged."""
    scores = {f"score_pose_turn_deg@{number}": float(turn) for number, turn in enumerate(turns)}
    out = write(tmp_path, [row("a", annotators=LABELED, score_pose_turn_deg=float(max(turns)), **scores)])
    assert curated(out, *options)["a"]["kept_frames"] == kept


def test_a_clip_without_scores_of_frame_ranges_loses_all_frames(tmp_path: Path) -> None:
    clip = curated(write(tmp_path, [row("a", annotators={"cameras": "x"}, score_pose_turn_deg=20.0)]))["a"]
    assert (clip["kept_frames"], clip["trusted_frames"]["cameras"], clip["trusted_frames"]["depth"]) == ([], [], None)


def test_training_samples_only_frames_that_passed_the_checks_unless_partial_clips_is_set(out: str) -> None:
    short, whole = (Size(frames=frames, height=48, width=64) for frames in (9, 25))
    stream = Stream(out, sizes=[short, whole])
    samples = [stream[position] for position in range(40)]

    assert {(sample.start, sample.size.frames, sample.unusable_labels) for sample in samples} == {
        (n, 9, frozenset()) for n in (8, 12, 16)
    }
    assert stream.at_each_window(samples[0])[0].start == 8

    # A window of the whole clip includes the bad frames.
    with pytest.raises(InputError, match="set partial_clips=true to use 1"):
        Stream(out, sizes=[whole])
    assert Stream(out, sizes=[whole], partial_clips=True)[0].unusable_labels == {
        "cameras",
        "depth",
        "scene_flow",
        "scene_flow_across",
    }


@pytest.mark.parametrize(("failed", "lost"), [(0b1100, (17, 32)), (0b1110, (0, 32))])
def test_good_frame_ranges_stay_if_they_are_at_least_half(failed: int, lost: tuple) -> None:
    assert frame_ranges.lost_frames(failed, 33) == (lost,)
