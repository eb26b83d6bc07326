"""Runs on several ranks: one process a rank, told apart by the environment variables of torchrun.

python ranks.py ROOT FOLDER NAME... trains the named recipes one after the other, each into FOLDER/NAME.
"""

import os
import subprocess
import sys
from pathlib import Path

from pipelines.engine.workers import heap
from train.config import Adam, Decoder, Generator, Joint, Logging, Parallel, Phase, Reading, Saving, Size, TrainRecipe

BASE = TrainRecipe(
    seed=3,
    batch=2,
    sizes=(Size(frames=9, height=16, width=48),),
    splits=("train", "validation"),
    phases=tuple(Phase(stage=stage, steps=1, learning_rate=1e-2) for stage in (Generator(), Decoder(), Joint())),
    adam=Adam(warmup_steps=3),
    reading=Reading(workers=0, threads=2, ahead=1),
    parallel=Parallel(activation_checkpointing="none"),
    checkpoints=Saving(every=100),
    logging=Logging(every=1, validate_every=0, tensorboard=False, bar=False),
    preflight=False,
)
"""Three steps that change much: a large rate, so that a lost or repeated step shows."""


def recipe(**changes) -> TrainRecipe:
    return TrainRecipe.model_validate(BASE.model_dump() | changes)


ODD = (Size(frames=9, height=48, width=48),)
"""27 video tokens."""


def generator(steps: int, **changes) -> TrainRecipe:
    """The first stage alone, with other options."""
    return recipe(phases=(Phase(stage=Generator(), steps=steps, learning_rate=1e-2),), **changes)


RECIPES = {
    "stages": BASE,
    "replicas": generator(1, parallel=Parallel(activation_checkpointing="none", mode="ddp")),
    "muon": recipe(phases=(Phase(stage=Joint(), steps=3, learning_rate=1e-2, optimizer="muon"),)),
    "one": generator(1),
    "two": generator(2),
    "validated": generator(
        1, preflight=True, logging=BASE.logging.model_copy(update={"validate_every": 1, "num_validation": 3})
    ),
    "odd": recipe(phases=BASE.phases[::2], sizes=ODD),
    "shared": recipe(
        phases=BASE.phases[::2],
        sizes=ODD,
        parallel=Parallel(activation_checkpointing="selective", sequence_parallel=2),
    ),
    "offloaded": generator(1, parallel=Parallel(activation_checkpointing="none", offload=True)),
    "half": generator(1, parallel=Parallel(activation_checkpointing="selective", precision="bfloat16")),
}


def launch(ranks: int, root: Path, folder: Path, *jobs: str) -> None:
    """`jobs` are NAME or NAME:FOLDER, done in order by every rank. Started by `accelerate launch`, as many scripts do it."""
    options = f"--multi_gpu --num_processes={ranks} --num_machines=1 --mixed_precision=no --dynamo_backend=no"
    launcher = [str(Path(sys.executable).with_name("accelerate")), "launch", *options.split(), "--main_process_port=0"]
    paths = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[3])}
    done = subprocess.run([*launcher, __file__, root, folder, *jobs], env=paths, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-5000:]


def main(root: str, folder: str, *jobs: str) -> None:
    import torch

    with heap.lasting():
        from train import loop
        from train.step import parallel

    torch.set_num_threads(1)
    with parallel.join():  # once: ranks cannot leave and meet again at the same port
        for job in jobs:
            name, _, into = job.partition(":")
            outcome = loop.train(RECIPES[name], root, f"{folder}/{into or name}")
            assert outcome.finished, outcome


if __name__ == "__main__":
    main(*sys.argv[1:])
