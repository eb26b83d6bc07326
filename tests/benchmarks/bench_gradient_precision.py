"""Compares the loss that a tiny transformer reaches if its gradients are exchanged in float32 and in bfloat16.

Run: python -m tests.benchmarks.bench_gradient_precision

Two CPU ranks act as two machines, and sum four micro-batches in each step. Each precision is trained with three seeds.
"""

import statistics
import tempfile
from pathlib import Path

from tests.support.training import corpus, ranks, runs, two_machines

PRECISIONS = ("float32", "bfloat16")
SEEDS = (0, 1, 2)
NUM_STEPS = 40
NUM_AVERAGED_STEPS = 10


def train_all(folder: Path) -> None:
    for seed in SEEDS:
        for precision in PRECISIONS:
            parallel = ranks.BASE.parallel.changed(mode="hybrid", gradient_precision=precision)
            recipe = ranks.quick(("generator", NUM_STEPS, 1e-2), seed=seed, batch=8, parallel=parallel)
            runs.train(recipe.changed(latent_cache="latents"), folder / "out", folder / f"{precision}-{seed}")


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        corpus.write(folder / "out", height=16, width=16)
        two_machines.launch(train_all, folder, num_ranks=2)

        for precision in PRECISIONS:
            for seed in SEEDS:
                losses = [loss for _, loss in runs.losses(folder / f"{precision}-{seed}")]
                final_loss = statistics.fmean(losses[-NUM_AVERAGED_STEPS:])
                print(f"{precision}, seed {seed}: the loss falls from {losses[0]:.4f} to {final_loss:.4f}")


if __name__ == "__main__":
    main()
