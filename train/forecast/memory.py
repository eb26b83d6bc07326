"""Estimates the device memory and the disk space of a training run before it starts.

It needs no weights; see `activations.py`. `host.py` estimates the main memory.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from .. import stages
from ..config import (
    Joint,
    Phase,
    ScheduledPhase,
    Size,
    Stage,
    TrainRecipe,
    largest_size,
)
from ..encoding import text_encoders
from ..models.world_model import Models
from ..saved import loading
from ..step import muon, parallel
from ..step.networks import find_frozen_weights
from ..step.parallel import World
from . import activations

GATHERED_BLOCKS = 3
"""The copies of block weights that FSDP holds: one computes, and the next is gathered into a buffer and copied out."""


@dataclass(frozen=True, kw_only=True)
class StepActivations:
    """The peak activation bytes of each network, for one micro-batch of a training phase."""

    encoding: float
    transformer: activations.TransformerBytes
    decoding: float
    """Those of the geometry decoder with its losses, or of the VAE in a phase that trains it."""


def measure_activations(recipe: TrainRecipe, models: Models, device: torch.device) -> dict[int, StepActivations]:
    """Measures the activations of the phases that may need the most memory, by their index. This is the slow part."""
    size = largest_size(recipe.sizes)
    encoding = activations.of_encoding(models, size, parallel.dtype_of(models.vae, recipe.parallel, device))

    measured = {}
    for phase in _costliest_phases(recipe):
        workload = activations.Workload(size, phase.micro_batch, recipe.parallel, device)
        transformer = activations.TransformerBytes()
        if phase.stage.trains_transformer:
            transformer = activations.of_transformer(models, workload)

        decoding = 0.0
        if "dpt" in phase.stage.networks:
            decoding = activations.of_decoder(models, phase.stage, workload)
        elif phase.stage.trains_vae:
            decoding = activations.of_autoencoder(models, workload)
        measured[phase.index] = StepActivations(
            encoding=phase.micro_batch * encoding, transformer=transformer, decoding=decoding
        )
    return measured


def of_step(
    recipe: TrainRecipe, models: Models, world: World, measured: Mapping[int, StepActivations] | None = None
) -> float:
    """Estimates the peak bytes of tensors on each device in a training step, over all phases and video sizes.

    Pass the result of `measure_activations` as `measured` if it is already known.
    """
    measured = measured or measure_activations(recipe, models, world.device)
    sample_bytes = activations.of_sample(largest_size(recipe.sizes))

    peaks = []
    for index, step_activations in measured.items():
        phase = recipe.schedule[index]
        resident = resident_bytes(recipe, phase.options, models, world) + phase.micro_batch * sample_bytes
        peaks.append(resident + _working_bytes(recipe, phase, models, world, step_activations))
    return max(peaks)


def resident_bytes(recipe: TrainRecipe, phase: Phase, models: Models, world: World) -> float:
    """Returns the bytes that stay on each device throughout a phase: all weights, the EMA and the optimizer's state."""
    weights = frozen_bytes(recipe, models, world.device) + _device_share(recipe, world) * weight_bytes(recipe, models)
    return weights + optimizer_bytes(recipe, phase, models, world)


def _costliest_phases(recipe: TrainRecipe) -> list[ScheduledPhase]:
    """Returns the training phases that may need the most memory, because estimating every phase would be slow.

    Training the transformer or the geometry decoder alone takes less memory than training both. So such a phase is
    included only if its batch is larger than that of every phase that trains both with AdamW. Muon has less state.
    """
    joint_batches = [
        phase.batch
        for phase in recipe.schedule
        if isinstance(phase.stage, Joint) and not phase.stage.freeze_backbone and phase.options.optimizer == "adamw"
    ]
    largest_joint_batch = max(joint_batches, default=0)
    return [
        phase
        for phase in recipe.schedule
        if phase.stage.kind not in ("generator", "decoder") or phase.batch > largest_joint_batch
    ]


def _working_bytes(
    recipe: TrainRecipe, phase: ScheduledPhase, models: Models, world: World, measured: StepActivations
) -> float:
    """Estimates the peak bytes of a training step's activations, gradients and FSDP-gathered weights."""
    transformer = measured.transformer

    # The backward pass starts with all activations and no gradient, and ends the other way round.
    gathered = _gathered_bytes(recipe, stages.networks([phase.options], models), models, world, is_backward=True)
    accumulated, gradients = _gradient_bytes(recipe, phase.stage, models, world)
    in_networks = max(transformer.stored + measured.decoding, transformer.in_last_block)
    early_peak = max(measured.encoding, gathered + in_networks)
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


