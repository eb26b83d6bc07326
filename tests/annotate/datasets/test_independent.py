"""Tests the importers against a second writer of each dataset layout, made independently from its documentation."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.miniatures import imported
from tests.support.miniatures.independent import extra_sets, movi, paper_sets
from tests.support.miniatures.independent.world import World
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import run as annotation
from worldreel.pipelines.sources.datasets import DATASETS
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.config.store import Store
from worldreel.shared.shards import read_clips, read_index

WORLD = World()
STILL = World(boxes_move=False, focal=48.0)
INDOORS = World(ceiling=True)


@dataclass(frozen=True, kw_only=True)
class ImportCase:
    """One dataset format to test: how to write a tiny copy of it, and the error tolerance of each imported label."""

    kind: str
    write: Callable[..., None]
    fps: float
    points_mm: float
    world: World = WORLD
    config: dict[str, Any] = field(default_factory=dict)
    flow_px: float | None = None
    scene_flow_mm: float | None = None
    dynamic: bool = True
    valid_share: float = 1.0
    poses: float = 1e-5
    origins: str = "measured measured given measured"
    """The origins of the cameras and the depth, and the sources of the focal length and the scale."""


CASES = [
    ImportCase(kind="pointodyssey", write=paper_sets.point_odyssey, fps=30, points_mm=20, scene_flow_mm=20),
    ImportCase(kind="bedlam", write=paper_sets.bedlam, fps=30, points_mm=0.01, valid_share=0.85),
    ImportCase(kind="bedlam2", write=paper_sets.bedlam2, fps=30, points_mm=4.5),
    ImportCase(kind="dynamic_replica", write=paper_sets.dynamic_replica, fps=30, points_mm=4.5, flow_px=0.005),
    ImportCase(
        kind="dynamic_replica",
        write=paper_sets.dynamic_replica,
        fps=30,
        points_mm=4.5,
        flow_px=0.005,
        config={"ndc": "ndc_norm_image_bounds", "tracks": False},
    ),
    ImportCase(
        kind="omniworld", write=paper_sets.omniworld, fps=24, points_mm=0.5, origins="imported measured network network"
    ),
    ImportCase(kind="tartanair", write=extra_sets.tartanair, fps=10, points_mm=0.01, world=STILL, flow_px=1e-4),
    ImportCase(kind="tartanair_v2", write=extra_sets.tartanair_v2, fps=10, points_mm=0.01, world=STILL, flow_px=0.02),
    ImportCase(
        kind="tartanair_v2",
        write=extra_sets.tartanair_v2,
        fps=10,
        points_mm=0.01,
        world=STILL,
        flow_px=1e-4,
        config={"npz": True},
    ),
    ImportCase(kind="kubric", write=extra_sets.kubric, fps=12, points_mm=0.06, flow_px=0.001, scene_flow_mm=0.05),
    ImportCase(
        kind="kubric", write=movi.write, fps=12, points_mm=0.06, world=INDOORS, flow_px=0.001, scene_flow_mm=0.05
    ),
    ImportCase(kind="spring", write=extra_sets.spring, fps=24, points_mm=0.01, flow_px=1e-4, scene_flow_mm=0.05),
    ImportCase(
        kind="virtual_kitti2",
        write=extra_sets.virtual_kitti2,
        fps=10,
        points_mm=6.5,
        flow_px=0.0024,
        scene_flow_mm=0.35,
    ),
    ImportCase(
        kind="sintel",
        write=extra_sets.sintel,
        fps=24,
        points_mm=0.01,
        flow_px=1e-4,
        dynamic=False,
        origins="measured measured given arbitrary",
    ),
    ImportCase(
        kind="realestate10k",
        write=extra_sets.realestate10k,
        fps=10,
        points_mm=0,
        world=STILL,
        origins="imported None network arbitrary",
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=lambda case: "-".join([case.kind, *case.config]))
def test_each_dataset_import_matches_the_ground_truth_before_and_after_shard_encoding(
    case: ImportCase, tmp_path: Path
) -> None:
    case.write(tmp_path, case.world, **case.config)
    dataset = DATASETS[case.kind]
    uri = next(iter(dataset.scenes(str(tmp_path))))
    world = case.world
    size = {"frames": world.num_frames, "height": world.height, "width": world.width}

    clip = imported.clip(dataset, tmp_path, case.fps, dataset.open(uri), **size)

    _assert_matches_ground_truth(clip, case)

    stored = shards.decode(clip.id, shards.encode(clip, Store(codec="plain")))
    _assert_matches_ground_truth(stored, case)

    stored = shards.decode(clip.id, shards.encode(clip, Store(), truth=case.kind))
    _assert_matches_ground_truth(stored, case, codec_error_mm=0.1, codec_error_px=1e-3)


def _assert_matches_ground_truth(
    clip: AnnotatedClip, case: ImportCase, codec_error_mm: float = 0.0, codec_error_px: float = 0.0
) -> None:
    """Asserts that a clip's labels match the ground truth, within the dataset's tolerance plus the codec's error."""
    world = case.world
    first_from_world = case.world.cam_from_world[0]
    assert np.abs(clip.cameras.world_from_cam - first_from_world @ world.world_from_cam).max() < case.poses
    assert np.abs(clip.cameras.intrinsics - world.intrinsics).max() < 1e-5
    assert clip.fps == case.fps
    origins, cameras = clip.origins, clip.cameras
    assert f"{origins.cameras} {origins.depth} {cameras.focal_source} {cameras.scale_source}" == case.origins
    if case.points_mm:
        _assert_points(clip, case, first_from_world, codec_error_mm)
    if case.flow_px:
        _assert_flow(clip, case, codec_error_px)
    if case.dynamic:
        np.testing.assert_array_equal(clip.motion.dynamic, world.dynamic)
        _assert_scene_flow(clip, case, first_from_world, codec_error_mm)


