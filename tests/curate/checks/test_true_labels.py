"""Tests that exact labels pass every check for any motion, whether they are marked as ground truth or as estimates."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from pyarrow import parquet

import worldreel
from tests.support import jointed
from tests.support.curation import ALL, curate_recipe, judge
from tests.support.wrong_labels import write_run
from worldreel.curate import measure, select
from worldreel.curate.verdicts.explain import explain
from worldreel.curate.verdicts.quality import UNTESTED_FACTOR
from worldreel.shared.clip import AnnotatedClip
from worldreel.train.config import Reading, Size
from worldreel.train.data import reader
from worldreel.train.data.stream import Stream

pytestmark = pytest.mark.slow

OPTIONS = ["duplicates=null", "splits.validation=0", "splits.test=0", "report.previews=0"]


def estimated(clip: AnnotatedClip) -> AnnotatedClip:
    return clip.with_(depth=replace(clip.depth, confidence=clip.depth.valid * np.float32(0.9)))


def score_and_curate(folder: Path, clip: AnnotatedClip, *options: str) -> dict:
    out = write_run(folder, clip.with_(scores=measure.scores(clip)))
    select.curate(out, curate_recipe(ALL, [*OPTIONS, *options]))
    return parquet.read_table(f"{out}/selection.parquet").to_pylist()[0]


def receding(clip: AnnotatedClip, *instances: int) -> AnnotatedClip:
    """These instances also step away along their lines of sight, which no image shows."""
    motion = clip.motion
    centers = clip.cameras.world_from_cam[1:, None, None, :3, 3]
    rays = clip.pointmap()[:-1] + motion.scene_flow - centers
    away = 0.06 * rays * np.isin(motion.instances[:-1], instances)[..., None]
    return clip.with_(motion=replace(motion, scene_flow=(motion.scene_flow + away).astype(np.float32)))


@pytest.mark.parametrize("seed", range(15))
def test_ground_truth_of_articulated_motion_passes_every_quality_check(seed: int, tmp_path: Path) -> None:
    height, width = ((64, 96), (96, 144))[seed % 2]
    truth = jointed.scene(seed, height=height, width=width, far_walkers=seed % 4 // 2).clip
    other = truth if seed % 2 else estimated(truth.with_(motion=replace(truth.motion, instances=None)))
    assert judge(measure.scores(other)) == {}

    row = score_and_curate(tmp_path, estimated(truth))
    assert (row["keep"], row["reasons"], row["doubted_instances"]) == (True, [], [])
    assert row["quality"] > 0.9 * UNTESTED_FACTOR ** len(row["untested"])  # a fixed camera cannot confirm depth


def test_wrong_motion_of_a_small_object_excludes_only_that_objects_scene_flow(tmp_path: Path) -> None:
    truth = estimated(jointed.scene(0, far_walkers=2).clip)
    assert 10 < (truth.motion.instances == 2).sum((1, 2)).max() < 0.01 * truth.rgb[0, ..., 0].size
    truth = truth.with_(motion=replace(truth.motion, classes=("", "person")))

    row = score_and_curate(tmp_path, receding(truth, 2))
    assert (row["keep"], row["doubted_instances"]) == (True, [2])
    assert "scene flow of person 2 without its motion in depth" in explain(str(tmp_path), truth.id, ALL)

    # The Python API and the trainer mask the same pixels.
    expected = truth.motion.instances != 2
    (clip,) = worldreel.read_clips(tmp_path, kept=True)
    assert np.array_equal(clip.motion.scene_flow_valid, expected[:-1])
    assert np.array_equal(clip.motion.key_scene_flow_valid, expected[:-1:4])
    item = worldreel.ClipDataset(str(tmp_path), labels=["scene_flow"])[0]
    assert np.array_equal(item["scene_flow_valid"][:16], expected[:-1])

    stream = Stream(str(tmp_path), seed=0, batch=1, sizes=[Size(frames=17, height=96, width=144)])
    parts = {"rgb", "depth", "cameras", "motion.key_scene_flow", "motion.key_scene_flow_valid"}
    batch = reader.read(stream, str(tmp_path), parts, Reading(), [0]).batch
    assert np.array_equal(batch.scene_flow_valid[0, :-1], expected[:-1:4])

    # Without the check, nothing is excluded.
    select.curate(str(tmp_path), curate_recipe(ALL, [*OPTIONS, "checks.body_size=null"]))
    assert next(worldreel.read_clips(tmp_path, kept=True)).motion.scene_flow_valid.all()
    assert Stream(str(tmp_path), seed=0, batch=1).hash != stream.hash


@pytest.mark.parametrize("camera", jointed.CAMERAS)
def test_scene_flow_that_is_mostly_wrong_is_excluded(camera: str, tmp_path: Path) -> None:
    row = score_and_curate(tmp_path, receding(estimated(jointed.scene(1, camera=camera, frames=9).clip), 1))
    assert row["trusted"] == ["video", "flow", "cameras", "depth", "dynamic"]
    assert row["reasons"][0].startswith("body_size: size_error is ")
    assert row["quality"] < 0.3


@pytest.mark.parametrize(("gap", "is_steady", "doubted"), [(16, False, [1]), (16, True, []), (1, False, [])])
def test_unsteady_scene_flow_is_excluded_if_the_depth_network_skipped_frames(
    gap: int, is_steady: bool, doubted: list[int], tmp_path: Path
) -> None:
    """A person boxes on the spot, or glides steadily sideways. The depth network ran on every `gap`-th frame."""
    clip = estimated(jointed.scene(22).clip).with_(scores={"depth_gap_frames": gap})
    if is_steady:
        gliding = clip.motion.dynamic[:-1, ..., None] * np.float32([0.02, 0, 0])
        clip = clip.with_(motion=replace(clip.motion, scene_flow=gliding))

    row = score_and_curate(tmp_path, clip, "checks.scene_flow=null")

    assert row["doubted_instances"] == doubted
    assert ("scene_flow" in row["trusted"], "dynamic" in row["trusted"]) == (not doubted, True)


def test_retired_body_size_score_applies_only_if_the_recipe_sets_its_threshold() -> None:
    stored = curate_recipe({"checks": {"body_size": {"body_size_error": {"fail_above": 0.9}}}})
    assert judge({"body_size_error": 1.5}, stored.checks)["body_size"][0] == "fail"
    assert judge({"body_size_error": 1.5}) == {}
