"""Trains a few steps of each of the paper's phases, and records the losses, the weights and the model's files.

Its argument is the folder that `write_datasets.py` has written.
"""

import sys

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Record
from tests.benchmarks.comparison.training_runs import observe_phase

PHASES = ("generator", "decoder", "joint")


def observe(datasets: str) -> Record:
    seen = {}
    for phase in PHASES:
        seen |= observe_phase(f"{phase} phase", [f"{datasets}/exact", f"{datasets}/estimated"], f"kind: {phase}")
    return seen


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
