"""Errors of motion cannot flatter: a prediction does not choose the pixels on which it is scored."""

from dataclasses import replace

import pytest
import torch

from tests.support.training import examples
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines.evaluate.model import rooms as rooms_evaluation
from worldreel.pipelines.evaluate.model.decoder import predict_constant
from worldreel.train.config import Size
from worldreel.train.run.monitoring import motion

SIZE = Size(frames=9, height=32, width=48)


@pytest.fixture(scope="module")
def room():
    return rooms.clip(2, **SIZE.model_dump(), path=0)


@pytest.mark.parametrize(("predict", "error"), [(examples.truth, 0), (predict_constant, 1)])
def test_relative_motion_error_is_0_for_ground_truth_and_1_for_no_motion(room, predict, error):
    windows = motion.cut_windows(room, SIZE)
    errors = motion.median_errors([motion.measure_motion(map(predict, windows), windows)])
    assert errors == pytest.approx(
        {"rotation": error, "position": error, "scene_flow": error, "static_motion": 0}, abs=1e-4
    )


def test_an_object_that_the_mask_misses_counts_as_standing_still(room):
    (window,) = motion.cut_windows(room, SIZE)
    missed = replace(examples.truth(window), dynamic_logit=torch.full_like(window.key_depth, -1))
    assert motion.measure_motion([missed], [window]).relative()["scene_flow"] == 1


def test_scene_flow_score_of_all_objects_penalizes_moving_objects_predicted_as_static(room):
    dynamic = room.motion.dynamic.copy()
    dynamic[1:] = False
    scene_flow = room.motion.key_scene_flow * dynamic[:-1:4, ..., None]

    score = rooms_evaluation.score(
        room.with_(motion=replace(room.motion, dynamic=dynamic, key_scene_flow=scene_flow)), room, None
    )

    assert score.scene_flow == 0
    assert 0.3 < score.scene_flow_of_all < 0.7
