"""Training has no batched outer product. On a GPU, torch would compute it with Triton, which needs a C compiler."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from tests.support.gpu.card import needs_gpu
from tests.support.training import ranks, runs
from worldreel.train.config import ModelConfig
from worldreel.train.config.model import SIZES

WITH_MOTION_BRANCH = ModelConfig(decoder=SIZES["tiny"].changed(motion_branch=8))


class BatchedProducts(TorchDispatchMode):
    """Records the shape of the left factor of every `bmm` on a GPU. Its last axis is the product's inner size."""

    def __init__(self):
        super().__init__()
        self.shapes = set()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator.overloadpacket is torch.ops.aten.bmm and args[0].is_cuda:
            self.shapes.add(tuple(args[0].shape))
        return operator(*args, **(kwargs or {}))


@needs_gpu
@pytest.mark.filterwarnings("default")  # of another build of torch
@pytest.mark.parametrize(
    ("stage", "model"),
    [
        pytest.param("joint", ModelConfig(), id="joint"),
        pytest.param("self_supervised", WITH_MOTION_BRANCH, id="self-supervised with a motion branch"),
    ],
)
def test_a_training_step_on_a_gpu_has_no_batched_outer_product(small, tmp_path, stage, model):
    with runs.only_steps(), BatchedProducts() as products:
        assert runs.train(ranks.quick((stage, 1), model=model), small, tmp_path).finished

    assert products.shapes
    assert [shape for shape in products.shapes if shape[-1] == 1] == []
