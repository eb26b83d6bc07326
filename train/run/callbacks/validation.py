"""Measures the model on the validation split. Timesteps and noise are fixed, so that steps and runs can be compared."""

from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch

from ...config import Logging, Stage
from ...data.noise import Noise
from ...data.reader import Samples
from ...data.sample import Batch
from ...data.stream import Stream
from ...step import stages
from ...step.networks import Networks
from ...step.sums import WeightedMeans
from ..data import Data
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
        phase = next((phase for phase in reversed(self.state.schedule) if phase.stage.terms), None)
        lines = []
        with self.networks.using_ema():
            for split_name, stream in ("training", self.data.stream.with_batch(1)), ("held-out", self.held_out):
                if phase is not None and stream is not None:
                    num_samples = min(self.config.num_validation, len(phase.steps))  # so that a short run stays short
                    lines += baseline.describe(self._relative_errors(stream, phase.stage, num_samples), split_name)
        self.state.record.outputs = lines

    @torch.no_grad()
    def _validate(self, stream: Stream, stage: Stage) -> dict[str, float]:
        """Returns the mean losses on the validation samples, and the decoder's errors if the stage trains it."""
        models = self.networks.models
        sums = WeightedMeans()
        for batch, noise in self._load_samples(stream, stage, self.config.num_validation):
            with self.networks.autocast():
                losses = stages.loss(stage, models, batch, noise, torch.ones((), device=self.state.world.device))
            sums.add(losses, stages.divisors(losses, stage, models, batch))
            if stage.terms:
                self._add_errors(sums, stage, batch)
        return {f"validation.{name}": mean for name, mean in sums.take_means(self.state.world).items()}

    @torch.no_grad()
    def _relative_errors(self, stream: Stream, stage: Stage, num_samples: int) -> dict[str, float]:
        sums = WeightedMeans()
        for batch, _ in self._load_samples(stream, stage, num_samples):
            self._add_errors(sums, stage, batch)
        return baseline.relative_errors(sums.take_means(self.state.world))

    def _add_errors(self, sums: WeightedMeans, stage: Stage, batch: Batch) -> None:
        """Runs the decoder on the noise-free latent, and adds its errors and those of trivial baselines to `sums`."""
        with self.networks.autocast():
            predicted = self.networks.models.dpt(stages.encode_clean_latent(self.networks.models, batch))
        for name, errors in baseline.measure(predicted, batch, stage.terms).items():
            weight = batch.weight * batch.has(stage.labels_of(name.partition(".")[2], self.data.model))
            sums.add({name: (errors * weight).sum()}, {name: weight.sum()})

    def _load_samples(self, stream: Stream, stage: Stage, num_samples: int) -> Iterator[tuple[Batch, Noise]]:
        """Yields this rank's share of the first `num_samples` samples to evaluate, each with fixed diffusion noise.

        Zero-weight samples are added as padding, so that all ranks run the same number of forward passes.
        """
        world = self.state.world
        data = self.data
        num_padded = -(-num_samples // world.data_size) * world.data_size
        stream = stream.with_labels(stage.needs(data.model))
        samples = Samples(
            stream, data.folders[0], [stage], data.reading, first_step=0, last_step=num_padded, micro_batch=1
        )

        for index in range(world.data_rank, num_padded, world.data_size):
            loaded = samples[index]
            weight = loaded.batch.weight * float(index < num_samples)
            yield replace(loaded.batch, weight=weight).to(world.device), Noise(seed=0, positions=loaded.positions)
