"""Trains a few steps of each phase, and records the losses and the weights.

Its argument is the folder that `write_datasets.py` has written. Each phase is a run of its own, so that a change to one
phase does not show in the following ones.
"""

import shutil
import sys
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Record
from tests.support.observing import prepare, read_losses

PHASES = ("generator", "decoder", "joint")
STEPS = 4
OPTIONS = ("partial_clips=true", "splits=[train, validation, test]", "preflight=false")


def observe_phase(datasets: str, phase: str) -> Record:
    options = (*OPTIONS, f"phases=[{{stage: {{kind: {phase}}}, steps: {STEPS}, learning_rate: 0.001}}]")
    settings = (f"--set={option}" for option in options)
    prepare("train", f"{datasets}/exact", f"{datasets}/estimated", phase, "--recipe=tiny", *settings)

    seen = {f"{phase} phase: losses": {name: np.array(values) for name, values in read_losses(phase).items()}}
    for path in sorted(Path(phase, "model").glob("*/*.safetensors")):
        seen.setdefault(f"{phase} phase: weights of the {path.parent.name}", {}).update(sorted(load_file(path).items()))
    shutil.rmtree(phase)
    return seen


def observe(datasets: str) -> Record:
    seen = {}
    for phase in PHASES:
        seen |= observe_phase(datasets, phase)
    return seen


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
