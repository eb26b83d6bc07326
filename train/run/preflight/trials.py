"""Tries before the first step what a run will do later: a step of every phase, a validation, a preview, a checkpoint.

The trials leave the weights as the run needs them for its first step. What they cannot try is forecast in `needs.py`.
"""

import logging
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from ....shared import files
from ....shared.errors import InputError
from ....shared.files.paths import AnyPath
from ... import stages
from ...config import Phase, ScheduledPhase, largest_size
from ...data import evaluations
from ...data.latent_cache import describe_bytes
from ...data.noise import Noise
from ...data.run_data import Data
from ...data.stream import Stream
from ...forecast.needs import Needs
from ...step import parallel
from ...step.networks import Networks
from ...step.parallel import World
from ..callbacks import previews, validation
from ..checkpoint.checkpoints import FROZEN_WEIGHTS, Checkpoints, find
from ..monitoring import preview
from . import layout, remedies

log = logging.getLogger(__name__)


def try_all(needs: Needs, networks: Networks, examples: Sequence[previews.PreviewInput], folder: AnyPath) -> None:
    """Runs all trials, and raises InputError if the run would fail later. Every rank must call it.

    `folder` receives the test files, and is deleted if all trials pass.
    """
    try_steps(needs, networks)
    with _keeping_statistics(networks):
        try_validation(needs, networks)
        try_preview(needs, networks, examples, folder)
    try_checkpoint(networks, folder)


def try_steps(needs: Needs, networks: Networks) -> None:
    """Runs a forward and backward pass for every training phase, without an optimizer step.

    Raises InputError if a pass runs out of GPU memory, or if its gradient is not finite.
    """
    for phase in needs.recipe.schedule:
        with _refusing_out_of_memory(needs, phase, "step"), _reserving_memory(needs, phase.options):
            _check_gradient(phase, needs.data, networks)


def _check_gradient(phase: ScheduledPhase, data: Data, networks: Networks) -> None:
    """Computes the gradient of one phase and discards it. Raises InputError if it is not finite."""
    world = networks.world
    stream = data.stream_of(phase)
    parameters = networks.unfreeze(phase.stage)
    with world.together():
        loaded = data.read(stream, _trial_positions(phase, stream, world), phase.stage.parts)
    noise = Noise(seed=stream.seed, positions=loaded.positions)

    # A second micro-batch needs more memory, because it runs beside the gradient of the first.
    for is_last in (False, True) if phase.num_micro_batches(world.data_size) > 1 else (True,):
        batch = loaded.batch.to(world.device)
        with networks.accumulating(is_last=is_last):
            with networks.autocast():
                losses = stages.loss(phase.stage, networks.models, batch, noise)
            losses["total"].backward()

    if not parallel.clip(parameters, 1.0).isfinite():
        raise InputError(
            f"In a trial step of the stage `{phase.stage.kind}`, the gradient is not finite. Inspect the labels of "
            f"these clips with `worldreel look`: {', '.join(loaded.batch.ids)}"
        )
    networks.zero_grad()


def _trial_positions(phase: ScheduledPhase, stream: Stream, world: World) -> Sequence[int]:
    """Chooses the samples of the trial step before training, and returns their positions in the stream.

    They are those of the first step. On a GPU, samples of the largest size are preferred, to test the peak memory.
    """
    largest = largest_size([stream.size(0), *(size for _, size in stream.sources())])
    if largest == stream.size(0) or world.device.type == "cpu":
        return stream.positions(0, world.data_rank, world.data_size)[: phase.micro_batch]
    dataset = next(dataset for dataset, size in stream.sources() if size == largest)
    return [stream.position_of(dataset, largest, number) for number in range(phase.micro_batch)]


def try_validation(needs: Needs, networks: Networks) -> None:
    """Evaluates the largest held-out sample for each phase that will be validated. It may exceed all trained sizes."""
    for index, evaluation in evaluations.list_held_out_evaluations(needs.recipe, needs.data).items():
        phase = needs.recipe.schedule[index]
        _, position = evaluation.find_largest_sample(needs.data)
        networks.unfreeze(phase.stage)
        with _refusing_out_of_memory(needs, phase, "validation"), _reserving_memory(needs, phase.options):
            validation.measure(evaluation, networks, needs.data, range(position, position + 1))


