"""A 4-D model's vectors say what moves, and reach the loss with a weight that follows their error."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import curation, jointed, labeling, model_vectors
from tests.support.model_vectors import Errors
from worldreel.annotate.motion.model.noise import measure_significance
from worldreel.curate import measure
from worldreel.shared import shards
from worldreel.shared.labels.weights import LabelWeights

pytestmark = pytest.mark.slow


def render(seed=0, action="bows", camera="traveling"):
    return jointed.scene(seed, action=action, camera=camera, frames=9, height=128, width=192).clip


def run(folder, truth, **errors):
    return model_vectors.run(folder, truth, model_vectors.predict(truth, Errors(**errors)))


def failed_scores(outcome):
    return {reason.split()[1] for reason in outcome.row["reasons"]}


@pytest.mark.parametrize("is_plain", [False, True])
def test_undetected_object_that_the_camera_follows_is_dynamic_and_trained(is_plain, tmp_path):
    truth = render(action="passes_post", camera="following")
    outcome = run(tmp_path, model_vectors.paint_plain(truth) if is_plain else truth)

    assert outcome.trained_share > 0.95
    assert outcome.clip.motion.dynamic[0][~truth.motion.dynamic[0]].mean() < 0.001
    assert outcome.clip.motion.dynamic[-1][truth.motion.dynamic[-1]].mean() > 0.8, "the last frame has no vectors"


def test_frames_between_vectors_over_four_frames_are_not_static(tmp_path):
    truth = render(action="enters_and_leaves", camera="turning")
    outcome = run(tmp_path, truth, arrays=("key_scene_flow",))

    assert outcome.trained_share > 0.95
    assert outcome.clip.motion.static()[truth.motion.dynamic].mean() < 0.05


@pytest.mark.parametrize("kind", [{}, {"has_outliers": True}, {"is_along_ray": True}], ids=str)
def test_noise_of_a_good_model_is_trained_and_leaves_the_room_static(kind, tmp_path):
    outcome = run(tmp_path, render(), noise=0.2, **kind)

    assert outcome.trained_share > 0.85
    assert outcome.dynamic_room_share < 0.01


def test_larger_noise_lowers_the_weight_of_a_stored_clip_and_of_its_frame_ranges(tmp_path_factory):
    exact, noisy = (run(tmp_path_factory.mktemp("run"), render(), noise=noise) for noise in (0, 0.35))

    def measure_weight(clip, stride):
        weights = LabelWeights(clip).scene_flow(stride)
        assert (weights.along <= weights.across).all()
        return weights.across[clip.motion.dynamic[:-stride:stride]].mean()

    for stride in (1, 4):
        assert measure_weight(exact.clip, stride) > 0.95
        assert 0.25 < measure_weight(noisy.clip.cut(4, 8), stride) < 0.8


def test_confidence_is_read_with_the_validity_mask_as_training_reads_it(tmp_path):
    outcome = run(tmp_path, render(), noise=0.35)

    clip = shards.read_clip(str(tmp_path / "out"), outcome.row, {"motion.key_scene_flow_valid"})

    assert np.array_equal(clip.motion.key_scene_flow_confidence, outcome.clip.motion.key_scene_flow_confidence)


@pytest.mark.parametrize(
    ("errors", "score"),
    [
        ({"factor": 0.5}, "sf_model_bias"),
        ({"factor": 0.5, "noise": 0.2}, "sf_model_bias"),
        ({"factor": -1}, "sf_model_bias"),
        ({"factor": 0}, "sf_model_bias"),
        ({"includes_camera": True}, "sf_model_camera"),
        ({"noise": 2}, "sf_model_error"),
    ],
    ids=str,
)
def test_gross_error_excludes_the_scene_flow(errors, score, tmp_path):
    outcome = run(tmp_path, render(), **errors)

    assert score in failed_scores(outcome)
    assert outcome.trained_share == 0


def test_halved_vectors_are_excluded_although_the_optical_flow_loses_the_object(tmp_path):
    outcome = run(tmp_path, render(action="enters_and_leaves", camera="turning"), factor=0.5)

    assert "sf_model_bias" in failed_scores(outcome)


def test_vectors_that_nothing_can_test_get_half_the_weight_and_are_reported(tmp_path):
    outcome = run(tmp_path, model_vectors.paint_plain(render()))

    assert np.median(outcome.weights) == pytest.approx(0.5)
    assert "scene_flow" in outcome.row["untested"]


def test_patch_of_wall_that_only_the_model_moves_stays_static(tmp_path):
    truth = render()
    vectors = model_vectors.predict(truth, Errors())
    patch = np.s_[:, 5:35, 5:45]
    assert not truth.motion.dynamic[patch].any()
    for array in vectors.values():
        array[patch] += (0.2, 0, 0.1)

    assert not model_vectors.run(tmp_path, truth, vectors).clip.motion.dynamic[patch].any()


def test_object_that_fills_most_of_the_image_is_not_taken_for_noise():
    is_object = np.ones((3, 60, 80), bool)
    is_object[:, :, :20] = False
    noise = np.random.default_rng(0).normal(0, 0.01, (3, 60, 80, 3))
    vectors = (noise + 0.1 * is_object[..., None]).astype(np.float32)
    z = np.where(is_object, 2, 6).astype(np.float32)
    everywhere = np.ones_like(is_object)

    sigmas = measure_significance(vectors, everywhere, z, np.tile((80.0, 80, 40, 30), (3, 1)), everywhere, stride=1)

    assert np.array_equal(sigmas > 6, is_object)


def test_mask_that_flickers_fails_although_a_model_gave_the_scene_flow():
    truth = render()
    motion = replace(truth.motion, scene_flow_confidence=np.ones(truth.motion.scene_flow_valid.shape, np.float32))
    flickering = replace(motion, dynamic=motion.dynamic & (np.arange(9) % 2 == 0)[:, None, None])

    assert "mask" not in curation.judge(measure.scores(truth.with_(motion=motion)))
    assert "mask" in curation.judge(measure.scores(truth.with_(motion=flickering)))


def test_own_scene_flow_has_no_confidence_and_no_score_of_a_model():
    clip = labeling.label(labeling.bare(render(), cameras=render().cameras))

    assert clip.motion.scene_flow_confidence is None
    assert not [name for name in clip.scores if name.startswith("sf_model")]
