"""The memory forecast counts what a training step really holds."""

import pytest
import torch

from tests.benchmarks import bench_memory_forecast
from tests.support.training import ranks
from worldreel.train.config import Decoder, Decoding, ModelConfig, Parallel, Size
from worldreel.train.forecast import activations, memory
from worldreel.train.loss import Term
from worldreel.train.saved import loading
from worldreel.train.step.parallel import World

CPU = torch.device("cpu")


@pytest.mark.slow
def test_memory_forecast_of_a_training_step_is_within_10_percent_of_real_allocations():
    size = Size(frames=9, height=128, width=192)
    recipe = ranks.quick(("joint", 1), sizes=(size,), model=ModelConfig(decoder="medium"))

    forecast, real = bench_memory_forecast.measure(recipe)

    assert forecast == pytest.approx(real, rel=0.1)


@pytest.mark.slow
def test_gradient_accumulation_adds_one_gradient_shard_to_the_memory_forecast():
    models = loading.build(ranks.BASE.model)
    world = World(rank=0, size=2, device=CPU, group=None)
    sizes = (Size(frames=9, height=64, width=96),)

    single, accumulated = (
        memory.of_step(ranks.generator(1, batch=batch, sizes=sizes), models, world) for batch in (2, 4)
    )

    assert accumulated - single == sum(parameter.nbytes for parameter in models.dit.parameters()) / world.size


def test_memory_forecast_with_activation_checkpointing_includes_the_recomputed_block():
    models = loading.build(ranks.BASE.model)
    size = Size(frames=9, height=128, width=192)

    stored, recomputed = (
        activations.of_transformer(models, activations.Workload(size, 1, Parallel(activation_checkpointing=mode), CPU))
        for mode in ("none", "full")
    )

    one_block = (stored.stored - recomputed.stored) / models.dit.config.num_layers
    assert 0 < one_block < recomputed.in_last_block < stored.in_last_block


def test_memory_forecast_of_the_decoder_does_not_call_the_loss_of_a_plugin():
    """A plug-in may read the values of tensors, which the forecast does not have."""

    class Unusable(Term):
        def __call__(self, predicted, batch):
            raise AssertionError("the plug-in was called")

    models = loading.build(ranks.BASE.model)
    workload = activations.Workload(Size(frames=9, height=32, width=48), 1, Parallel(), CPU)
    with_plugin = Decoder().model_copy(update={"decoding": Decoding().model_copy(update={"sky": Unusable()})})
    without_sky = Decoder(decoding=Decoding(sky=None))

    assert activations.of_decoder(models, with_plugin, workload) == activations.of_decoder(
        models, without_sky, workload
    )
