"""Below compute capability 8, attention in bfloat16 stores its whole matrix, so such GPUs compute in float32."""

import pytest
import torch

from tests.support.training import ranks
from worldreel.train.config import Parallel
from worldreel.train.run.preflight import checks
from worldreel.train.step import parallel

GPU = torch.device("cuda", 0)


@pytest.fixture
def set_capability(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    return lambda major: monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (major, 0))


@pytest.mark.parametrize(
    ("major", "precision", "dtype"),
    [(7, "auto", torch.float32), (8, "auto", torch.bfloat16), (7, "bfloat16", torch.bfloat16)],
)
def test_automatic_precision_follows_the_compute_capability(set_capability, major, precision, dtype):
    set_capability(major)
    assert parallel.computes_in(Parallel(precision=precision), GPU) == dtype


@pytest.mark.parametrize(("major", "precision"), [(7, "float32"), (8, "bfloat16")])
def test_model_that_was_trained_in_bfloat16_generates_in_float32_on_an_old_gpu(set_capability, major, precision):
    set_capability(major)
    assert parallel.for_inference(Parallel(precision="bfloat16"), GPU).precision == precision


@pytest.mark.parametrize(("major", "is_warned"), [(7, True), (8, False)])
def test_training_in_bfloat16_on_an_old_gpu_gives_a_warning(set_capability, capsys, major, is_warned):
    set_capability(major)
    checks.check_kernels(ranks.recipe(parallel=Parallel(precision="bfloat16")), GPU)
    assert ("parallel.precision=auto" in capsys.readouterr().err) == is_warned
