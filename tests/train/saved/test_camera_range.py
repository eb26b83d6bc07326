"""The range of a model's training cameras."""

import json
from dataclasses import replace

import pytest
import torch

from tests.support.training import examples, ranks
from tests.support.training.runs import train
from worldreel.train.config import Conditions
from worldreel.train.config.model import SHIPPED
from worldreel.train.saved import camera_range, saving
from worldreel.train.saved.camera_range import CameraRange, Extent


def test_camera_range_ignores_one_outlier_and_includes_the_base_models_range():
    counted = CameraRange(base=Extent(move=0.05, turn_deg=30))
    counted.add([Extent(move=0.1, turn_deg=5)] * 180 + [Extent(move=0.3, turn_deg=9)] * 19)
    resumed = CameraRange.model_validate_json(counted.model_dump_json())
    resumed.add([Extent(move=40, turn_deg=170)])
    assert resumed.extent == Extent(move=0.3, turn_deg=30)


def test_camera_range_skips_samples_without_cameras_or_weight():
    batch = examples.batch("orbit", "orbit", "orbit")
    batch = replace(batch, has_cameras=torch.tensor([True, False, True]), weight=torch.tensor([1.0, 1.0, 0.0]))
    (extent,) = camera_range.measure_batch(Conditions(camera={}), batch)
    assert extent.move == pytest.approx(float(batch.world_from_cam[0, -1, :3, 3].norm()))
    assert camera_range.measure_batch(Conditions(), batch) == []


def test_finetuning_inherits_the_camera_range_of_its_base_model(tmp_path):
    assert 0.15 < camera_range.inherit(str(SHIPPED / "model")).extent.move < 0.35
    (tmp_path / "training.json").write_text('{"step": 4}')
    assert camera_range.inherit(str(tmp_path)).extent is None


@pytest.mark.slow
@pytest.mark.parametrize("base_follows_cameras", [False, True])
def test_camera_range_is_unknown_after_finetuning_a_camera_model_that_recorded_none(
    small, tmp_path, base_follows_cameras
):
    """The range says how far the training cameras moved, and must also cover what the base model has learned."""
    saving.save(examples.built(conditions=Conditions(camera={} if base_follows_cameras else None)), tmp_path / "base")
    recipe = ranks.quick(("generator", 1), model={"base": str(tmp_path / "base"), "conditions": {"camera": {}}})

    train(recipe, small, tmp_path / "run")

    assert (camera_range.read(tmp_path / "run" / "model") is None) == base_follows_cameras


@pytest.mark.slow
def test_camera_motion_histogram_counts_each_training_sample_once(small, tmp_path):
    recipe = ranks.quick(("generator", 3), model={"conditions": {"camera": {}}})

    train(recipe, small, tmp_path)

    record = json.loads((tmp_path / "model" / "training.json").read_text())
    assert sum(record["camera_range"]["moves"].values()) == 3 * recipe.batch
