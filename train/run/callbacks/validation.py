"""Measures the model on the validation split. Timesteps and noise are fixed, so that steps and runs can be compared."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import torch

from ...config import Logging, ScheduledPhase, Size, Stage, TrainRecipe
from ...data.noise import Noise
from ...data.reader import Samples
from ...data.sample import Batch
from ...data.stream import Stream
from ...step import stages
from ...step.costs import memory
from ...step.networks import Networks
from ...step.parallel import World
from ...step.sums import WeightedMeans
from ..data import Data
from ..monitoring import baseline
from . import Callback, Step


@dataclass(frozen=True)
class Evaluation:
    """Measures a stage's model on samples of a stream: the decoder's errors if the stage trains it, and its losses."""

    stage: Stage
    stream: Stream
    has_losses: bool

    def find_largest_sample(self, data: Data) -> tuple[Size, int]:
        """Returns the largest size of the samples, and the position in the stream of the first one that has it."""
        stream = self._usable_samples(data)
        largest = memory.largest_size(size for _, size in stream.sources())
        dataset = next(dataset for dataset, size in stream.sources() if size == largest)
        return largest, stream.position_of(dataset, largest, 0)

    @torch.no_grad()
    def measure(self, networks: Networks, data: Data, positions: range) -> dict[str, float]:
        """Returns the means over the samples at these positions. The ranks divide them, so every rank must call it."""
        models = networks.models
        world = networks.world
        sums = WeightedMeans()
        for batch, noise in self._load_samples(data, world, positions):
            if self.has_losses:
                with networks.autocast():
                    losses = stages.loss(self.stage, models, batch, noise, torch.ones((), device=world.device))
                sums.add(losses, stages.divisors(losses, self.stage, models, batch))
            if self.stage.terms:
                self._add_errors(sums, networks, data, batch)
        return sums.take_means(world)

    def _add_errors(self, sums: WeightedMeans, networks: Networks, data: Data, batch: Batch) -> None:
        """Runs the decoder on the noise-free latent, and adds its errors and those of trivial baselines to `sums`."""
        with networks.autocast():
            predicted = networks.models.dpt(stages.encode_clean_latent(networks.models, batch))
        for name, errors in baseline.measure(predicted, batch, self.stage.terms).items():
            weight = batch.weight * batch.has(self.stage.labels_of(name.partition(".")[2], data.model))
            sums.add({name: (errors * weight).sum()}, {name: weight.sum()})

    def _usable_samples(self, data: Data) -> Stream:
        return self.stream.with_labels(self.stage.needs(data.model))

    def _load_samples(self, data: Data, world: World, positions: range) -> Iterator[tuple[Batch, Noise]]:
        """Yields this rank's share of the samples at these positions, each with fixed diffusion noise.

        Zero-weight samples are added as padding, so that all ranks run the same number of forward passes.
        """
        num_padded = -(-len(positions) // world.data_size) * world.data_size
        samples = Samples(
            self._usable_samples(data),
            data.folders[0],
            [self.stage],
            data.reading,
            first_step=positions.start,
            last_step=positions.start + num_padded,
            micro_batch=1,
        )

        for index in range(world.data_rank, num_padded, world.data_size):
            loaded = samples[index]
            weight = loaded.batch.weight * float(index < len(positions))
            yield replace(loaded.batch, weight=weight).to(world.device), Noise(seed=0, positions=loaded.positions)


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
        phase = _find_last_decoder_phase(self.state.schedule)
        lines = []
        with self.networks.using_ema():
            for split_name, stream in ("training", self.data.stream.with_batch(1)), ("held-out", self.held_out):
                if phase is not None and stream is not None:
                    num_samples = min(self.config.num_validation, len(phase.steps))  # so that a short run stays short
                    lines += baseline.describe(self._relative_errors(stream, phase.stage, num_samples), split_name)
        self.state.record.outputs = lines

    def _validate(self, stream: Stream, stage: Stage) -> dict[str, float]:
        evaluation = Evaluation(stage, stream, has_losses=True)
        means = evaluation.measure(self.networks, self.data, range(self.config.num_validation))
        return {f"validation.{name}": mean for name, mean in means.items()}

    def _relative_errors(self, stream: Stream, stage: Stage, num_samples: int) -> dict[str, float]:
        evaluation = Evaluation(stage, stream, has_losses=False)
        return baseline.relative_errors(evaluation.measure(self.networks, self.data, range(num_samples)))


def list_held_out_evaluations(recipe: TrainRecipe, data: Data) -> dict[int, Evaluation]:
    """Lists how `Validation` will evaluate the validation split, by the index of each phase that it evaluates."""
    stream = data.open_validation_stream(recipe.sizes)
    if stream is None:
        return {}

    evaluations = {}
    last_decoder_phase = _find_last_decoder_phase(recipe.schedule)
    if last_decoder_phase is not None and "validation" not in recipe.splits:
        evaluations[last_decoder_phase.index] = Evaluation(last_decoder_phase.stage, stream, has_losses=False)

    every = recipe.logging.validate_every
    for phase in recipe.schedule:
        if every and phase.steps.stop // every > phase.steps.start // every:
            evaluations[phase.index] = Evaluation(phase.stage, stream, has_losses=True)
    return evaluations


def _find_last_decoder_phase(schedule: Sequence[ScheduledPhase]) -> ScheduledPhase | None:
    return next((phase for phase in reversed(schedule) if phase.stage.terms), None)
