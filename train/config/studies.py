"""Recipes for studies on rooms: a model with a renderer in four runs, and the arms of an ablation."""

from train.config import (
    SIZES,
    Adam,
    Autoencoder,
    Decoder,
    Generator,
    Joint,
    Logging,
    ModelConfig,
    Parallel,
    Phase,
    Reading,
    Rendering,
    Saving,
    Size,
    TrainRecipe,
)
from train.config.recipes import ROOMS_TEXT

ROOMS_VAE = TrainRecipe(
    batch=8,
    sizes=(Size(frames=9, height=64, width=96),),
    model=ModelConfig(base="rooms", text=ROOMS_TEXT),
    phases=(Phase(stage=Autoencoder(), steps=1700, learning_rate=2e-3, cooldown=0.6),),
    adam=Adam(warmup_steps=50),
    reading=Reading(workers=0, keep=True),
    parallel=Parallel(micro_batch=8, activation_checkpointing="none"),
    checkpoints=Saving(every=500, keep=2),
    logging=Logging(every=20, validate_every=0, tensorboard=False, bar=False),
)
"""A video VAE for rooms, in ten minutes on one CPU core."""

ROOMS = TrainRecipe(
    batch=32,
    sizes=ROOMS_VAE.sizes,
    model=ModelConfig(
        base="rooms",
        decoder=SIZES["small"].changed(patch=1),
        text=ROOMS_TEXT,
        export_dtype="float16",
        sampling_steps=4,
        guidance=1.5,
    ),
    phases=(Phase(stage=Generator(image_dropout=0.0), steps=4150, learning_rate=1.6e-3, cooldown=0.5),),
    reading=Reading(workers=0),
    parallel=Parallel(micro_batch=32, activation_checkpointing="none"),
    checkpoints=Saving(every=500, keep=2),
    logging=Logging(every=50, validate_every=0, tensorboard=False, bar=False),
)
"""A generator of rooms, with the VAE of a `ROOMS_VAE` run."""

ROOMS_DECODER = ROOMS.changed(
    batch=4,
    phases=(Phase(stage=Decoder(), steps=1300, learning_rate=1e-3, cooldown=0.6),),
    parallel=Parallel(micro_batch=4, activation_checkpointing="none"),
)
"""The decoder of `ROOMS`. It learns from clean latents, so it can be trained beside the generator, in more and smaller steps."""

ROOMS_RENDERER = ROOMS.changed(
    batch=16,
    sizes=(Size(frames=17, height=128, width=192),),
    model=ROOMS.model.changed(renderer=True, detail=2, sampling_steps=1, guidance=1.0),
    phases=(Phase(stage=Rendering(latent_weight=2.0), steps=5000, learning_rate=1e-3, cooldown=0.6),),
    parallel=Parallel(micro_batch=4, activation_checkpointing="none"),
)
"""The renderer of `ROOMS`, behind the trained model that `model.base` names, whose transformer learns with it."""

ROOMS_ARMS = ROOMS.changed(
    batch=8,
    model=ROOMS.model.changed(decoder="small", renderer=True, sampling_steps=1, guidance=1.0),
    phases=(
        Phase(stage=Generator(image_dropout=0.0, least_time=0.5), steps=350, learning_rate=5e-4, cooldown=0.6),
        Phase(stage=Decoder(), steps=350, learning_rate=1e-3, cooldown=0.6),
        Phase(stage=Joint(image_dropout=0.0), steps=20, learning_rate=1e-4, cooldown=0.6),
        Phase(stage=Rendering(), steps=200, learning_rate=1e-3, cooldown=0.6),
    ),
    adam=Adam(warmup_steps=30),
    parallel=Parallel(micro_batch=8, precision="bfloat16", activation_checkpointing="none"),
)
"""All stages, for the arms of `evaluate ablate`: a quarter of an hour each on one core, from a model that knows video alone."""
