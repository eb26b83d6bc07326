"""Losses on clips that are never trained on. Their diffusion times and noise are fixed, so that steps and runs can be compared."""

from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor

from ....shared.errors import InputError
from ...config import Phase, TrainRecipe
from ...data.clips import Selection
from ...data.noise import Noise
from ...data.reader import Samples
from ...data.sample import Batch
from ...data.stream import Stream
from ...models.parts import Models
from ...step import parallel, stages
from ...step.parallel import World
from ...step.sums import Sums
from ...step.update import mean_losses
from . import baseline


class Validation:
    """Computes losses on the validation split of a run's selection; there are none if the split is empty."""

    def __init__(self, recipe: TrainRecipe, root: str, selection: Selection, models: Models, world: World) -> None:
        self.recipe = recipe
        self.root = root
        self.models = models
        self.world = world
        try:
            self.stream = Stream(
                selection,
                seed=0,
                batch=1,
                sizes=recipe.sizes,
                splits=("validation",),
                conditions=recipe.model.conditions,
            )
        except InputError:
            self.stream = None

    @torch.no_grad()
    def __call__(self, phase: Phase) -> dict[str, float]:
        """Weighted means of the phase's losses, and the errors of `baseline.measure`. Every rank must call it."""
        if self.stream is None:
            return {}
        device = self.world.device
        sums = Sums()
        for batch, noise in self._read(self.stream, phase, self.recipe.logging.num_validation):
            with parallel.precision(self.recipe.parallel, device):
                losses = stages.loss(phase.stage, self.models, batch, noise, torch.ones((), device=device))
            divisors = stages.divisors(losses, phase.stage, self.models, batch)
            sums.add(losses | {f"{name}.weight": divisor for name, divisor in divisors.items()})
            sums.add(self._sum_errors(phase, batch))
        return {f"validation.{name}": value for name, value in mean_losses(sums, self.world).items()}

    @torch.no_grad()
    def describe_outputs(self, trained: Stream) -> list[str]:
        """Lines that compare a trained decoder with trivial predictions. Every rank must call it."""
        phase = next((phase for phase in reversed(self.recipe.phases) if phase.stage.terms), None)
        if phase is None:
            return []
        streams = {"training": trained.with_batch(1)}
        if self.stream is not None and "validation" not in self.recipe.splits:
            streams["held-out"] = self.stream
        num_samples = min(self.recipe.logging.num_validation, phase.steps)  # so that a short run stays short
        lines = []
        for clips, stream in streams.items():
            sums = Sums()
            for batch, _ in self._read(stream, phase, num_samples):
                sums.add(self._sum_errors(phase, batch))
            lines += baseline.describe(baseline.relative_errors(mean_losses(sums, self.world)), clips)
        return lines

    def _sum_errors(self, phase: Phase, batch: Batch) -> dict[str, Tensor]:
        """The errors of the outputs that the phase teaches, from the clean latent, each with its divisor."""
        if not phase.stage.terms:
            return {}
        with parallel.precision(self.recipe.parallel, self.world.device):
            predicted = self.models.dpt(stages.clean(self.models, batch))
        sums = {}
        for name, errors in baseline.measure(predicted, batch, phase.stage.terms).items():
            weight = batch.weight * batch.has(phase.stage.labels_of(name.partition(".")[2], self.recipe.model))
            sums |= {name: (errors * weight).sum(), f"{name}.weight": weight.sum()}
        return sums

    def _read(self, stream: Stream, phase: Phase, num_samples: int) -> Iterator[tuple[Batch, Noise]]:
        """This rank's share of a stream's first samples. All ranks get equally many, as collectives need it."""
        steps = -(-num_samples // self.world.data_size) * self.world.data_size
        samples = Samples(
            stream.with_labels(phase.stage.needs(self.recipe.model)),
            self.root,
            [phase.stage],
            self.recipe.reading,
            first_step=0,
            last_step=steps,
            micro_batch=1,
        )
        for index in range(self.world.data_rank, steps, self.world.data_size):
            loaded = samples[index]
            weight = loaded.batch.weight * float(index < num_samples)  # samples beyond only keep the ranks together
            yield replace(loaded.batch, weight=weight).to(self.world.device), Noise(seed=0, positions=loaded.positions)
