"""Chooses how a run on several machines distributes its model, if `parallel.mode` is `auto`.

The choice is made again at every start, and is not saved in the recipe, because a run may resume on other machines.
"""

import math

import torch

from ....shared.process.terminal import number
from ...config import Parallel, TrainRecipe
from ...forecast import memory
from ...models.world_model import Models
from ...step import parallel
from ...step.parallel import World

USABLE_SHARE = 0.85
"""The share of a GPU's memory that tensors may fill. The rest is for CUDA, NCCL, workspaces and fragmentation."""
ASSUMED_GPU_BYTES = 79 * 2**30
"""The memory of an 80 GB card, for which a dry run plans if its machine has no GPU."""


def choose(recipe: TrainRecipe, models: Models, world: World, device_bytes: float) -> Parallel:
    """Returns the recipe's section `parallel`, with the mode `hybrid` in place of `auto` if that fits into memory.

    With offloading, `auto` always shards over all ranks, because `hybrid` would keep the gradients on the GPUs.
    """
    config = recipe.parallel
    if config.mode != "auto" or config.offload or not world.spans_machines:
        return config
    hybrid = config.changed(mode="hybrid")
    return hybrid if fits(recipe.changed(parallel=hybrid), models, world, device_bytes) else config


def fits(recipe: TrainRecipe, models: Models, world: World, device_bytes: float) -> bool:
    """Checks whether a run's steps and previews are estimated to fit, with a margin, into each device's memory."""
    if math.isinf(device_bytes):
        return True
    needed_bytes = memory.of_step(recipe, models, world)
    if recipe.validation.prompts or recipe.logging.sample_every:
        needed_bytes = max(needed_bytes, memory.of_video(recipe, models, world))
    return needed_bytes <= USABLE_SHARE * device_bytes


def device_bytes(device: torch.device) -> float:
    """Returns the memory of a GPU. That of a CPU counts as unlimited, because only small models are trained there."""
    if device.type != "cuda":
        return math.inf
    return float(
        torch.cuda.get_device_properties(device).total_memory if torch.cuda.device_count() else ASSUMED_GPU_BYTES
    )


def describe(config: Parallel, world: World) -> str:
    """Describes how the model is distributed, for the row `Layout` of a run on several machines."""
    num_shards = parallel.num_shards(config, world)
    if num_shards == world.size:
        return f"fsdp: the model is sharded over all {world.size} ranks, so its weights cross the network too"
    copies = f"{world.size // num_shards} copies of the model"
    return f"{config.mode}: {copies}, each on {number(num_shards, 'rank')} of one machine"