def _gathered_bytes(
    recipe: TrainRecipe, names: Iterable[str], models: Models, world: World, *, is_backward: bool
) -> float:
    """Estimates the bytes of the unsharded weights and gradients that FSDP holds in a pass through these networks."""
    if not parallel.uses_fsdp(recipe.parallel, world):
        return 0.0
    itemsize = parallel.computes_in(recipe.parallel, world.device).itemsize

    bytes_per_weight = GATHERED_BLOCKS * itemsize
    if is_backward:  # one block's gradient is being computed, while that of the block after it is reduced in float32
        bytes_per_weight += itemsize + 4

    by_network = []
    for name in names:
        network = getattr(models, name)
        block_sizes = [_num_weights(block) for block in parallel.blocks(network)]
        outside_blocks = _num_weights(network) - sum(block_sizes)
        by_network.append(itemsize * outside_blocks + bytes_per_weight * max(block_sizes, default=0))
    return float(max(by_network))


def optimizer_bytes(recipe: TrainRecipe, phase: Phase, models: Models, world: World) -> float:
    """Returns the bytes of the optimizer's state on each device during a phase."""
    return recipe.adam.bits / 8 * _num_moments(phase, models) * _device_share(recipe, world)


def average_bytes(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Returns the bytes of the weights' moving averages on each device."""
    return 4.0 * _num_averages(recipe, models) * _device_share(recipe, world)


def _device_share(recipe: TrainRecipe, world: World) -> float:
    """Returns the fraction of the trained weights, their gradients and their optimizer state that one device holds."""
    if recipe.parallel.offload:
        return 0.0
    return 1 / parallel.num_shards(recipe.parallel, world)


def measure_validation(recipe: TrainRecipe, stage: Stage, size: Size, models: Models, device: torch.device) -> float:
    """Measures the peak bytes of a validation sample of this size, and of the activations that a stage has for it."""
    workload = activations.Workload(size, 1, recipe.parallel, device)
    peaks = [activations.of_encoding(models, size, parallel.dtype_of(models.vae, recipe.parallel, device))]
    if stage.trains_transformer:
        peaks.append(activations.of_transformer_forward(models, workload))
    if "dpt" in stage.networks:
        peaks.append(activations.of_decoder_forward(models, workload, stage))
    elif stage.trains_vae:
        peaks.append(activations.of_vae_decoder(models, size, parallel.dtype_of(models.vae, recipe.parallel, device)))
    return activations.of_sample(size) + max(peaks)


def of_evaluation(recipe: TrainRecipe, phase: Phase, models: Models, world: World, activation_bytes: float) -> float:
    """Estimates a device's peak bytes in a pass without gradients between the steps of a phase."""
    gathered = _gathered_bytes(recipe, stages.networks(recipe.phases, models), models, world, is_backward=False)
    return resident_bytes(recipe, phase, models, world) + gathered + activation_bytes


def of_video(recipe: TrainRecipe, models: Models, world: World) -> float:
    """Estimates a device's peak bytes during a preview of the recipe's largest size."""
    size = largest_size(recipe.sizes)
    workload = activations.Workload(size, 1, recipe.parallel, world.device)
    guided = activations.Workload(size, 2, recipe.parallel, world.device)
    vae = activations.of_vae_decoder(models, size, parallel.dtype_of(models.vae, recipe.parallel, world.device))
    activation_bytes = max(
        activations.of_transformer_forward(models, guided),
        activations.of_decoder_forward(models, workload),
        activations.of_video(size) + vae,  # the video of depth and flow is decoded beside the RGB video
    )
    return max(of_evaluation(recipe, phase, models, world, activation_bytes) for phase in recipe.phases)


def on_disk(recipe: TrainRecipe, models: Models) -> float:
    """Returns the bytes of the checkpoints that are kept, of the one being written, and of the exported model."""
    return (recipe.checkpoints.keep + 1) * checkpoint_bytes(recipe, models) + model_bytes(models)


def checkpoint_bytes(recipe: TrainRecipe, models: Models, step: int = 0) -> float:
    """Returns the size of the largest checkpoint after `step`.

    It holds the optimizer's state in float32, but neither gradients nor the weights that no phase updates.
    """
    num_moments = max((_num_moments(phase.options, models) for phase in recipe.schedule_after(step)), default=0)
    return 4.0 * (_num_updated(recipe, models) + _num_averages(recipe, models) + num_moments)


def model_bytes(models: Models) -> float:
    """Returns the size of the exported model."""
    largest_itemsize = getattr(torch, models.config.export_dtype).itemsize
    converted = [network for network in exported_networks(models) if network not in models.extra_networks]
    tensors = [tensor for network in converted for tensor in _list_tensors(network)]
    converted_bytes = sum(tensor.numel() * min(tensor.itemsize, largest_itemsize) for tensor in tensors)
    return converted_bytes + sum(map(network_bytes, models.extra_networks))


def exported_networks(models: Models) -> list[nn.Module]:
    """Lists the networks of the exported model. It has the base's text encoder even if training reads a text cache."""
    if not isinstance(models.text, text_encoders.CachedText):
        return models.modules
    with torch.device("meta"):
        text = loading.encoder_behind_cache(models.built_from or models.config)
    return models.modules if text is None else [*models.modules, text.encoder]


def network_bytes(network: nn.Module) -> float:
    """Returns the bytes of a network's parameters and buffers, in the precision that they have now."""
    return float(sum(tensor.numel() * tensor.itemsize for tensor in _list_tensors(network)))


def _list_tensors(network: nn.Module) -> list[Tensor]:
    return [*network.parameters(), *network.buffers()]


def state_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Bytes of the trained weights, their moving averages, and the largest phase's gradient and optimizer state."""
    by_phase = [
        4.0 * _num_trained(phase.stage, models) + recipe.adam.bits / 8 * _num_moments(phase, models)
        for phase in recipe.phases
    ]
    return weight_bytes(recipe, models) + max(by_phase)


def weight_bytes(recipe: TrainRecipe, models: Models) -> float:
    """Returns the bytes of the trained networks and of their moving averages, over all ranks."""
    return 4.0 * (_num_weights_of_trained_networks(recipe, models) + _num_averages(recipe, models))


def frozen_bytes(recipe: TrainRecipe, models: Models, device: torch.device) -> float:
    """Returns the bytes of the frozen networks, which every rank holds in full. The text encoder keeps its dtype."""
    networks = *models.frozen(stages.networks(recipe.phases, models)), *models.extra_networks
    text = models.text.encoder.parameters() if isinstance(models.text, text_encoders.T5) else ()
    sizes = (parallel.dtype_of(part, recipe.parallel, device).itemsize * _num_weights(part) for part in networks)
    return float(sum(sizes) + sum(p.nbytes for p in text))


def _num_weights_of_trained_networks(recipe: TrainRecipe, models: Models) -> int:
    """Counts all weights of the networks that any phase trains, even if it trains only a part of them."""
    return sum(_num_weights(getattr(models, name)) for name in stages.networks(recipe.phases, models))


def _num_updated(recipe: TrainRecipe, models: Models) -> int:
    """Counts the weights that any phase updates."""
    frozen = find_frozen_weights(recipe.phases, models).values()
    num_frozen = sum(weight.numel() for weight in frozen if isinstance(weight, nn.Parameter))
    return _num_weights_of_trained_networks(recipe, models) - num_frozen


def _num_averages(recipe: TrainRecipe, models: Models) -> int:
    return 0 if recipe.adam.ema_decay is None else _num_updated(recipe, models)


def _num_moments(phase: Phase, models: Models) -> int:
    """Counts the values of a phase's optimizer state. AdamW has two for each weight, and Muon has one."""
    num_trained = _num_trained(phase.stage, models)
    if phase.optimizer == "adamw":
        return 2 * num_trained

    trained = set(nn.ModuleList(stages.trainable(phase.stage, models).values()).parameters())
    named = (pair for name in stages.networks([phase], models) for pair in getattr(models, name).named_parameters())
    hidden = (weight for name, weight in named if weight in trained and muon.is_hidden_matrix(name, weight))
    return 2 * num_trained - sum(weight.numel() for weight in hidden)


def _num_trained(stage: Stage, models: Models) -> int:
    """Returns the number of weights that a stage trains."""
    return sum(_num_weights(module) for module in stages.trainable(stage, models).values())


def _num_weights(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())
