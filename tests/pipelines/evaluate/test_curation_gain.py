"""Tests the gain of curation on clips with injected errors, so that every figure can be worked out by hand."""

import json
from dataclasses import replace

import numpy as np
import pytest

from tests.benchmarks import bench_curation
from tests.support import scene
from tests.support.command import worldreel
from tests.support.wrong_labels import write_run
from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.evaluate.labels.curation.errors import measure_errors
from worldreel.pipelines.evaluate.labels.curation.gain import LabelGain
from worldreel.pipelines.evaluate.labels.curation.weights import SelectionLookup, weigh_pixels
from worldreel.pipelines.evaluate.labels.run import print_labels
from worldreel.shared import shards
from worldreel.shared.config import load
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.train.config import LABELS, Reading, Size
from worldreel.train.data import reader
from worldreel.train.data.stream import Stream

FLAGGED = {"luminance": 1.0}
BAD_DEPTH = {"depth_error": 1.0}


def _clip(name, error=0.0, scores=None):
    """A clip whose depth has this mean relative error, all of it in the top quarter of the frames."""
    true = scene.tiny("many_moving")
    z = true.depth.z.copy()
    z[:, : z.shape[1] // 4] *= 1 + 4 * error
    return replace(true, id=name, source=f"{name}.mp4", scores=scores or {}, depth=replace(true.depth, z=z))


def _curated(folder, *clips, options=()):
    dataset_folder = write_run(folder / "out", *clips)
    select.curate(
        dataset_folder, load(CurateRecipe, {"duplicates": None, "splits": {"validation": 0, "test": 0}}, options)
    )
    return dataset_folder, write_run(folder / "true", *(_clip(clip.id) for clip in clips))


def _gains(dataset_folder, true, folder):
    worldreel("evaluate", "labels", dataset_folder, true, "--json", folder / "all.json")
    return json.loads((folder / "all.json").read_text()).get("curation")


@pytest.mark.slow
def test_curated_error_down_weights_flagged_clips_and_omits_excluded_labels(tmp_path):
    dataset_folder, true = _curated(tmp_path, _clip("a"), _clip("b", 0.06, FLAGGED), _clip("c", 0.3, BAD_DEPTH))
    gains = _gains(dataset_folder, true, tmp_path)
    figures = [gains["depth"][name] for name in ("clips", "all", "curated", "share", "perfect")]
    assert figures == pytest.approx([3, 0.36 / 3, 0.5 * 0.06 / 1.5, 1.5 / 3, 0], abs=1e-5)
    assert gains["masks"]["share"] == pytest.approx((1 + 0.5 + CurateRecipe().partial_weight) / 3)


def test_evaluation_uses_the_same_pixel_weights_as_a_training_batch(tmp_path):
    clip = _clip("a", scores={"unseen_share#1": 5.0})
    confidence = np.random.default_rng(0).random(clip.shape, np.float32)
    dataset_folder, _ = _curated(
        tmp_path, clip.with_(depth=replace(clip.depth, confidence=confidence)), options=["pixels.edge_px=9"]
    )
    (clip,) = shards.read_clips(dataset_folder)
    stream = Stream(dataset_folder, batch=1, sizes=[Size(frames=9, height=48, width=64)], partial_clips=True)
    batch = reader.read(stream, dataset_folder, LABELS, Reading(), [0]).batch

    measured = measure_errors(clip, GroundTruth.from_clip(clip))
    weights = weigh_pixels(clip, SelectionLookup(dataset_folder)["a"].windows, measured)

    # Frame 4 of the clip is latent frame 1 of the batch.
    targets = {"depth": batch.depth_weight, "scene_flow_along": batch.along_weight, "masks": batch.dynamic_weight}
    for label, expected in targets.items():
        frame, row, column = measured[label].pixels
        is_shared = (frame == 4) & clip.motion.key_scene_flow_valid[1, row, column]
        assert weights[label][is_shared].any()
        np.testing.assert_allclose(weights[label][is_shared], expected[0, 1].numpy()[row, column][is_shared])


@pytest.mark.parametrize("is_dense", [True, False])
def test_scene_flow_error_along_the_viewing_ray_has_no_component_across_it(is_dense):
    true = scene.tiny("many_moving")
    points = true.pointmap()
    ground_truth = GroundTruth.from_clip(true)
    moving = true.motion.dynamic[:-1] & true.motion.scene_flow_valid
    steps = true.motion.scene_flow[moving]
    if not is_dense:
        rows, columns = np.nonzero(moving[6])
        steps = true.motion.scene_flow[6, rows, columns]
        tracks = {6: points[6, rows, columns], 7: points[6, rows, columns] + steps}
        pixels = dict.fromkeys(tracks, np.column_stack((columns, rows)) + 0.5)
        ground_truth = replace(ground_truth, scene_flow={}, tracks=tracks, tracks_px=pixels)

    # Add an error of 30 % along the rays, and double the unit of length, which must not count as an error.
    rays = (points - true.cameras.world_from_cam[:, None, None, :3, 3])[:-1]
    error = 0.3 * np.linalg.norm(steps, axis=1).mean() * rays / np.linalg.norm(rays, axis=-1, keepdims=True)
    scene_flow = (true.motion.scene_flow + error * moving[..., None]).astype(np.float32)
    in_other_unit = true.with_(
        motion=replace(true.motion, scene_flow=2 * scene_flow), depth=replace(true.depth, z=2 * true.depth.z)
    )

    measured = measure_errors(in_other_unit, ground_truth)

    assert measured["scene_flow_along"].errors.mean() == pytest.approx(0.3, abs=1e-3)
    assert measured["scene_flow_across"].errors.max() < 1e-3


def test_sparsification_curves_rank_pixels_by_weight_or_error_and_count_clips_equally():
    gain = LabelGain(max_error=1.0)
    gain.add(np.array([0.4, 0.2]), np.array([1.0, 0.0]))
    gain.add(np.repeat([0.1, 0.9], 50), np.full(100, 0.5))

    summary = gain.summarize()

    assert summary["curves"]["curated"][24::25] == pytest.approx([0.4, 0.45, 1.4 / 3, 0.4])
    assert summary["curves"]["perfect"][24::25] == pytest.approx([0.1, 0.15, 0.7 / 3, 0.4])
    assert summary["intervals"] == {}


def test_bootstrap_interval_matches_the_standard_error_over_clips():
    gain = LabelGain(max_error=1.0)
    errors = np.linspace(0, 1, 100)
    for error in errors:
        gain.add(np.full(20, error), np.ones(20))

    intervals = gain.summarize()["intervals"]

    assert intervals["all"] == pytest.approx(0.5 + np.array([-1.96, 1.96]) * errors.std() / 10, abs=0.005)
    assert intervals["change"] == [0, 0]


@pytest.mark.slow
def test_plot_handles_a_fully_excluded_label_and_overwrites_only_its_own_image(tmp_path):
    dataset_folder, true = _curated(tmp_path, _clip("a", 0.1, BAD_DEPTH))
    assert "curated" not in _gains(dataset_folder, true, tmp_path)["depth"]

    plot = tmp_path / "gain.png"
    for _ in range(2):
        worldreel("evaluate", "labels", dataset_folder, true, "--plot", plot)

    # Without worldreel's title in its metadata, the image counts as the user's.
    plot.write_bytes(plot.read_bytes().replace(b"worldreel", b"somebody "))
    with pytest.raises(InputError, match="was not written by this command"):
        print_labels(dataset_folder, true, plot=str(plot))


@pytest.mark.slow
def test_the_effect_of_curation_is_not_measured_on_uncurated_clips(tmp_path, capsys):
    dataset_folder, _ = _curated(tmp_path, _clip("a"))
    true = write_run(tmp_path / "both", _clip("a"), later := _clip("b"))

    # This dataset was never curated.
    assert _gains(true, true, tmp_path) is None
    with pytest.raises(InputError, match="worldreel curate"):
        print_labels(true, true, plot=str(tmp_path / "gain.png"))

    # This clip is added after curation.
    shards.write_shard(
        f"{dataset_folder}/shards", "y", [("b", shards.encode(later, shards.Store()), shards.index_row(later))]
    )
    print_labels(dataset_folder, true)
    assert "leaves out 1 clip" in capsys.readouterr().err


def test_a_plot_is_refused_if_no_curated_clip_has_ground_truth(tmp_path):
    dataset_folder, _ = _curated(tmp_path, _clip("a"))
    true = write_run(tmp_path / "later", later := _clip("b"))
    shards.write_shard(
        f"{dataset_folder}/shards", "y", [("b", shards.encode(later, shards.Store()), shards.index_row(later))]
    )

    print_labels(dataset_folder, true)
    with pytest.raises(InputError, match="leave out --plot"):
        print_labels(dataset_folder, true, plot=str(tmp_path / "gain.png"))


def test_ground_truth_is_matched_to_a_video_by_the_name_of_its_folder(tmp_path):
    true = _clip("a")
    for name in "ab":
        (folder := tmp_path / "sets" / name).mkdir(parents=True)
        (folder / "video.mp4").write_bytes(codecs.encode_rgb(true.rgb, true.fps))
        np.savez(folder / "truth.npz", depth_frames=[2, 8], depth=true.depth.z[[2, 8]])
    dataset_folder, _ = _curated(tmp_path, _clip("a"), replace(_clip("b", 0.1), source=str(folder / "video.mp4")))

    assert _gains(dataset_folder, tmp_path / "sets", tmp_path)["depth"]["all"] == pytest.approx(0.05, abs=1e-5)


@pytest.mark.slow
def test_benchmark_reports_the_error_that_each_threshold_removes(tmp_path, capsys):
    clips = _clip("a", 0.02), _clip("b", 0.04), _clip("c", 0.3, BAD_DEPTH), _clip("d", 0.01, BAD_DEPTH)
    bench_curation.main(_curated(tmp_path, *clips))
    row = "| held_out.depth_error.fail_above | depth | 1 | 50.0% | 0.300 | 0.020 | 1 | 50.0% | 0.010 | 0.040 |"
    assert row in capsys.readouterr().out


def test_balanced_weights_are_relative_to_the_largest(tmp_path):
    clips = _clip("a"), *(replace(_clip(name), source="b.mp4") for name in "bc")
    verdicts = SelectionLookup(_curated(tmp_path, *clips, options=["balance.by=[source]"])[0])
    assert [verdicts[name].sampling_weight for name in "abc"] == pytest.approx([1, 0.5, 0.5])


def test_exact_rotations_have_no_error():
    true = scene.tiny("orbit")
    assert measure_errors(true, GroundTruth.from_clip(true))["rotation"].errors.max() < 0.05


def test_mask_error_counts_missed_moving_pixels():
    true = scene.tiny("orbit")
    everything_moves = replace(GroundTruth.from_clip(true), dynamic={0: np.ones(true.shape[1:], bool)})
    errors = measure_errors(true, everything_moves)["masks"].errors
    assert errors.mean() == pytest.approx(1 - true.motion.dynamic[0].mean())


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["out/shards", "out/shards/*.tar"])
def test_the_gain_is_measured_if_the_shards_of_a_curated_dataset_are_named(tmp_path, pattern):
    dataset_folder, true = _curated(tmp_path, _clip("a", 0.06, FLAGGED))
    (shards_path,) = tmp_path.glob(pattern)

    assert _gains(shards_path, true, tmp_path) == _gains(dataset_folder, true, tmp_path)
