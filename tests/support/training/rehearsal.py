"""The recipe `paper` at a tiny size, on two ranks.

python rehearsal.py ROOT FOLDER trains it twice: FOLDER/full as the recipe says, with an interruption in the second stage, and
FOLDER/plain without validation, previews, latent cache, preflight and interruption.
"""

import multiprocessing
import sys
import threading

import torch
import torch.distributed as dist

from train import loop
from train.config import ModelConfig, Size
from train.config.recipes import PAPER
from train.monitoring import preview

NUM_RANKS = 2
STEPS = 2
"""Of each stage. As in `paper`, every stage ends on a step with validation and a checkpoint."""

FULL = PAPER.changed(
    model=ModelConfig(),
    sizes=(Size(frames=9, height=16, width=48),),  # any smaller, and the DPT's coarsest map is one pixel
    batch=2 * NUM_RANKS,
    phases=tuple(phase.changed(steps=STEPS) for phase in PAPER.phases),
    adam=PAPER.adam.changed(warmup_steps=1, ema_decay=0.999),
    reading=PAPER.reading.changed(workers=0),
    # bfloat16 is what a GPU chooses by itself; compiling would take minutes
    parallel=PAPER.parallel.changed(precision="bfloat16", compile=False),
    checkpoints=PAPER.checkpoints.changed(every=STEPS, keep=4),
    logging=PAPER.logging.changed(
        every=1, validate_every=STEPS, num_validation=1, sample_every=STEPS, tensorboard=False, bar=False
    ),
)
PLAIN = FULL.changed(logging=FULL.logging.changed(validate_every=0, sample_every=0), latent_cache="", preflight=False)


def run_rank(rank: int, root: str, folder: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=rank, world_size=NUM_RANKS)
    stop = threading.Event()
    # the first preview asks for the stop, so the first step of the second stage is the last before the interruption
    assert loop.train(FULL, root, f"{folder}/full", stop, show=lambda *_: stop.set()).step == STEPS + 1
    assert loop.train(FULL, root, f"{folder}/full").finished
    assert loop.train(PLAIN, root, f"{folder}/plain").finished
    dist.destroy_process_group()


def main(root: str, folder: str) -> None:
    """The ranks are forked, so that the libraries are imported only once."""
    from transformers import ByT5Tokenizer, T5EncoderModel  # noqa: F401

    preview.NUM_STEPS = 1
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=run_rank, args=(rank, root, folder)) for rank in range(NUM_RANKS)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
    sys.exit(any(rank.exitcode for rank in ranks))


if __name__ == "__main__":
    main(*sys.argv[1:])
