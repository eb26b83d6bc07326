"""Losses on clips that are never trained on. Their diffusion times and noise are fixed, so that steps and runs can be compared."""

from dataclasses import replace

import torch

from ...shared.errors import InputError
from ..config import Phase, TrainRecipe
from ..data.clips import Selection
from ..data.noise import Noise
from ..data.reader import Samples
from ..data.stream import Stream
from ..models.parts import Models
from ..step import parallel, stages
from ..step.parallel import World
from ..step.sums import Sums
from ..step.update import mean_losses


class Validation:
    """Computes losses on the validation split of a run's selection; there are none if the split is empty."""

    def __init__(self, recipe: TrainRecipe, root: str, selection: Selection, models: Models, world: World) -> None:
        self.recipe = recipe
        self.root = root
        self.models = models
        self.world = world
        try:
            self.stream = Stream(selection, seed=0, batch=1, sizes=recipe.sizes, splits=("validation",))
        except InputError:
            self.stream = None

    @torch.no_grad()
    def __call__(self, phase: Phase) -> dict[str, float]:
        """Weighted means of the phase's losses. Every rank does as many forward passes as the others, as collectives need it."""
        if self.stream is None:
            return {}
        num_samples = self.recipe.logging.num_validation
        device = self.world.device
        steps = -(-num_samples // self.world.data_size) * self.world.data_size
        samples = Samples(
            self.stream.with_labels(phase.stage.needs(self.recipe.model)),
            self.root,
            [phase.stage],
            self.recipe.reading,
            first_step=0,
            last_step=steps,
            micro_batch=1,
        )
        sums = Sums()
        for index in range(self.world.data_rank, steps, self.world.data_size):
            loaded = samples[index]
            weight = loaded.batch.weight * float(index < num_samples)  # samples beyond only keep the ranks together
            batch = replace(loaded.batch, weight=weight).to(device)
            noise = Noise(seed=0, positions=loaded.positions)
            with parallel.precision(self.recipe.parallel, device):
                losses = stages.loss(phase.stage, self.models, batch, noise, torch.ones((), device=device))
            divisors = stages.divisors(losses, phase.stage, self.models, batch)
            sums.add(losses | {f"{name}.weight": divisor for name, divisor in divisors.items()})
        return {f"validation.{name}": value for name, value in mean_losses(sums, self.world).items()}
