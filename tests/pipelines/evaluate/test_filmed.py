"""The benchmark on filmed footage: true labels are right, and each planted error is found in its label."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from annotate.datasets import poses
from pipelines.evaluate.ground_truth import layouts
from pipelines.evaluate.ground_truth.filmed import GroundTruth
from pipelines.evaluate.labels import errors, report, sheet
from shared import shards
from shared.clip import AnnotatedClip
from shared.shards import codecs
from shared.source_map import SourceMap
from tests.benchmarks import bench_filmed
from tests.support import command, scene


def truth_of(clip: AnnotatedClip) -> GroundTruth:
    """The clip's labels, as those of a video of twice the size whose sides were cropped."""

    def widened(label: np.ndarray) -> dict:
        wide = np.pad(label, ((0, 0), (0, 0), (8, 8)), constant_values=1).repeat(2, 1).repeat(2, 2)
        return {n: frame.copy for n, frame in enumerate(wide)}

    return GroundTruth(
        height=2 * clip.shape[1],
        width=2 * (clip.shape[2] + 16),
        world_from_cam=dict(enumerate(clip.cameras.world_from_cam)),
        focal_px=2 * clip.cameras.intrinsics[0, 0],
        depth=widened(clip.depth.z),
        dynamic=widened(clip.motion.dynamic),
    )


def test_true_labels_in_another_world_and_unit_have_no_error() -> None:
    true = scene.tiny("orbit")
    moved = poses.pose(poses.rotation(np.array([1.0, 2, 3, 4])), np.ones(3)) @ true.cameras.world_from_cam
    moved[:, :3, 3] *= 3
    clip = true.with_(
        cameras=replace(true.cameras, world_from_cam=moved), depth=replace(true.depth, z=3 * true.depth.z)
    )
    found = errors.measure(clip, truth_of(true))
    for name in ("ate_cm", "rotation_error_deg", "focal_error_percent", "abs_rel"):
        assert found[name] == pytest.approx(0, abs=1e-5)
    assert (found["coverage"], found["jaccard"], errors.wrong_labels(found)) == (1, 1, [])


def test_ground_truth_follows_the_stored_crop() -> None:
    true = scene.tiny("orbit")
    beside_a_bar = {n: np.pad(z, ((0, 0), (30, 0)), constant_values=1).copy for n, z in enumerate(true.depth.z)}
    truth = GroundTruth(height=48, width=94, depth=beside_a_bar)
    cropped = true.with_(source_map=SourceMap.centered((48, 94), (48, 64), crop=(30, 0, 94, 48)))
    assert errors.measure(cropped, truth)["abs_rel"] == 0
    assert errors.measure(true, truth)["abs_rel"] > 0.12


def test_each_planted_error_is_found_in_its_label() -> None:
    true = scene.tiny("lateral")
    cameras, depth, motion, truth = true.cameras, true.depth, true.motion, truth_of(true)
    standing, rotated = cameras.world_from_cam.copy(), cameras.world_from_cam.copy()
    standing[:, :3, 3] = 0
    rotated[-1, :3, :3] @= poses.rotation(np.array([1, 0, np.tan(np.radians(3)), 0]))
    top = np.broadcast_to(np.arange(48)[:, None] < 24, true.shape).copy()
    for label, planted, figure, value in (
        ("trajectory", {"cameras": replace(cameras, world_from_cam=standing)}, "ate_of_spread", 1),
        ("rotation", {"cameras": replace(cameras, world_from_cam=rotated)}, "rotation_error_deg", 6),
        ("depth", {"depth": replace(depth, z=np.where(top, depth.z, depth.z / 2))}, "abs_rel", 0.25),
        ("coverage", {"depth": replace(depth, valid=top)}, "coverage", 0.5),
        ("masks", {"motion": replace(motion, dynamic=~motion.dynamic)}, "jaccard", 0),
    ):
        found = errors.measure(true.with_(**planted), truth)
        assert (errors.wrong_labels(found), found[figure]) == ([label], pytest.approx(value))
    marked = errors.measure(true.with_(motion=replace(motion, dynamic=top)), replace(truth, dynamic={}, static=True))
    assert (errors.wrong_labels(marked), marked["false_dynamic"]) == (["masks"], 0.5)
    erased = errors.measure(true.with_(depth=replace(depth, valid=top & ~top)), truth)
    assert errors.wrong_labels(erased) == ["depth", "coverage"]


def test_an_existing_run_without_ground_truth(annotated: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run = shutil.copytree(annotated / "data", tmp_path / "run")
    command.worldreel("curate", run)
    monkeypatch.setattr(sheet, "CLIPS_PER_PAGE", 1)
    text = report.write(run, layouts.find(annotated / "videos"), tmp_path)
    results = json.loads((tmp_path / "results.json").read_text())
    assert [results["summary"][name] for name in ("clips", "with_ground_truth", "right")] == [2, 0, 0]
    assert all(name in text for name in ("good@0", "empty", "sound", "truncated"))
    assert sorted(path.name for path in tmp_path.glob("*.png")) == ["sheet-01.png", "sheet-02.png"]

    report.write(run, layouts.find(annotated / "videos"), tmp_path, static=["good"])
    worst = max(clip.motion.dynamic.mean() for clip in shards.read_clips(run))
    assert json.loads((tmp_path / "results.json").read_text())["summary"]["worst_false_dynamic"] == worst


def test_the_benchmark_annotates_curates_and_scores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    true, folder = scene.clip("lateral", frames=9, height=96, width=128, focal=120.0), tmp_path / "data" / "room"
    folder.mkdir(parents=True)
    (folder / "video.mp4").write_bytes(codecs.encode_rgb(true.rgb, 24.0))
    labels = {"world_from_cam": true.cameras.world_from_cam, "depth": true.depth.z[::2], "static": True}
    np.savez(folder / "truth.npz", frames=true.frames, depth_frames=true.frames[::2], **labels)
    monkeypatch.setenv("WORLDREEL_NETWORK_CACHE", str(tmp_path / "cache"))
    options = " ".join(option.removeprefix("--set=") for option in command.SMALL)
    bench_filmed.main([str(folder.parent), "--recipe=embedded", "--inline", "--set", options, f"--out={tmp_path}"])
    (clip,) = json.loads((tmp_path / "results.json").read_text())["clips"]
    assert clip["sequence"] == "room"
    assert clip["errors"].keys() >= {"ate_cm", "abs_rel", "false_dynamic"}
    assert clip["wrong"] == errors.wrong_labels(clip["errors"])
    with Image.open(tmp_path / "sheet-01.png") as page:
        assert np.asarray(page)[sheet.TITLE_PX :, : sheet.PANEL[0]].std() > 10
