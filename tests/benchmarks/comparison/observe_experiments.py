"""Trains a few steps of each stage that the paper lacks, and records the losses, the weights and the model's files.

Its argument is the folder that `write_datasets.py` has written.
"""

import sys
from dataclasses import dataclass

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Record
from tests.benchmarks.comparison.training_runs import RENDERER_WITH_DETAIL, observe_phase


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """A stage, and the recipe and the data that it is trained with."""

    stage: str
    recipe: str = "tiny"
    options: tuple[str, ...] = ()
    datasets: tuple[str, ...] = ("exact", "estimated")


EXPERIMENTS = {
    "autoencoder": Experiment(
        stage="kind: autoencoder, geometry_share: 0.5",
        recipe="shipped",
        options=("batch=2", "parallel.micro_batch=2"),
    ),
    "self_supervised": Experiment(stage="kind: self_supervised"),
    "renderer": Experiment(stage="kind: renderer", options=("model.renderer=true",)),
    "renderer with latent_weight": Experiment(
        stage="kind: renderer, latent_weight: 2", options=RENDERER_WITH_DETAIL, datasets=("long",)
    ),
    "motion_branch": Experiment(
        stage="kind: decoder, trains: motion_branch, decoding: {flow: {}}",
        recipe="decoder",
        options=("augmentations.mirror={}",),  # as in the recipe `shipped-motion`
    ),
    "motion_blend": Experiment(stage="kind: decoder, trains: motion_blend, decoding: {flow: {}}", recipe="decoder"),
}


def observe(datasets: str) -> Record:
    seen = {}
    for name, experiment in EXPERIMENTS.items():
        folders = [f"{datasets}/{dataset}" for dataset in experiment.datasets]
        seen |= observe_phase(name, folders, experiment.stage, *experiment.options, recipe=experiment.recipe)
    return seen


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
