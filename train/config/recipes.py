"""The paper's recipe. Smaller ones are in `train.experiments.recipes`."""

from . import PAPER_MODEL, Decoder, Generator, Joint, Parallel, Phase, TrainRecipe

PAPER = TrainRecipe(
    model=PAPER_MODEL,
    phases=(
        Phase(stage=Generator(), steps=20_000),
        Phase(stage=Decoder(), steps=100_000),
        Phase(stage=Joint(), steps=10_000),
    ),
    parallel=Parallel(compile=True),
    latent_cache="latents",
    partial_clips=True,
)
"""The paper's training: eight GPUs, batch 8, 49x480x720."""
