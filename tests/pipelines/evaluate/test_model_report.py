"""The rows of the table that compares several models with their baselines."""

import pytest

from worldreel.pipelines.evaluate.model import report
from worldreel.pipelines.evaluate.model.baselines import REPEATED


@pytest.mark.parametrize(("psnr", "names"), [(20.0, [REPEATED]), (25.0, [f"{REPEATED} of a", f"{REPEATED} of b"])])
def test_models_share_a_baseline_row_only_if_its_results_are_equal(psnr, names):
    references = {"a": {REPEATED: {"total": {"psnr": 20.0}}}, "b": {REPEATED: {"total": {"psnr": psnr}}}}

    assert list(report._name_baselines(references)) == names