def _assert_points(clip: AnnotatedClip, case: ImportCase, first_from_world: np.ndarray, codec_error_mm: float) -> None:
    """Asserts that the clip's pointmap matches the true 3-D points, and that the sky has no valid depth."""
    world = case.world
    valid = clip.depth.valid
    truth = world.points @ first_from_world[:3, :3].T + first_from_world[:3, 3]
    assert not valid[world.sky].any()
    assert valid[~world.sky].mean() >= case.valid_share
    assert 1000 * np.linalg.norm(clip.pointmap() - truth, axis=-1)[valid].max() < case.points_mm + codec_error_mm
    if clip.motion is not None and clip.motion.sky is not None:
        np.testing.assert_array_equal(clip.motion.sky, world.sky)


def _assert_flow(clip: AnnotatedClip, case: ImportCase, codec_error_px: float) -> None:
    """Asserts that flow matches the ground truth at unoccluded pixels, also backward if the dataset stores that."""
    both_ways = case.kind not in ("tartanair", "sintel") and not (case.kind == "tartanair_v2" and not case.config)
    for t in range(case.world.num_frames - 1):
        flow, _, visible, _ = case.world.flow(t, t + 1)
        assert np.linalg.norm(clip.flow.forward[t] - flow, axis=-1)[visible].max() < case.flow_px + codec_error_px
        if both_ways:
            flow, _, visible, _ = case.world.flow(t + 1, t)
            assert np.linalg.norm(clip.flow.backward[t] - flow, axis=-1)[visible].max() < case.flow_px + codec_error_px


def _assert_scene_flow(
    clip: AnnotatedClip, case: ImportCase, first_from_world: np.ndarray, codec_error_mm: float
) -> None:
    """Asserts that scene flow is 0 on static pixels and, if the dataset has any, correct on moving ones."""
    valid = clip.motion.scene_flow_valid
    assert not clip.motion.scene_flow[~clip.motion.dynamic[:-1]].any()
    if not case.scene_flow_mm:
        return
    truth = (
        np.stack([case.world.flow(t, t + 1)[3] for t in range(case.world.num_frames - 1)]) @ first_from_world[:3, :3].T
    )
    moving = valid & case.world.dynamic[:-1]
    assert moving.any()
    assert (
        1000 * np.linalg.norm(clip.motion.scene_flow - truth, axis=-1)[moving].max()
        < case.scene_flow_mm + codec_error_mm
    )


