"""Forecasts the GPU memory, main memory and disk space of a whole run.

The forecasts cover its steps, validations, previews, checkpoints and export. The dry run reports them, and the checks
compare them with what the machine has.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch

from ..config import Phase, Size, TrainRecipe, largest_size
from ..data import evaluations, worker_count
from ..data.run_data import Data
from ..data.worker_count import Machine
from ..models.world_model import Models
from ..saved import loading
from ..step.parallel import World
from . import activations, cache_plan, host, memory


@dataclass
class _Measurements:
    """The slow measurements of a forecast. Each is stored under the options that a remedy may change."""

    steps: dict[tuple[str, int], dict[int, memory.StepActivations]] = field(default_factory=dict)
    """The activations of a step, by the mode of activation checkpointing and the size of a micro-batch."""
    validations: dict[tuple[Size, ...], dict[int, float]] = field(default_factory=dict)
    """The activations of each phase's validation, by the recipe's sizes."""
    kept_samples: float | None = None
    """The bytes of the samples that the loader could keep."""


@dataclass(frozen=True, kw_only=True)
class Needs:
    """Forecasts the memory of a run with this recipe, on the machine of the rank that `world` describes."""

    recipe: TrainRecipe
    data: Data
    models: Models
    """The networks as they were built, before they were frozen or sharded. They need no weights."""
    world: World
    machine: Machine
    previews: Sequence[Size]
    """The size of each preview video."""
    _measured: _Measurements = field(default_factory=_Measurements)

    @classmethod
    def on_this_machine(
        cls, recipe: TrainRecipe, data: Data, models: Models, world: World, previews: Sequence[Size]
    ) -> "Needs":
        """Prepares the forecasts for a run that is starting. They stay valid when `models` are moved to the devices."""
        shapes = build_shapes(models)
        return cls(recipe=recipe, data=data, models=shapes, world=world, machine=Machine.here(), previews=previews)

    def with_recipe(self, recipe: TrainRecipe, models: Models) -> "Needs":
        """Returns the forecasts for the same run with options that save memory, and reuses the slow measurements."""
        return replace(self, recipe=recipe, models=models, previews=self.previews if has_previews(recipe) else ())

    def gpu_bytes(self) -> float:
        """Forecasts the peak of each device in the steps and validations. A preview that does not fit is skipped."""
        return max([self._step_bytes(), *self._validation_bytes()]) + self._kept_on_device()

    def preview_gpu_bytes(self) -> float:
        """Forecasts the peak of each device during a preview."""
        return memory.of_video(self._with_trained_sizes(), self.models, self.world) + self._kept_on_device()

    def reserved_bytes(self, phase: Phase) -> float:
        """Returns the bytes that each device will hold in a phase, but does not hold before the first step."""
        optimizer = memory.optimizer_bytes(self.recipe, phase, self.models, self.world)
        return optimizer + memory.average_bytes(self.recipe, self.models, self.world) + self._kept_on_device()

    def host_bytes(self) -> dict[str, float]:
        """Forecasts the peaks of the machine's main memory, by what the run does at that time."""
        run = self.recipe, self.models, self.world, self.machine.num_ranks
        loaders = self.machine.num_ranks * self._loader_bytes()
        peaks = {"saves a checkpoint": loaders + host.of_checkpoint(*run), "exports the model": host.of_export(*run)}
        if self.previews:
            peaks["generates a preview"] = loaders + host.of_preview(*run, largest_size(self.previews))
        return peaks

    def _with_trained_sizes(self) -> TrainRecipe:
        return self.recipe.changed(sizes=self.data.sizes)

    def _step_bytes(self) -> float:
        recipe = self._with_trained_sizes()
        key = recipe.parallel.activation_checkpointing, recipe.parallel.micro_batch
        if key not in self._measured.steps:
            self._measured.steps[key] = memory.measure_activations(recipe, self.models, self.world.device)
        return memory.of_step(recipe, self.models, self.world, self._measured.steps[key])

    def _validation_bytes(self) -> list[float]:
        recipe = self.recipe
        if recipe.sizes not in self._measured.validations:
            self._measured.validations[recipe.sizes] = self._measure_validations()
        return [
            memory.of_evaluation(recipe, recipe.phases[index], self.models, self.world, activation_bytes)
            for index, activation_bytes in self._measured.validations[recipe.sizes].items()
        ]

    def _measure_validations(self) -> dict[int, float]:
        """Measures each validation of a size that is not trained. One of a trained size needs less than a step."""
        measured = {}
        for index, evaluation in evaluations.list_held_out_evaluations(self.recipe, self.data).items():
            size, _ = evaluation.find_largest_sample(self.data)
            if size not in self.data.sizes:
                stage = evaluation.stage
                measured[index] = memory.measure_validation(self.recipe, stage, size, self.models, self.world.device)
        return measured

    def _kept_bytes(self) -> float:
        """Returns the bytes of all distinct samples of the run."""
        if self._measured.kept_samples is None:
            counts = cache_plan.count_kept_windows(self.recipe, self.data)
            self._measured.kept_samples = sum(activations.of_sample(size) * n for size, n in counts.items())
        return self._measured.kept_samples

    def _kept_on_device(self) -> float:
        return self._kept_bytes() if self.recipe.reading.keep else 0.0

    def _loader_bytes(self) -> float:
        """Forecasts the main memory of one rank's data loader."""
        reading = self.recipe.reading
        micro_batch = self.recipe.largest_micro_batch
        num_workers = worker_count.choose(reading, self.data.sizes, micro_batch, self.machine).count
        loader = worker_count.loader_bytes(reading, self.data.sizes, micro_batch, num_workers)
        if reading.memory_gb and not reading.keep and not self.recipe.latent_cache:
            loader += max(1, num_workers) * min(reading.memory_gb * 2**30, self._kept_bytes())
        return loader


def has_previews(recipe: TrainRecipe) -> bool:
    return bool(recipe.validation.prompts or recipe.logging.sample_every)


def build_shapes(models: Models, **options: object) -> Models:
    """Builds the networks again without weights, with these changes to the model's options."""
    with torch.device("meta"):
        config = (models.built_from or models.config).changed(**options)
        return loading.build(config)
