"""Whether memory stays flat over a long run: resident bytes of the trainer over 1,000 steps of a very small model.

Run: python -m tests.benchmarks.bench_memory --steps 1000

Generator's stage, 9 frames of 32 x 48, one rank, samples decoded here, checkpoints and validation on the way, as in a
real run. The first fifth, in which allocators and caches fill, is not judged: growth is the slope after it, per
1,000 steps.
"""

import argparse
import tempfile
import time
from pathlib import Path

import numpy as np
import torch

from tests.support.training import corpus
from worldreel.train import loop
from worldreel.train.config import (
    Generator,
    Logging,
    Parallel,
    Phase,
    Reading,
    Saving,
    Size,
    TrainRecipe,
)
from worldreel.train.run.monitoring.log import read


def main() -> None:
    """Trains a tiny model for many steps, and prints how its memory grows, to reveal leaks."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=1000)
    steps = parser.parse_args().steps
    torch.set_num_threads(1)

    recipe = TrainRecipe(
        batch=1,
        sizes=(Size(frames=9, height=32, width=48),),
        splits=("train", "validation"),
        phases=(Phase(stage=Generator(), steps=steps),),
        reading=Reading(workers=0, threads=1, ahead=1),
        parallel=Parallel(activation_checkpointing="none"),
        checkpoints=Saving(every=max(1, steps // 10)),
        logging=Logging(every=max(1, steps // 100), validate_every=max(1, steps // 5), num_validation=2, bar=False),
        preflight=False,
    )
    with tempfile.TemporaryDirectory() as name:
        root = corpus.write(
            Path(name) / "root", frames=9, height=32, width=48, split=lambda row: "validation" if row < 2 else "train"
        )
        started = time.process_time()
        loop.train(recipe, str(root), f"{name}/run")
        records = [r for r in read(Path(name) / "run" / "metrics.jsonl") if "memory_gib" in r]

    step, mib = (np.array([r[key] for r in records], float) for key in ("step", "memory_gib"))
    mib *= 1024
    after_warmup = step > steps / 5
    slope = np.polyfit(step[after_warmup], mib[after_warmup], 1)[0]
    print(f"{steps} steps in {time.process_time() - started:.0f} CPU seconds")
    for share in (0.02, 0.1, 0.2, 0.5, 1.0):
        row = int(np.argmin(np.abs(step - share * steps)))
        print(f"  step {int(step[row]):6d}: {mib[row]:8.1f} MiB")
    print(
        f"after the first fifth: {np.ptp(mib[after_warmup]):.1f} MiB between least and most, "
        f"{1000 * slope:+.2f} MiB in 1,000 steps"
    )


if __name__ == "__main__":
    main()