@pytest.mark.slow
def test_annotating_sintel_derives_motion_masks_and_scene_flow_from_depth_cameras_and_flow(tmp_path: Path) -> None:
    """Sintel has no instance masks. This runs the whole pipeline with the default compression."""
    extra_sets.sintel(tmp_path / "tree", WORLD)
    _annotate(f"sintel:{tmp_path / 'tree'}", tmp_path / "out", WORLD.num_frames, fps=24, height=64, width=96)
    (clip,) = read_clips(str(tmp_path / "out" / "shards"))

    _assert_points(clip, CASES[-2], WORLD.cam_from_world[0], codec_error_mm=0.1)
    _assert_flow(clip, CASES[-2], codec_error_px=1e-3)

    dynamic = clip.motion.dynamic
    truth = WORLD.dynamic
    assert (dynamic & truth).sum() > 0.97 * (dynamic | truth).sum()

    flows = [WORLD.flow(t, t + 1)[3] for t in range(WORLD.num_frames - 1)]
    error = np.linalg.norm(clip.motion.scene_flow - np.stack(flows) @ WORLD.cam_from_world[0, :3, :3].T, axis=-1)
    has_scene_flow = clip.motion.scene_flow_valid & truth[:-1]
    assert has_scene_flow.sum() > 0.5 * truth[:-1].sum()
    assert 1000 * np.median(error[has_scene_flow]) < 0.3
    assert not clip.motion.scene_flow[~dynamic[:-1]].any()


@pytest.mark.slow
@pytest.mark.parametrize("num_frames", [2, 4])
def test_clips_of_fewer_than_five_frames_are_annotated_with_correct_cameras(num_frames: int, tmp_path: Path) -> None:
    """Such clips have only one latent frame. The options also halve the resolution and the frame rate."""
    world = World(num_frames=2 * num_frames)
    paper_sets.dynamic_replica(tmp_path / "tree", world)
    _annotate(f"dynamic_replica:{tmp_path / 'tree'}", tmp_path / "out", num_frames, fps=15, height=32, width=48)
    clips = list(read_clips(str(tmp_path / "out" / "shards")))

    assert [clip.shape for clip in clips] == [(num_frames, 32, 48)] * 2
    assert clips[0].frames.tolist() == list(range(0, 2 * num_frames, 2))[:num_frames]

    poses = world.cam_from_world[0] @ world.world_from_cam[::2]
    assert np.abs(clips[0].cameras.world_from_cam - poses).max() < 1e-5
    assert np.abs(clips[0].cameras.intrinsics - world.intrinsics / 2).max() < 1e-6


@pytest.mark.slow
def test_scene_with_inverted_poses_fails_without_stopping_the_import_of_other_scenes(tmp_path: Path) -> None:
    for scene in ("first", "second", "third"):
        paper_sets.point_odyssey(tmp_path / "tree", WORLD, scene=scene)
    anno = tmp_path / "tree/train/second/anno.npz"
    arrays = dict(np.load(anno))
    np.savez(anno, **arrays | {"extrinsics": np.linalg.inv(arrays["extrinsics"])})
    _annotate(f"pointodyssey:{tmp_path / 'tree'}", tmp_path / "out", WORLD.num_frames, fps=30, height=64, width=96)
    rows = {Path(row["source"]).name: row for row in read_index(str(tmp_path / "out" / "shards")).to_pylist()}

    assert {name: row["status"] for name, row in rows.items()} == {
        "first": "annotated",
        "second": "failed",
        "third": "annotated",
    }
    assert "if its poses are inverted" in rows["second"]["reason"]
    assert "%" in rows["second"]["reason"]


def test_one_missing_frame_splits_a_scene_instead_of_lowering_its_frame_rate(tmp_path: Path) -> None:
    paper_sets.bedlam(tmp_path, WORLD)
    next(tmp_path.rglob("*_0003_depth.exr")).unlink()
    scene = imported.only_scene(DATASETS["bedlam"], tmp_path)
    (span,) = importing.cut_scene(scene, imported.cut(30, frames=WORLD.num_frames), {})

    assert span.reason.endswith("without a gap (cut.min_frames)")

    span, rest = importing.cut_scene(scene, imported.cut(30, frames=3), {})
    assert (span.frames.tolist(), span.reason) == ([0, 1, 2], "")
    assert rest.frames.tolist() == [4, 5]
    assert rest.reason.startswith("too short")


def _annotate(source: str, dataset_folder: Path, frames: int, fps: float, height: int, width: int) -> None:
    config = [f"cut.frames={frames}", f"cut.fps={fps}", f"cut.height={height}", f"cut.width={width}"]
    annotation.annotate(source, str(dataset_folder), recipes.annotate_recipe("embedded", config), inline=True)
