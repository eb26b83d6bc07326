"""Compares the memory forecast of a training step with the real allocations of a mid-sized model on a CPU.

    python -m tests.benchmarks.bench_memory_forecast

The real peak is that of the CPU's allocator, as torch's profiler reports it, plus the weights, Adam's moments and the
batch. The model has random weights, and the clip is synthetic.

The forecast leaves out the workspaces of kernels. It is therefore too low for the stage `decoder`, whose real peak is a
buffer of the CPU's 3-D convolution in the VAE.
"""

from itertools import accumulate
from unittest.mock import patch

import torch
from torch.profiler import ProfilerActivity, profile

from tests.support import scene
from worldreel.train import stages
from worldreel.train.config import Decoder, Generator, Joint, ModelConfig, Parallel, Phase, Size, TrainRecipe
from worldreel.train.data import sample, targets
from worldreel.train.data.noise import Noise
from worldreel.train.forecast import memory
from worldreel.train.models import dpt
from worldreel.train.saved import loading
from worldreel.train.step import optimizer, parallel
from worldreel.train.step.networks import Networks

CPU = parallel.World(rank=0, size=1, device=torch.device("cpu"), group=None)
SIZE = Size(frames=17, height=192, width=288)
CASES = ((Generator(), "none"), (Decoder(), "full"), (Joint(), "none"), (Joint(), "selective"))
MAX_HEAD_ELEMENTS = 2**22
"""This limit makes the decoder's heads work in groups of frames, as they do at the published sizes."""


def measure(recipe: TrainRecipe) -> tuple[float, float]:
    """Returns the forecast and the real peak of one step of a recipe with one phase and one size, in bytes."""
    (phase,) = recipe.phases
    (size,) = recipe.sizes
    models = loading.build(recipe.model)
    forecast = memory.of_step(recipe, models, CPU)

    networks = Networks(models, stages.networks(recipe.phases, models), recipe.parallel, CPU)
    parameters = networks.unfreeze(phase.stage)
    adam = optimizer.build(recipe.adam, phase, parameters, networks=networks)
    optimizer.create_state(adam, parameters)
    clip = scene.tiny("many_moving", frames=size.frames)
    batch = sample.collate([targets.from_clip(clip, **size.model_dump())])

    with profile(activities=[ProfilerActivity.CPU], profile_memory=True, acc_events=True) as profiler:
        for position in range(recipe.batch):
            stages.loss(phase.stage, models, batch, Noise(seed=0, positions=(position,)))["total"].backward()
        adam.step()

    held = [tensor for network in models.modules for tensor in network.parameters()]
    held += [tensor for state in adam.state.values() for tensor in state.values()]
    held += filter(torch.is_tensor, vars(batch).values())
    return forecast, sum(tensor.untyped_storage().nbytes() for tensor in held) + _peak_allocation(profiler)


def _peak_allocation(profiler: profile) -> int:
    events = [event for event in profiler.profiler.kineto_results.events() if event.name() == "[memory]"]
    events.sort(key=lambda event: event.start_ns())
    return max(accumulate(event.nbytes() for event in events))


def main() -> None:
    """Prints the forecast and the measured peak memory for several training stages and checkpointing modes."""
    print(f"{'stage':<10} {'checkpointing':<14} {'forecast MiB':>12} {'real MiB':>9} {'error':>7}")
    for stage, checkpointing in CASES:
        recipe = TrainRecipe(
            model=ModelConfig(base="medium", decoder="medium"),
            sizes=(SIZE,),
            batch=1,
            phases=(Phase(stage=stage, steps=1),),
            parallel=Parallel(activation_checkpointing=checkpointing),
        )
        with patch.object(dpt, "MAX_HEAD_ELEMENTS", MAX_HEAD_ELEMENTS):
            forecast, real = measure(recipe)
        figures = f"{forecast / 2**20:>12.0f} {real / 2**20:>9.0f} {forecast / real - 1:>+7.1%}"
        print(f"{stage.kind:<10} {checkpointing:<14} {figures}", flush=True)


if __name__ == "__main__":
    main()
