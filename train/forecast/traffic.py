"""Estimates the bytes that cross the network between the machines of a training run.

It assumes that collectives pass their data around a ring of ranks, which enters each machine once. Among n ranks, an
all-gather or a reduce-scatter then brings (n - 1) / n of the whole tensor into a machine, and an all-reduce twice that.
"""

import torch
from torch import nn

from .. import stages
from ..config import ScheduledPhase, TrainRecipe
from ..models.world_model import Models
from ..step import parallel
from ..step.parallel import World


def of_step(recipe: TrainRecipe, phase: ScheduledPhase, models: Models, world: World) -> float:
    """Estimates the bytes of weights and gradients that a machine receives from the others in one optimizer step."""
    config = recipe.parallel
    networks = [getattr(models, name) for name in stages.networks([phase.options], models)]
    trained = {weight for module in stages.trainable(phase.stage, models).values() for weight in module.parameters()}
    gradients = _bytes_by_weight(networks, parallel.reduces_in(config, world.size))
    gradient_bytes = sum(gradients[weight] for weight in trained)
    num_micro_batches = phase.num_micro_batches(world.size // config.sequence_parallel)

    num_replicas = world.size // parallel.num_shards(config, world)
    if num_replicas > 1:
        is_reduced_once = all(parallel.reduces_once(network, config) for network in networks)
        return 2 * (1 - 1 / num_replicas) * gradient_bytes * (1 if is_reduced_once else num_micro_batches)

    # FSDP gathers the weights for the forward pass, and again for the backward pass.
    weight_bytes = sum(_bytes_by_weight(networks, parallel.computes_in(config, world.device)).values())
    return (1 - 1 / world.size) * (2 * weight_bytes + gradient_bytes) * num_micro_batches


def _bytes_by_weight(networks: list[nn.Module], dtype: torch.dtype) -> dict[nn.Parameter, int]:
    """Returns the size of each weight in `dtype`, or in float32 for the parts that always use that."""
    together = nn.ModuleList(networks)
    float32_weights = {weight for part in parallel.float32_parts(together) for weight in part.parameters()}
    return {
        weight: weight.numel() * (torch.float32 if weight in float32_weights else dtype).itemsize
        for weight in together.parameters()
    }
