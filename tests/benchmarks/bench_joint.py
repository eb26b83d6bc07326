"""Compares choices of loss weights for the joint stage, by fine-tuning the included model over several seeds.

    python -m tests.benchmarks.bench_joint FOLDER         # some ten minutes on one core
    python -m tests.benchmarks.bench_joint FOLDER --table

A seed decides samples and noise, which are the same for every choice, so choices are compared within a seed. The table
shows each choice minus `none` (L_reg off, the rest as by default): the mean over seeds, ± the standard error of that
mean.
"""

import argparse
import json
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch

from worldreel.pipelines.evaluate.experiments import arms
from worldreel.pipelines.evaluate.model import measures
from worldreel.pipelines.train import rooms
from worldreel.shared.geometry import metrics
from worldreel.train import stages
from worldreel.train.config import LABELS, DepthConsistencyTerm, Joint, Regularizing
from worldreel.train.config.losses import L2_OVER_L1, SmoothFlowTerm
from worldreel.train.config.model import SHIPPED
from worldreel.train.data import reader
from worldreel.train.data.noise import Noise
from worldreel.train.data.sample import Batch
from worldreel.train.data.stream import Stream
from worldreel.train.encoding import latents
from worldreel.train.experiments.recipes import ROOMS
from worldreel.train.models.world_model import Models
from worldreel.train.saved import loading

SUMS = Regularizing(
    depth_consistency=DepthConsistencyTerm(weight=12 * L2_OVER_L1), smooth_flow=SmoothFlowTerm(weight=L2_OVER_L1)
)
"""The paper's norms read as sums over pixels, brought to the size of our means."""
MEANS = Regularizing(depth_consistency=DepthConsistencyTerm(weight=1.0), smooth_flow=SmoothFlowTerm(weight=1.0))
"""The paper's norms read as means."""
CHOICES = {
    "none": Joint(reg_weight=0.0),
    "sums": Joint(regularizing=SUMS),
    "means": Joint(regularizing=MEANS),
    "none, not by signal": Joint(reg_weight=0.0, weigh_by_signal=False),
}
MEASURES = {
    "L rgb": "diffusion_rgb",
    "L geometry": "diffusion_geometry",
    "depth": "noisy depth log-RMSE scaled",
    "depth, clean": "clean depth log-RMSE scaled",
    "camera °": "noisy camera angle",
    "moving": "noisy scene flow moving",
    "mask IoU": "noisy mask IoU",
    "depth gap": "made depth_gap",
}
"""Metrics on held-out clips, from noisy or clean latents. The last compares generated depth with generated cameras."""
BATCH = 4
WARMUP = 10


def shipped() -> Models:
    """Loads the included model, without its upscaling and warping."""
    models = loading.load(SHIPPED / "model")
    return replace(models, config=models.config.changed(warp=False, upscale=1))


def train(models: Models, stage: Joint, stream: Stream, root: str, seed: int, steps: int, rate: float) -> None:
    """Trains the generator and the decoder jointly. The learning rate warms up, and decays in the second half."""
    parameters = [
        p for module in stages.trainable(stage, models).values() for p in module.requires_grad_().parameters()
    ]
    optimizer = torch.optim.AdamW(parameters, lr=rate, betas=(0.9, 0.95), weight_decay=1e-4)

    for step in range(steps):
        first = (seed * steps + step) * BATCH
        loaded = reader.read(stream, root, LABELS, ROOMS.reading, list(range(first, first + BATCH)))
        noise = Noise(seed=seed, positions=loaded.positions)
        optimizer.param_groups[0]["lr"] = rate * min(1.0, (step + 1) / WARMUP, 2 * (steps - step) / steps)
        optimizer.zero_grad()
        stages.loss(stage, models, loaded.batch, noise)["total"].backward()
        torch.nn.utils.clip_grad_norm_(parameters, 1.0)
        optimizer.step()

    for module in (models.dit, models.dpt):
        module.requires_grad_(False)


def measure(models: Models, clips: list[Batch]) -> dict[str, float]:
    """Returns a model's mean errors on held-out clips, together with the mean scores of clips generated from them."""
    rows = []
    for index, clip in enumerate(clips):
        generated_scores = measures.detect_failure_modes(arms.generate_from(models, clip, steps=None, seed=index))
        errors = arms.measure_held_out(models, clip, index, decoder=True)
        rows.append(errors | {name.replace("own", "made"): value for name, value in generated_scores.items()})
    return metrics.average(rows)


def table(results: Path) -> str:
    """Formats a results file as a table of each loss setting's difference from `none`, with its standard error.

    The rows `before` (no fine-tuning) and `none` (no regularization) show absolute values.
    """
    by_choice: dict[str, dict[int, dict[str, float]]] = defaultdict(dict)
    for line in results.read_text().splitlines():
        row = json.loads(line)
        by_choice[row["choice"]][row["seed"]] = row["measures"]

    rows = [["", *MEASURES]]
    for choice, runs in by_choice.items():
        cells = [choice]
        for name in MEASURES.values():
            if choice in ("before", "none"):
                cells.append(f"{np.mean([run[name] for run in runs.values()]):.4f}")
                continue
            differences = [run[name] - by_choice["none"][seed][name] for seed, run in runs.items()]
            error = np.std(differences, ddof=1) / len(differences) ** 0.5 if len(differences) > 1 else np.nan
            cells.append(f"{np.mean(differences):+.4f} ±{error:.4f}")
        rows.append(cells)
    return "\n".join(f"|{'|'.join(cells)}|" for cells in rows)


def main() -> None:
    """Fine-tunes and evaluates each loss setting and seed that has no stored result yet, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seeds", default="0,1,2")
    parser.add_argument("--choices", default=";".join(CHOICES))
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--rate", type=float, default=2e-4)
    parser.add_argument("--rooms", type=int, default=400)
    parser.add_argument("--held-out", type=int, default=6)
    parser.add_argument("--table", action="store_true", help="only show what was measured so far")
    args = parser.parse_args()

    results = args.folder / "results.jsonl"
    if not args.table:
        torch.set_num_threads(1)
        root = rooms.render(str(args.rooms), args.folder / "data", held_out=args.held_out)
        training, test = (
            Stream(root, seed=0, batch=1, sizes=ROOMS.sizes, splits=(split,)) for split in ("train", "test")
        )
        initial = shipped()
        clips = [reader.read(test, root, LABELS, ROOMS.reading, [position]).batch for position in range(args.held_out)]
        clips = [
            replace(clip, encoded=latents.encode_batch(initial.vae, clip, initial.config.latent)) for clip in clips
        ]

        lines = results.read_text().splitlines() if results.exists() else []
        done = {(row["choice"], row["seed"]) for row in map(json.loads, lines)}
        if ("before", 0) not in done:
            _add(results, "before", 0, measure(initial, clips))
        for seed in map(int, args.seeds.split(",")):
            for choice in (name for name in args.choices.split(";") if (name, seed) not in done):
                models = shipped()
                train(models, CHOICES[choice], training, root, seed, args.steps, args.rate)
                _add(results, choice, seed, measure(models, clips))
    print(table(results))


def _add(results: Path, choice: str, seed: int, measures: dict[str, float]) -> None:
    with results.open("a") as file:
        file.write(json.dumps({"choice": choice, "seed": seed, "measures": measures}) + "\n")


if __name__ == "__main__":
    main()
