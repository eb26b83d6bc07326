"""`parallel.compile`, which the recipe `paper` turns on, against eager mode on the CPU.

Each comparison runs in a process of its own, because the compiler cannot trace the suite's checks of types.
"""

import copy
import shutil
from functools import partial

import pytest
import torch

from tests.benchmarks.bench_step import BASES, TINY, WIDENED
from tests.support.processes import forked
from worldreel.train.config import Parallel
from worldreel.train.models import dit
from worldreel.train.step import parallel


def loss_and_gradients(net, base, config):
    """Runs a transformer forward and backward on fixed inputs. Returns the loss and all gradients as one vector."""
    generator = torch.Generator().manual_seed(0)
    latent = torch.randn(1, 3, 2 * base.channels, 8, 12, generator=generator)
    image = torch.randn(1, 3, base.image_channels or 1 + base.channels, 8, 12, generator=generator)
    text = torch.randn(1, 16, base.text_width(net), generator=generator)

    with parallel.join() as world:
        parallel.prepare_for_training(net, config, world)
        with parallel.precision(config, world.device):
            loss = (dit.predict(net, latent, image, text, torch.tensor([500])) - latent).square().mean()
        loss.backward()
    return loss.item(), torch.cat(
        [
            parallel.gather_full_tensor(parameter.grad).flatten()
            for parameter in net.parameters()
            if parameter.grad is not None
        ]
    )


def compare(name, backend, options):
    """Asserts that a compiled transformer needs only one graph, and has the loss and gradients of eager mode."""
    torch.compile = partial(torch.compile, backend=backend, fullgraph=True)
    torch.manual_seed(0)
    net = BASES[name].transformer(**WIDENED[name], **TINY[name])
    config = Parallel(activation_checkpointing="selective", **options)

    loss, gradients = loss_and_gradients(copy.deepcopy(net), BASES[name], config)
    compiled_loss, compiled_gradients = loss_and_gradients(net, BASES[name], config.changed(compile=True))

    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] == 1  # all blocks share it
    tolerance = 0.02 if options.get("precision") else 1e-4
    assert compiled_loss == pytest.approx(loss, rel=tolerance)
    assert (compiled_gradients - gradients).norm() < tolerance * gradients.norm()


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("name", "backend", "options"),
    [
        ("cogvideox", "aot_eager", {"mode": "fsdp"}),  # traces the graphs, but needs no minutes to build their kernels
        pytest.param("cogvideox", "inductor", {"mode": "fsdp", "precision": "bfloat16"}, marks=pytest.mark.release),
        pytest.param("wan", "aot_eager", {}, marks=pytest.mark.release),
        pytest.param("wan22", "aot_eager", {}, marks=pytest.mark.release),
    ],
)
def test_compiled_blocks_give_the_loss_and_gradients_of_eager_mode(name, backend, options, tmp_path, monkeypatch):
    if backend == "inductor" and not shutil.which("g++"):
        pytest.skip("needs a C++ compiler")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "-1")
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    forked.run(compare, name, backend, options)
