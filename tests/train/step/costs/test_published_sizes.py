"""Propagates shapes through the networks of the recipes for published models, at each recipe's largest size."""

import pytest
import torch
from torch.utils._pytree import tree_leaves

from tests.support.training import shortcuts, tiny_bases
from worldreel.pipelines import recipes
from worldreel.train.generate import placement
from worldreel.train.models import dpt, world_model
from worldreel.train.step import parallel
from worldreel.train.step.costs import memory

pytestmark = pytest.mark.slow

GPU = torch.device("cuda")
USABLE_BYTES = 70 * 2**30
"""An 80 GB card has 79 GiB. The rest is left for CUDA itself, the workspaces of kernels and fragmentation."""


class CudaLimits(shortcuts.CachedShapes):
    """Records operators that exceed 32-bit indices or the grid of an attention kernel.

    Only some kernels have these limits, but which ones depends on the version of torch.
    """

    def __init__(self):
        super().__init__()
        self.refused = set()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = super().__torch_dispatch__(operator, types, args, kwargs)
        for tensor in filter(torch.is_tensor, tree_leaves(result)):
            exceeds_grid = parallel.ATTENTION in operator.__name__ and max(tensor.shape[:2], default=0) > 65_535
            if tensor.numel() >= 2**31 or exceeds_grid:
                self.refused.add((str(operator), tuple(tensor.shape)))
        return result


@pytest.fixture(params=["paper", "wan-2.1", "wan-2.2"])
def recipe(request, tmp_path):
    architecture = "cogvideox" if request.param == "paper" else request.param
    base = tiny_bases.write_published_configs(architecture, tmp_path / "base")
    return recipes.train_recipe(request.param, [f"model.base={base}"])


@pytest.fixture
def models(recipe):
    with torch.device("meta"):
        return world_model.build(recipe.model)


def test_training_fits_eight_80_gb_gpus_and_cuda_kernel_limits(recipe, models):
    with CudaLimits() as limits:
        peak = memory.of_step(recipe, models, parallel.World(rank=0, size=8, device=GPU, group=None))

    assert not limits.refused
    assert peak < USABLE_BYTES


def test_generation_fits_one_80_gb_gpu_and_cuda_kernel_limits_without_vae_tiling(recipe, models):
    for network in models.modules:
        parallel.freeze(network, recipe.parallel, GPU)

    with CudaLimits() as limits:
        plan = placement.choose(models, memory.largest_size(recipe.sizes), free=78 * 2**30)

    assert not limits.refused
    assert not plan.tiles


def test_upsampling_all_frames_of_wan_at_once_would_exceed_cuda_kernel_limits(monkeypatch):
    monkeypatch.setattr(dpt, "MAX_HEAD_ELEMENTS", 2**40)

    with torch.device("meta"), CudaLimits() as limits:
        dpt.TemporalDPT("paper", in_channels=48, cell=16)(torch.empty(1, 31, 48, 44, 80))

    assert ("aten.upsample_bilinear2d.default", (31, 128, 704, 1280)) in limits.refused
