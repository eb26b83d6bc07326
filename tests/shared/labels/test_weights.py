"""An exclusion lowers only the weights of what is excluded."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene
from tests.support.training import unreliable
from worldreel.shared.labels.weights import ACROSS, LabelWeights, WindowExclusions


def test_ground_truth_labels_get_a_loss_weight_of_one():
    clip = scene.tiny("many_moving")
    weights = LabelWeights(clip)
    for weight in (
        weights.depth(),
        weights.points(),
        weights.geometry(),
        weights.dynamic(),
        np.array(weights.cameras()),
    ):
        assert (weight == 1).all()
    for weight in weights.scene_flow():
        assert np.array_equal(weight, clip.motion.scene_flow_valid)


@pytest.mark.parametrize(("confidence", "expected"), [(0.125, 0.25), (0.5, 1), (1, 1)])
def test_confidence_lowers_the_weight_of_depth(confidence, expected):
    clip = scene.tiny("orbit")
    clip = clip.with_(depth=replace(clip.depth, confidence=np.full(clip.shape, confidence, np.float32)))
    assert (LabelWeights(clip).depth() == expected).all()


@pytest.mark.parametrize(
    ("unusable_labels", "across"), [({"scene_flow"}, 1), ({"scene_flow", ACROSS}, 0), ({"depth"}, 0)]
)
def test_static_pixels_keep_their_scene_flow_weight_when_scene_flow_or_depth_is_excluded(unusable_labels, across):
    clip = scene.tiny("many_moving")
    weights = LabelWeights(clip, WindowExclusions(labels=frozenset(unusable_labels))).scene_flow()

    dynamic = clip.motion.dynamic[:-1]
    valid = clip.motion.scene_flow_valid
    assert np.array_equal(weights.along, valid & ~dynamic)
    assert np.array_equal(weights.across, valid * np.where(dynamic, across, 1))


def test_excluded_object_loses_its_scene_flow_weight_only_along_the_viewing_ray():
    clip = scene.tiny("many_moving")
    weights = LabelWeights(clip, WindowExclusions(instances=(1,))).scene_flow()
    is_excluded = (clip.motion.dynamic & (clip.motion.instances == 1))[:-1]
    assert is_excluded.any()
    assert np.array_equal(weights.across, clip.motion.scene_flow_valid)
    assert np.array_equal(weights.along, clip.motion.scene_flow_valid & ~is_excluded)


@pytest.mark.parametrize(("flags", "pose"), [(None, 0.5), ("static_camera", 1)])
@pytest.mark.parametrize("source", ["prior", "network"])
def test_guessed_focal_length_lowers_only_the_loss_weights_that_depend_on_it(flags, pose, source):
    clip = scene.tiny("many_moving")
    weights = LabelWeights(clip.with_(cameras=replace(clip.cameras, focal_source=source, degenerate=flags)))

    assert weights.cameras() == pytest.approx((pose, pose, 0.25))
    assert (weights.points() == 0.5).all()
    assert (weights.geometry() == 1).all()
    for weight in weights.scene_flow():
        assert np.array_equal(weight, clip.motion.scene_flow_valid * np.where(clip.motion.dynamic[:-1], 0.5, 1))


def test_the_sky_is_supervised_to_stand_still():
    example = unreliable.make()
    assert (LabelWeights(example.clip).scene_flow().along[example.sky[:-1]] == 1).all()
