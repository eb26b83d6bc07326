"""An output that is no better than a trivial prediction is reported, and no other."""

from dataclasses import replace

import pytest
import torch

from tests.support.training import examples, unreliable
from worldreel.train.run.monitoring import baseline

FIELDS = {"cameras": "camera", "mask": "dynamic_logit", "sky": "sky_logit"}


def relative_errors(predicted, batch):
    errors = baseline.measure(predicted, batch, baseline.TRIVIAL)
    return baseline.relative_errors({name: float(error) for name, error in errors.items()})


@pytest.mark.parametrize("name", baseline.TRIVIAL)
def test_constant_decoder_output_is_reported_as_no_better_than_the_baseline(name):
    batch = unreliable.batch(unreliable.make().clip)
    true = examples.truth(batch)
    field = FIELDS.get(name, name)
    values = getattr(true, field)
    constant = {"cameras": values[:, :1], "mask": values.min()}.get(name)
    if constant is None:
        constant = values.flatten(0, 3).median(0).values

    errors = relative_errors(replace(true, **{field: constant.expand_as(values)}), batch)
    _, warning = baseline.describe(errors, "training")

    assert warning.endswith(f"training clips: {name.replace('_', ' ')} ({baseline.TRIVIAL[name]})")


def test_scene_flow_error_counts_only_moving_pixels():
    batch = examples.batch("lateral")
    true = examples.truth(batch)
    predicted = replace(true, scene_flow=torch.where(batch.dynamic[..., None], 0.75 * true.scene_flow, 1.0))
    assert relative_errors(predicted, batch)["scene_flow"] == pytest.approx(0.25)


def test_output_is_not_judged_if_the_trivial_baseline_is_already_correct():
    batch = examples.batch("static")
    errors = relative_errors(examples.truth(batch), batch)
    assert "sky" not in errors
    assert len(baseline.describe(errors, "training")) == 1


@pytest.mark.parametrize(("error", "is_reported"), [(0.005, False), (1.9, True)])
@pytest.mark.parametrize("motion", [0.0, 0.004, 0.04])
def test_a_wrong_camera_is_reported_however_little_the_true_one_moves(motion, error, is_reported):
    errors = baseline.relative_errors({"error.cameras": error, "trivial.cameras": motion})
    assert ("cameras (a fixed camera)" in baseline.describe(errors, "training")[-1]) == is_reported
