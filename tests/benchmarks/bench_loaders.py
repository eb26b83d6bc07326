"""The samples that `ClipDataset` and `stream_clips` give per CPU second of one process, on a curated dataset.

python -m tests.benchmarks.bench_loaders OUT [--frames 17] [--samples 12]

The samples are random windows at the clips' own size. The time includes reading, decoding and collating, but not
passing a batch from a loader worker to the training process.
"""

import argparse
import time
import warnings
from itertools import chain, islice, repeat
from typing import Any

import torch
from torch.utils.data import DataLoader

import worldreel

CASES: dict[str, dict[str, Any]] = {
    "frames and cameras": {"labels": ["rgb", "cameras"]},
    "all labels": {},
    "all labels and weights": {"weights": True},
}


def measure(dataset: Any, num_samples: int) -> float:
    """Returns the samples per CPU second. The first sample is not timed, because it also pays for imports."""
    batches = chain.from_iterable(repeat(DataLoader(dataset)))
    next(batches)

    started = time.process_time()
    num_read = sum(len(batch["id"]) for batch in islice(batches, num_samples))
    return num_read / (time.process_time() - started)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out")
    parser.add_argument("--frames", type=int, default=17)
    parser.add_argument("--samples", type=int, default=12)
    arguments = parser.parse_args()

    torch.set_num_threads(1)  # as in a loader worker
    print(worldreel.ClipDataset(arguments.out, frames=arguments.frames))
    warnings.simplefilter("ignore", UserWarning)  # the other loaders would repeat the warnings of that one

    for case, options in CASES.items():
        for make in (worldreel.ClipDataset, worldreel.stream_clips):
            dataset = make(arguments.out, frames=arguments.frames, window="random", seed=0, **options)
            print(f"{make.__name__}, {case}: {measure(dataset, arguments.samples):.1f} samples per CPU second")


if __name__ == "__main__":
    main()
