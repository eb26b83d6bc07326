"""Estimates the memory of a training run before it starts. It needs no weights; see `activations.py`."""

from collections.abc import Iterable

import torch
from torch import nn

from ...config import Decoder, Joint, ScheduledPhase, SelfSupervised, Size, Stage, TrainRecipe
from ...encoding import text_encoders
from ...models.world_model import Models
from .. import parallel, stages
from ..parallel import World
from . import activations

GATHERED_BLOCKS = 3
"""The copies of block weights that FSDP holds: one computes, and the next is gathered into a buffer and copied out."""


def of_step(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Estimates the peak bytes of tensors on each device in a training step, over all phases and video sizes."""
    size = largest_size(recipe.sizes)
    weights = frozen_bytes(recipe, models, world.device) + _device_share(recipe, world) * _weight_bytes(recipe, models)
    encoding = activations.of_encoding(models, size, parallel.dtype_of(models.vae, recipe.parallel, world.device))

    peaks = []
    for phase in _costliest_phases(recipe):
        resident = weights + optimizer_bytes(recipe, phase.stage, models, world)
        resident += phase.micro_batch * activations.of_sample(size)
        peaks.append(resident + _working_bytes(recipe, phase, models, world, phase.micro_batch * encoding))
    return max(peaks)


def _costliest_phases(recipe: TrainRecipe) -> list[ScheduledPhase]:
    """Returns the training phases that may need the most memory, because estimating every phase would be slow.

    Training the transformer or the geometry decoder alone takes less memory than training both. So such a phase is
    included only if its batch is larger than that of every phase that trains both.
    """
    joint_batches = [
        phase.batch for phase in recipe.schedule if isinstance(phase.stage, Joint) and not phase.stage.freeze_backbone
    ]
    largest_joint_batch = max(joint_batches, default=0)
    return [
        phase
        for phase in recipe.schedule
        if phase.stage.kind not in ("generator", "decoder") or phase.batch > largest_joint_batch
    ]


def _working_bytes(recipe: TrainRecipe, phase: ScheduledPhase, models: Models, world: World, encoding: float) -> float:
    """Estimates the peak bytes of a training step's activations, gradients and FSDP-gathered weights.

    `encoding` is the peak bytes of encoding a micro-batch with the VAE.
    """
    workload = activations.Workload(largest_size(recipe.sizes), phase.micro_batch, recipe.parallel, world.device)
    transformer = activations.TransformerBytes()
    if "dit" in stages.trainable(phase.stage, models):
        transformer = activations.of_transformer(models, workload)
    decoder = 0.0
    if isinstance(phase.stage, Decoder | Joint | SelfSupervised):
        decoder = activations.of_decoder(models, phase.stage, workload)

    # The backward pass starts with all activations and no gradient, and ends the other way round.
    gathered = _gathered_bytes(recipe, phase, models, world)
    accumulated, gradients = _gradient_bytes(recipe, phase.stage, models, world)
    early_peak = max(encoding, gathered + transformer.stored + decoder, gathered + transformer.in_last_block)
    late_peak = gathered + transformer.in_first_block + gradients

    # A second micro-batch runs beside the gradients of the first.
    if phase.num_micro_batches(world.size // recipe.parallel.sequence_parallel) > 1:
        early_peak += accumulated
    return max(early_peak, late_peak)


def _gradient_bytes(recipe: TrainRecipe, stage: Stage, models: Models, world: World) -> tuple[float, float]:
    """Returns the bytes of gradients on each device between two micro-batches, and at the end of the last one."""
    config = recipe.parallel
    num_shards = parallel.num_shards(config, world)
    final = 4.0 * _num_trained(stage, models) * _device_share(recipe, world)
    if num_shards == world.size:
        return final, final

    # Replicas keep what they exchange on the device until the backward pass ends. In float32, the final gradients are
    # views of those buffers.
    dtype = parallel.reduces_in(config, world.size)
    exchanged = dtype.itemsize * _num_trained(stage, models) / num_shards
    return exchanged, exchanged if dtype == torch.float32 else exchanged + final


def _gathered_bytes(recipe: TrainRecipe, phase: ScheduledPhase, models: Models, world: World) -> float:
    """Estimates the bytes of the unsharded weights and gradients that FSDP holds during the backward pass."""
    if not parallel.uses_fsdp(recipe.parallel, world):
        return 0.0
    itemsize = parallel.computes_in(recipe.parallel, world.device).itemsize

    by_network = []
    for name in stages.networks([phase.options], models):
        network = getattr(models, name)
        block_sizes = [_num_weights(block) for block in parallel.blocks(network)]
        outside_blocks = _num_weights(network) - sum(block_sizes)
        # One block's gradient is being computed, while that of the block after it is reduced in float32.
        bytes_per_weight = GATHERED_BLOCKS * itemsize + itemsize + 4
        by_network.append(itemsize * outside_blocks + bytes_per_weight * max(block_sizes, default=0))
    return float(max(by_network))


def optimizer_bytes(recipe: TrainRecipe, stage: Stage, models: Models, world: World) -> float:
    """Returns the bytes of Adam's two moments on each device while it trains this stage."""
    return 2 * recipe.adam.bits / 8 * _num_trained(stage, models) * _device_share(recipe, world)


def average_bytes(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Returns the bytes of the weights' moving averages on each device."""
    if recipe.adam.ema_decay is None:
        return 0.0
    return 4.0 * _num_weights_of_trained_networks(recipe, models) * _device_share(recipe, world)


def _device_share(recipe: TrainRecipe, world: World) -> float:
    """Returns the fraction of the trained weights, their gradients and their optimizer state that one device holds."""
    if recipe.parallel.offload:
        return 0.0
    return 1 / parallel.num_shards(recipe.parallel, world)


def of_video(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Estimates a device's peak bytes during a preview: the weights, the optimizer state and VAE decoding."""
    state = state_bytes(recipe, models) - 4.0 * _max_trained_weights(recipe, models)
    dtype = parallel.dtype_of(models.vae, recipe.parallel, world.device)
    decoding = activations.of_vae_decoder(models, largest_size(recipe.sizes), dtype)
    return frozen_bytes(recipe, models, world.device) + state * _device_share(recipe, world) + decoding


def of_host(recipe: TrainRecipe, models: Models) -> float:
    """Returns the bytes of training state that each replica of the model offloads to host memory, if any."""
    return state_bytes(recipe, models) if recipe.parallel.offload else 0.0


def on_disk(recipe: TrainRecipe, models: Models) -> float:
    """Returns the bytes of the checkpoints that are kept, of the one being written, and of the exported model."""
    return (recipe.checkpoints.keep + 1) * checkpoint_bytes(recipe, models) + model_bytes(models)


def checkpoint_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Returns the size of the largest checkpoint. It holds Adam's two moments in float32, but no gradients."""
    return _weight_bytes(recipe, models) + 2 * 4.0 * _max_trained_weights(recipe, models)


def model_bytes(models: Models) -> float:
    """Returns the bytes of all weights. The exported model has about this size, or less if it is saved in float16."""
    return float(sum(parameter.nbytes for module in models.modules for parameter in module.parameters()))


def state_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Bytes of the trained weights, their moving averages, and the largest phase's gradient and optimizer state."""
    return _weight_bytes(recipe, models) + (4.0 + 2 * recipe.adam.bits / 8) * _max_trained_weights(recipe, models)


def _weight_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Returns the bytes of the trained networks and of their moving averages, over all ranks."""
    copies = 1 if recipe.adam.ema_decay is None else 2
    return 4.0 * copies * _num_weights_of_trained_networks(recipe, models)


def frozen_bytes(recipe: TrainRecipe, models: Models, device: torch.device) -> float:
    """Returns the bytes of the frozen networks, which every rank holds in full. The text encoder keeps its dtype."""
    networks = *models.frozen(stages.networks(recipe.phases, models)), *models.extra_networks
    text = models.text.encoder.parameters() if isinstance(models.text, text_encoders.T5) else ()
    sizes = (parallel.dtype_of(part, recipe.parallel, device).itemsize * _num_weights(part) for part in networks)
    return float(sum(sizes) + sum(p.nbytes for p in text))


def _num_weights_of_trained_networks(recipe: TrainRecipe, models: Models) -> int:
    """Counts all weights of the networks that any phase trains, even if it trains only a part of them."""
    return sum(_num_weights(getattr(models, name)) for name in stages.networks(recipe.phases, models))


def _max_trained_weights(recipe: TrainRecipe, models: Models) -> int:
    """The largest number of weights that one phase trains."""
    return max(_num_trained(phase.stage, models) for phase in recipe.phases)


def _num_trained(stage: Stage, models: Models) -> int:
    """Returns the number of weights that a stage trains."""
    return sum(_num_weights(module) for module in stages.trainable(stage, models).values())


def _num_weights(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


def largest_size(sizes: Iterable[Size]) -> Size:
    """Returns the first of the sizes that have the most pixels."""
    return max(sizes, key=lambda size: size.frames * size.height * size.width)
