"""The formulas on cases one can work out, and the failures on failures made up."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from tests.support import scene
from tests.support.training import examples
from worldreel.pipelines.evaluate.model import decoder, measures
from worldreel.pipelines.evaluate.model.report import format_table
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.geometry import metrics
from worldreel.train.data import sample, targets
from worldreel.train.data.sample import Predicted
from worldreel.train.models import pose


def _uniform_flow(pairs: int, speed: float, height: int = 256, width: int = 256) -> np.ndarray:
    flow = np.zeros((pairs, height, width, 2), np.float32)
    flow[..., 0] = speed
    return flow


def _features(*rows: tuple[float, ...]) -> torch.Tensor:
    return torch.tensor(rows, dtype=torch.float64)


def test_vbench_looks_at_eight_frames_a_second():
    assert [measures.frame_step(fps) for fps in (3.0, 8.0, 10.0, 12.0, 16.0, 24.0)] == [1, 1, 1, 2, 2, 3]


def test_a_video_is_dynamic_if_a_quarter_of_its_frames_exceed_the_vbench_flow_threshold():
    assert not measures.is_dynamic(_uniform_flow(48, 6.0))
    assert measures.is_dynamic(_uniform_flow(48, 6.01))

    flow = _uniform_flow(48, 0.0)
    flow[:11, ..., 0] = 7
    assert not measures.is_dynamic(flow)  # of 49 frames, 12 pairs must move
    flow[11, ..., 0] = 7
    assert measures.is_dynamic(flow)


def test_flow_is_chained_to_eight_frames_per_second_at_any_frame_rate():
    slow = _uniform_flow(48, 4.0, 32, 32)
    assert np.array_equal(measures.sampled_flow(slow, 8.0), slow)
    twice = measures.sampled_flow(slow, 16.0)
    assert twice.shape == (24, 32, 32, 2)
    assert np.allclose(twice[..., 0], 8)
    assert measures.sampled_flow(slow, 24.0).shape == (16, 32, 32, 2)

    # At 32 fps, the chained flow must match the true flow over four frames.
    clip = scene.tiny("many_moving")
    followed = measures.sampled_flow(clip.flow.forward, 32.0)
    assert np.median(np.abs(followed - clip.key_flow.forward)) < 0.02


def test_a_video_is_dynamic_if_five_percent_of_its_pixels_move():
    flow = _uniform_flow(4, 0.0)
    flow[:, :13, :, 0] = 7  # 13 of 256 rows: 5.08 %
    assert measures.is_dynamic(flow)
    flow[:, 6:] = 0
    assert not measures.is_dynamic(flow)


def test_object_motion_needs_one_percent_of_the_area_in_a_quarter_of_the_frames():
    dynamic = np.zeros((8, 10, 20), bool)
    dynamic[:, 0, 0] = True
    dynamic[0] = True
    assert not measures.has_object_motion(dynamic)
    dynamic[1, 0, :2] = True
    assert measures.has_object_motion(dynamic)


def test_vbench_consistency_scores_match_a_hand_calculation():
    features = _features((1, 0), (1, 0), (0, 2), (-1, 0))
    assert measures.consistency(features) == pytest.approx(((1 + 1) + (0 + 0) + (0 + 0)) / 2 / 3)
    image = _features((3, 0))
    assert measures.faithfulness(image, features) == pytest.approx(0.4 * 1 + 0.3 * (1 + 0 + 0) / 3 + 0.3 * 0)
    turned = _features((-1, 1), (1, 1), (-1, -1))  # those below zero count as zero
    assert measures.faithfulness(image, turned) == pytest.approx(0.4 * 0.5**0.5)


def test_motion_smoothness_is_one_minus_the_frame_interpolation_error():
    rgb = np.arange(9, dtype=np.uint8)[:, None, None, None] * np.full((1, 4, 4, 3), 10, np.uint8)

    def _halfway(frames: np.ndarray) -> np.ndarray:
        return ((frames[:-1].astype(int) + frames[1:]) // 2).astype(np.uint8)

    assert measures.smoothness(rgb, _halfway) == 1
    rgb[3] += 51
    assert measures.smoothness(rgb, _halfway) == pytest.approx(1 - 51 / 255 / 4)


def _normal(features: torch.Tensor, parts: int = 7) -> measures.FeatureStatistics:
    normal = measures.FeatureStatistics()
    for part in features.chunk(parts):
        normal.add(part)
    return normal


def test_frechet_distance_from_running_statistics_matches_the_closed_form():
    rng = torch.Generator().manual_seed(0)
    sample = torch.randn(4000, 3, generator=rng, dtype=torch.float64)
    assert _normal(sample).covariance.allclose(sample.T.cov())
    assert measures.frechet(_normal(sample), _normal(sample, 4000)) == pytest.approx(0, abs=1e-9)

    scale = torch.tensor([2.0, 1.0, 0.5]).double()
    expected = 3 + float(((scale - 1).square() * sample.var(0)).sum())
    other = sample * scale + (1 - sample.mean(0) * (scale - 1))
    assert measures.frechet(_normal(sample), _normal(other)) == pytest.approx(expected, rel=1e-9)

    with pytest.raises(InputError, match="at least two"):
        measures.frechet(_normal(sample[:1]), _normal(sample))


def test_decoder_metrics_detect_scene_flow_that_leaks_into_static_pixels():
    batch = examples.batch("many_moving")
    truth = examples.truth(batch)

    scores = decoder.measure_prediction(truth, batch)
    assert max(value for name, value in scores.items() if name not in ("d1.25 scaled", "mask IoU")) < 1e-2
    assert scores["mask IoU"] == 1

    leaking = examples.changed(truth, scene_flow=truth.scene_flow + 0.1)
    assert decoder.measure_prediction(leaking, batch)["scene flow static"] == pytest.approx(0.1 * 3**0.5, rel=1e-4)


def test_geometry_metrics_are_invariant_to_the_scale_of_the_scene():
    clip = scene.tiny("orbit")
    shrunk = replace(clip.depth, z=clip.depth.z * np.float32(0.1), metric=False)
    poses = clip.cameras.world_from_cam.copy()
    poses[:, :3, 3] *= 0.1
    generated = clip.with_(depth=shrunk, cameras=replace(clip.cameras, world_from_cam=poses, metric=False))

    scores = measures.measure_geometry(generated, clip)

    assert scores["log_rmse"] < 1e-5
    assert scores["delta_1.25"] == 100
    assert scores["ate"] < 1e-6
    assert scores["rre_deg"] < 1e-4
    path = np.linalg.norm(np.diff(clip.cameras.world_from_cam[:, :3, 3], axis=0), axis=1).sum()
    assert measures.measure_camera_motion(generated)["length"] == pytest.approx(
        path / np.median(clip.depth.z), rel=1e-4
    )


def test_geometry_metrics_detect_distorted_depth_and_a_frozen_camera():
    clip = scene.tiny("orbit")
    bent = clip.depth.z * np.linspace(1, 2, 64, dtype=np.float32)
    generated = clip.with_(
        depth=replace(clip.depth, z=bent),
        cameras=replace(clip.cameras, world_from_cam=np.tile(np.eye(4), (9, 1, 1))),
    )

    scores = measures.measure_geometry(generated, clip)

    assert scores["log_rmse"] > 0.1
    assert scores["ate"] > 0.001
    assert scores["rre_deg"] > 0.05


@pytest.mark.parametrize("kind", ["orbit", "many_moving", "handheld", "dolly"])
def test_exact_labels_show_no_failure_mode(kind):
    scores = measures.detect_failure_modes(scene.tiny(kind))
    assert not scores["geometric_inconsistency"]
    assert not scores["camera_scene_confusion"]
    assert not scores["static_collapse"]
    assert scores["own flow_gap"] < 1e-4


def _frozen(clip: AnnotatedClip) -> AnnotatedClip:
    """Returns a copy of a nine-frame clip that repeats its first frame, with labels in which nothing moves."""
    still = np.zeros_like(clip.flow.forward)
    nothing = np.zeros_like(clip.key_flow.forward)
    return clip.with_(
        rgb=np.repeat(clip.rgb[:1], 9, 0),
        depth=replace(clip.depth, z=np.repeat(clip.depth.z[:1], 9, 0)),
        flow=replace(clip.flow, forward=still, backward=still),
        key_flow=replace(clip.key_flow, forward=nothing, backward=nothing),
        cameras=replace(clip.cameras, world_from_cam=np.tile(np.eye(4), (9, 1, 1))),
        motion=replace(
            clip.motion,
            dynamic=np.zeros_like(clip.motion.dynamic),
            key_scene_flow=np.zeros_like(clip.motion.key_scene_flow),
        ),
    )


def test_a_frozen_clip_is_a_static_collapse():
    scores = measures.detect_failure_modes(_frozen(scene.tiny("orbit")))
    assert scores["static_collapse"]
    assert not scores["geometric_inconsistency"]


def test_depth_that_wobbles_is_inconsistent():
    clip = scene.tiny("orbit")
    wobble = np.where(np.arange(9) % 8 < 4, 1.0, 1.15).astype(np.float32)[:, None, None]
    scores = measures.detect_failure_modes(clip.with_(depth=replace(clip.depth, z=clip.depth.z * wobble)))
    assert scores["geometric_inconsistency"]
    assert not scores["static_collapse"]


def test_scene_flow_against_the_flow_is_inconsistent():
    clip = scene.tiny("many_moving")
    wrong = clip.motion.key_scene_flow + np.float32(0.3)
    scores = measures.detect_failure_modes(clip.with_(motion=replace(clip.motion, key_scene_flow=wrong)))
    assert scores["geometric_inconsistency"]


def test_scene_flow_on_static_pixels_is_camera_scene_confusion():
    clip = scene.tiny("many_moving")
    drift = clip.motion.key_scene_flow + np.where(clip.motion.dynamic[:-1:4, ..., None], 0, 0.1).astype(np.float32)
    scores = measures.detect_failure_modes(clip.with_(motion=replace(clip.motion, key_scene_flow=drift)))
    assert scores["camera_scene_confusion"]


def test_scene_flow_in_a_static_scene_is_flagged_only_if_it_is_large():
    tiny_flow = np.float32(1e-4) * np.ones_like(scene.tiny("orbit").motion.key_scene_flow)
    clip = _frozen(scene.tiny("orbit"))
    trembling = clip.with_(motion=replace(clip.motion, key_scene_flow=tiny_flow))
    drifting = clip.with_(motion=replace(clip.motion, key_scene_flow=1000 * tiny_flow))

    assert not measures.detect_failure_modes(trembling)["camera_scene_confusion"]
    assert measures.detect_failure_modes(drifting)["camera_scene_confusion"]


def test_tables_have_the_papers_layout():
    rows = {"ours": {"dynamic": 1.0, "m.s.": 0.9871}, "base": {"m.s.": 0.5}}
    assert format_table(rows, ["dynamic", "m.s."]).splitlines()[2:] == [
        "| ours | 1.000 | 0.987 |",
        "| base | - | 0.500 |",
    ]


def test_averaging_skips_missing_metrics():
    assert metrics.average([{"a": 1.0, "b": 2.0}, {"a": 3.0}]) == {"a": 2.0, "b": 2.0}


def test_video_quality_metrics_are_computed_only_if_their_network_and_input_image_are_given():
    clip = scene.tiny("orbit")

    def _colors(rgb: np.ndarray) -> torch.Tensor:
        return torch.tensor(rgb).float().flatten(1)

    backbones = dict.fromkeys(("i2v-s", "i2v-b", "s.c.", "b.c."), _colors)
    scores = measures.measure_quality(clip, backbones, image=clip.rgb[0], interpolate=lambda rgb: rgb[:-1])
    assert set(scores) == {"dynamic", "object dynamic", "m.s.", "i2v-s", "s.c.", "i2v-b", "b.c."}
    assert 0.5 < scores["s.c."] <= 1
    assert measures.measure_quality(clip, backbones, image=255 - clip.rgb[0])["i2v-s"] < scores["i2v-s"] - 0.01
    assert "i2v-s" not in measures.measure_quality(clip, backbones)
    assert set(measures.measure_quality(clip)) == {"dynamic", "object dynamic"}
    assert set(measures.measure_quality(clip, {"b.c.": _colors})) == {"dynamic", "object dynamic", "b.c."}


def test_without_valid_depth_motion_is_still_measured_but_geometry_is_refused():
    clip = scene.tiny("many_moving")
    no_depth = clip.with_(depth=replace(clip.depth, z=0 * clip.depth.z, valid=np.zeros_like(clip.depth.valid)))

    assert measures.measure_quality(no_depth)["object dynamic"] == 1
    assert set(measures.measure_camera_motion(no_depth)) == {"rotation_deg"}  # these cameras have no known unit
    assert (
        measures.measure_camera_motion(no_depth.with_(cameras=replace(clip.cameras, source="flow_ba(dis)")))["length"]
        > 0
    )

    still = replace(clip.cameras, degenerate="static_camera")
    with pytest.raises(InputError, match="the estimated cameras are flagged static_camera"):
        measures.measure_geometry(clip, no_depth.with_(cameras=still))


def test_decoder_metrics_are_perfect_for_an_exact_prediction_and_skip_missing_labels():
    """The predicted depth is three times too large, which only the unaligned depth metric may notice."""
    clip = scene.clip("orbit", frames=9, height=48, width=64, focal=60.0)
    batch = sample.collate([targets.from_clip(clip, 9, 48, 64)])
    perfect = Predicted(
        depth=3 * batch.key_depth.clamp_min(1e-3),
        points=batch.points,
        camera=pose.encode(batch.world_from_cam, batch.intrinsics, 48, 64),
        dynamic_logit=batch.dynamic.float() - 0.5,
        sky_logit=batch.sky.float() - 0.5,
        scene_flow=batch.scene_flow,
    )

    scores = decoder.measure_prediction(perfect, batch)
    assert scores.pop("mask IoU") == scores.pop("d1.25 scaled") == 1
    assert scores.pop("depth log-RMSE") == pytest.approx(np.log(3), rel=1e-3)
    assert list(scores.values()) == pytest.approx([0] * len(scores), abs=2e-3)
    assert {"camera position", "scene flow moving"} <= scores.keys()

    bare = sample.collate([targets.from_clip(clip.with_(cameras=None, motion=None), 9, 48, 64)])
    names = decoder.measure_prediction(perfect, bare).keys()
    assert {name.split()[0] for name in names} == {"depth", "d1.25"}
