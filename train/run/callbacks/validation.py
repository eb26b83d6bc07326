"""Measures the model on the validation split. Timesteps and noise are fixed, so that steps and runs can be compared."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch

from ... import stages
from ...config import Logging, Stage
from ...data.evaluations import Evaluation, find_last_decoder_phase
from ...data.noise import Noise
from ...data.reader import Samples
from ...data.run_data import Data
from ...data.sample import Batch
from ...data.stream import Stream
from ...stages.averaging import divisors
from ...stages.clean_latents import encode_clean_latent
from ...step.networks import Networks
from ...step.parallel import World
from ...step.sums import WeightedMeans
from ..monitoring import baseline
from . import Callback, Step


@dataclass
class Validation(Callback):
    """Logs the validation losses at intervals. At the end, it compares the decoder with trivial predictions."""

    networks: Networks
    data: Data
    stream: Stream | None
    """The validation split, or None if it has no usable clip."""
    held_out: Stream | None
    """The same stream, or None if the run trains on it."""
    config: Logging

    def on_step_end(self, step: Step) -> None:
        if self.config.validate_every and self.state.step % self.config.validate_every == 0:
            means = {} if self.stream is None else self._validate(self.stream, step.phase.stage)
            self.state.log.metrics(self.state.step, {"phase": step.phase.stage.kind} | means)

    def on_run_end(self) -> None:
        """Compares the trained decoder with trivial baselines on training and held-out clips, and stores a summary."""
        phase = find_last_decoder_phase(self.state.schedule)
        lines = []
        with self.networks.using_ema():
            for split_name, stream in ("training", self.data.stream.with_batch(1)), ("held-out", self.held_out):
                if phase is not None and stream is not None:
                    num_samples = min(self.config.num_validation, len(phase.steps))  # so that a short run stays short
                    lines += baseline.describe(self._relative_errors(stream, phase.stage, num_samples), split_name)
        self.state.record.outputs = lines

    def _validate(self, stream: Stream, stage: Stage) -> dict[str, float]:
        evaluation = Evaluation(stage, stream, has_losses=True)
        means = measure(evaluation, self.networks, self.data, range(self.config.num_validation))
        return {f"validation.{name}": mean for name, mean in means.items()}

    def _relative_errors(self, stream: Stream, stage: Stage, num_samples: int) -> dict[str, float]:
        evaluation = Evaluation(stage, stream, has_losses=False)
        return baseline.relative_errors(measure(evaluation, self.networks, self.data, range(num_samples)))


@torch.no_grad()
def measure(evaluation: Evaluation, networks: Networks, data: Data, positions: range) -> dict[str, float]:
    """Returns the means over the samples at these positions. The ranks divide them, so every rank must call it."""
    stage = evaluation.stage
    models = networks.models
    world = networks.world
    sums = WeightedMeans()
    for batch, noise in _load_samples(evaluation, data, world, positions):
        if evaluation.has_losses:
            with networks.autocast():
                losses = stages.loss(stage, models, batch, noise, torch.ones((), device=world.device))
            sums.add(losses, divisors(losses, stage, models, batch))
        if stage.terms:
            _add_errors(stage, sums, networks, data, batch)
    return sums.take_means(world)


def _add_errors(stage: Stage, sums: WeightedMeans, networks: Networks, data: Data, batch: Batch) -> None:
    """Runs the decoder on the noise-free latent, and adds its errors and those of trivial baselines to `sums`."""
    with networks.autocast():
        predicted = networks.models.dpt(encode_clean_latent(networks.models, batch))
    for name, errors in baseline.measure(predicted, batch, stage.terms).items():
        weight = batch.weight * batch.has(stage.labels_of(name.partition(".")[2], data.model))
        sums.add({name: (errors * weight).sum()}, {name: weight.sum()})


def _load_samples(evaluation: Evaluation, data: Data, world: World, positions: range) -> Iterator[tuple[Batch, Noise]]:
    """Yields this rank's share of the samples at these positions, each with fixed diffusion noise.

    Zero-weight samples are added as padding, so that all ranks run the same number of forward passes.
    """
    num_padded = -(-len(positions) // world.data_size) * world.data_size
    samples = Samples(
        evaluation.usable_samples(data),
        data.folders[0],
        [evaluation.stage],
        data.reading,
        first_step=positions.start,
        last_step=positions.start + num_padded,
        micro_batch=1,
    )

    for index in range(world.data_rank, num_padded, world.data_size):
        loaded = samples[index]
        weight = loaded.batch.weight * float(index < len(positions))
        yield replace(loaded.batch, weight=weight).to(world.device), Noise(seed=0, positions=loaded.positions)
