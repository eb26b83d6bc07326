"""Does training on filmed clips help on other filmed clips, and do curated labels help more than all labels?

    python tests/benchmarks/bench_filmed_training.py OUT FOLDER --held-out "*dog*" "*kitchen_700*"

OUT is an annotated and curated run. A decoder and then a generator are trained from random weights behind the shipped VAE: on rooms
alone, and on half rooms and half filmed clips, which are either all of them or those that `curate` kept. Every arm is validated on
the kept clips of the held-out videos, against their estimated labels. The table has the mean over seeds ± half of their range.
"""

import argparse
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from worldreel.pipelines.train import generate, rooms
from worldreel.shared.shards.selection import SELECTION
from worldreel.train import loop
from worldreel.train.config import Decoder, Generator, Phase, Reading, Size, TrainRecipe
from worldreel.train.experiments.recipes import SHIPPED
from worldreel.train.monitoring import log

SIZE = Size(frames=25, height=64, width=96)
NUM_ROOMS = 100
LOSSES = {
    "decoder": ("depth", "cameras", "mask", "scene_flow"),
    "generator": ("diffusion_rgb", "diffusion_geometry"),
}
Row = dict[str, Any]


def clips_of(run: str) -> list[Row]:
    """The rows of a selection that have labels, with shards that can be found from anywhere."""
    rows = pq.read_table(Path(run) / "selection.parquet", columns=SELECTION.names).to_pylist()
    return [row | {"shard": str(Path(run).resolve() / row["shard"])} for row in rows if row["parts"]]


def arms(out: str, folder: Path, held_out: list[str]) -> dict[str, list[Row]]:
    """The selection of each arm."""
    rendered = clips_of(rooms.render(str(NUM_ROOMS), folder / "rooms", SIZE))
    filmed = clips_of(out)
    unseen = [row for row in filmed if any(fnmatch(row["source"], pattern) for pattern in held_out)]
    seen = [row for row in filmed if row not in unseen]

    def in_split(rows: list[Row], split: str) -> list[Row]:
        return [row | {"dataset": "filmed", "keep": True, "weight": 1.0, "split": split} for row in rows]

    common = rendered + in_split([row for row in unseen if row["keep"]], "validation")
    return {
        "rooms": common,
        "uncurated": common + in_split(seen, "train"),
        "curated": common + in_split([row for row in seen if row["keep"]], "train"),
    }


def recipe_of(rows: list[Row], vae: str, steps: int, seed: int) -> TrainRecipe:
    datasets = {row["dataset"] for row in rows if row["split"] == "train"}
    return SHIPPED.changed(
        seed=seed,
        batch=2,
        sizes=(SIZE,),
        mixture=dict.fromkeys(sorted(datasets), 1.0),
        model=SHIPPED.model.changed(vae=vae, seed=seed, decoder=SHIPPED.model.decoder_config.changed(patch=2)),
        phases=(
            Phase(stage=Decoder(), steps=steps, learning_rate=2e-3, cooldown=0.5, optimizer="muon"),
            Phase(stage=Generator(), steps=steps // 2, learning_rate=1e-3, cooldown=0.5),
        ),
        reading=Reading(workers=0, keep=True),
        parallel=SHIPPED.parallel.changed(micro_batch=2),
        checkpoints=SHIPPED.checkpoints.changed(keep=1),
        logging=SHIPPED.logging.changed(
            validate_every=steps // 4,
            num_validation=sum(row["split"] == "validation" for row in rows),
            bar=False,
        ),
        latent_cache="",
        preflight=False,
        shards_elsewhere=True,
    )


def validation_losses(rows: list[Row], run: Path, recipe: TrainRecipe) -> list[list[float]]:
    """Trains, and returns each loss at the first and at the last validation of its stage."""
    run.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.Table.from_pylist(rows, schema=SELECTION), run / "selection.parquet")
    loop.train(recipe, str(run), str(run))
    records = [record for record in log.read(run / "metrics.jsonl") if "validation.total" in record]
    by_stage = {stage: [record for record in records if record["phase"] == stage] for stage in LOSSES}
    return [[by_stage[stage][n][f"validation.{name}"] for n in (0, -1)] for stage in LOSSES for name in LOSSES[stage]]


def main(out: str, folder: Path, held_out: list[str], vae: str, steps: int, seeds: int) -> None:
    print("arm", "filmed clips", *(name for names in LOSSES.values() for name in names), sep=" | ")
    for arm, rows in arms(out, folder, held_out).items():
        runs = ((folder / f"{arm}-{seed}", recipe_of(rows, vae, steps, seed)) for seed in range(seeds))
        losses = np.array([validation_losses(rows, *run) for run in runs])
        first, last = losses[..., 0], losses[..., 1]
        cells = (f"{a:.3g} → {b:.3g} ± {c:.2g}" for a, b, c in zip(first.mean(0), last.mean(0), np.ptp(last, 0) / 2))
        print(arm, sum(row["split"] == "train" for row in rows) - NUM_ROOMS, *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("out")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--held-out", nargs="+", required=True, help="patterns of the videos that are not trained on")
    parser.add_argument("--vae", default=str(generate.SHIPPED / "model"), help="a model whose VAE is used")
    parser.add_argument(
        "--steps", type=int, default=160, help="of the decoder, a multiple of 4; the generator gets half"
    )
    parser.add_argument("--seeds", type=int, default=2)
    main(**vars(parser.parse_args()))
