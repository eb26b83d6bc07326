"""Runs a short training, and records its losses, its weights and the files of its model."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from tests.benchmarks.comparison.record import Record, as_array
from tests.support.observing import prepare, read_losses

STEPS = 4
ALL_CLIPS = ("partial_clips=true", "splits=[train, validation, test]")
RENDERER_WITH_DETAIL = ("model.renderer=true", "model.detail=2", "sizes=[{frames: 17, height: 64, width: 96}]")
"""The options of a renderer that doubles the frame rate and the size. Only the dataset `long` has enough frames."""


def train(datasets: Sequence[str], run_folder: str, stages: Sequence[str], *options: str, recipe: str = "tiny") -> None:
    """Trains one short phase for each of `stages`, which are YAML mappings without their braces."""
    phases = ", ".join(f"{{stage: {{{stage}}}, steps: {STEPS}, learning_rate: 0.001}}" for stage in stages)
    settings = (*ALL_CLIPS, "preflight=false", "logging.every=1", f"phases=[{phases}]", *options)
    prepare("train", *datasets, run_folder, f"--recipe={recipe}", *(f"--set={setting}" for setting in settings))


def observe_phase(name: str, datasets: Sequence[str], stage: str, *options: str, recipe: str = "tiny") -> Record:
    """Trains one phase as a run of its own, so that a change to another phase does not show in it."""
    train(datasets, "run", [stage], *options, recipe=recipe)
    model = Path("run", "model")

    seen = {f"{name}: losses": {loss: np.array(values) for loss, values in read_losses("run").items()}}
    for path in sorted(model.glob("*/*.safetensors")):
        seen.setdefault(f"{name}: weights of the {path.parent.name}", {}).update(sorted(load_file(path).items()))

    paths = sorted(path for path in model.rglob("*") if path.is_file())
    seen[f"{name}: files of the model"] = {str(path.relative_to(model)): as_array(path.read_bytes()) for path in paths}
    shutil.rmtree("run")
    return seen