def try_preview(needs: Needs, networks: Networks, examples: Sequence[previews.PreviewInput], folder: AnyPath) -> None:
    """Generates the largest preview in one denoising step, and writes it to `folder`.

    Running out of GPU memory only causes a warning, as it does during training.
    """
    if not examples:
        return
    largest = largest_size(example.size for example in examples)
    example = next(example for example in examples if example.size == largest)

    try:
        with _reserving_memory(needs, max(needs.recipe.phases, key=needs.reserved_bytes)):
            clip = previews.generate_preview(networks, example, max_steps=1)
    except torch.OutOfMemoryError:
        parallel.reshard(networks.trained.values())
        if networks.world.is_first:
            log.warning(
                f"A trial preview of {largest} ran out of GPU memory, so the run may have to skip its previews. "
                "To see what the model has learned, run `worldreel generate` on the run folder."
            )
        return
    networks.world.on_first(lambda: preview.write(clip, folder / "preview"))


@contextmanager
def _reserving_memory(needs: Needs, phase: Phase) -> Iterator[None]:
    """Occupies the device memory of what a phase will keep there, but which does not exist yet."""
    reservation = torch.empty(int(needs.reserved_bytes(phase)), dtype=torch.uint8, device=needs.world.device)
    yield
    del reservation


@contextmanager
def _refusing_out_of_memory(needs: Needs, phase: ScheduledPhase, trial: str) -> Iterator[None]:
    """Turns a lack of GPU memory into an InputError with its remedy."""
    try:
        yield
    except torch.OutOfMemoryError:
        # The forecast was too low, so a remedy must save memory even where the forecast says that the run fits.
        usable_bytes = min(needs.gpu_bytes(), layout.device_bytes(needs.world.device))
        raise InputError(
            f"The GPU ran out of memory in a trial {trial} of the stage `{phase.stage.kind}`, which reserved "
            f"{describe_bytes(needs.reserved_bytes(phase.options))} for later steps. Make sure that no other program "
            f"uses the GPU. {remedies.for_gpu(needs, usable_bytes)}"
        ) from None


@contextmanager
def _keeping_statistics(networks: Networks) -> Iterator[None]:
    """Restores the buffers of the trained networks afterwards, because a forward pass may update running statistics."""
    buffers = list(nn.ModuleDict(networks.trained).buffers())
    saved_values = [buffer.to("cpu", copy=True) for buffer in buffers]
    yield
    for buffer, saved_value in zip(buffers, saved_values):
        buffer.copy_(saved_value)


def try_checkpoint(networks: Networks, folder: AnyPath) -> None:
    """Tests checkpointing by saving, zeroing and restoring the weights. Raises InputError if a weight has changed.

    It compares checksums, because the device may have no room for a copy of the weights. `folder` receives the test
    checkpoint, and is deleted if the test passes. Every rank must call it.
    """
    world = networks.world
    parameters = networks.parameters()
    checksums = {name: _compute_checksum(parameter) for name, parameter in parameters.items()}

    checkpoints = Checkpoints(folder, world)
    state = {"step": 0, FROZEN_WEIGHTS: list(networks.frozen_weights)}
    checkpoints.save(networks.trained, None, {}, state, wait=True)
    with torch.no_grad():
        for parameter in parameters.values():
            parameter.zero_()
    saved = find(folder, 0, world)

    with world.together():
        checkpoints.restore(saved, networks.trained, None, {})
        for name, parameter in parameters.items():
            if _compute_checksum(parameter) != checksums[name]:
                raise InputError(
                    f"{folder}: a test checkpoint was saved and loaded again, and the tensor {name} had changed. "
                    "Check this storage, or put the run folder elsewhere."
                )

    world.on_first(lambda: files.remove_folder(folder))


def _compute_checksum(weight: Tensor) -> int:
    """Returns the checksum of this rank's shard of a weight."""
    return zlib.crc32(parallel.local(weight.detach()).cpu().flatten().numpy().data)
