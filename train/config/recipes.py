"""The built-in recipes: four sizes of training on any data, and the model in `train/weights`."""

from functools import partial
from typing import Any

from train.config import (
    PAPER_MODEL,
    SIZES,
    Adam,
    Autoencoder,
    CamerasTerm,
    Decoder,
    Decoding,
    DepthConsistencyTerm,
    Generator,
    Joint,
    Logging,
    MaskTerm,
    ModelConfig,
    Parallel,
    Phase,
    Reading,
    Regularizing,
    Saving,
    SceneTerm,
    Size,
    TextConfig,
    TrainRecipe,
)

TINY = TrainRecipe(
    batch=2,
    sizes=(Size(frames=9, height=64, width=96),),
    splits=("train", "validation", "test"),
    phases=(
        Phase(stage=Generator(), steps=20, learning_rate=1e-3),
        Phase(stage=Decoder(), steps=20, learning_rate=1e-3),
        Phase(stage=Joint(), steps=10, learning_rate=3e-4),
    ),
    adam=Adam(warmup_steps=5),
    reading=Reading(workers=0),
    parallel=Parallel(activation_checkpointing="none"),
    checkpoints=Saving(every=25, keep=2),
    logging=Logging(every=1, validate_every=0, tensorboard=False),
)
"""Every stage in a minute or two on a laptop's CPU, from random weights. It shows that all parts work, and learns nothing."""

SMALL = TrainRecipe(
    batch=2,
    sizes=(Size(frames=9, height=64, width=96),),
    model=ModelConfig(base="small", decoder="small"),
    phases=(
        Phase(stage=Generator(), steps=700, learning_rate=1e-3),
        Phase(stage=Decoder(), steps=1000, learning_rate=1e-3),
        Phase(stage=Joint(), steps=250, learning_rate=3e-4),
    ),
    adam=Adam(warmup_steps=20),
    reading=Reading(workers=0),
    parallel=Parallel(micro_batch=2, activation_checkpointing="none"),
    checkpoints=Saving(every=250, keep=1),
    logging=Logging(every=50, validate_every=0, tensorboard=False),
)
"""Small models that do learn from random weights, in minutes on a CPU: to compare ways of training, not to generate clips."""

MEDIUM = TrainRecipe(
    batch=16,
    sizes=(Size(frames=17, height=96, width=144),),
    model=ModelConfig(base="medium", decoder="medium"),
    phases=(
        Phase(stage=Generator(), steps=1500, learning_rate=4e-4),
        Phase(stage=Decoder(), steps=1500, learning_rate=4e-4),
        Phase(stage=Joint(), steps=400, learning_rate=1e-4),
    ),
    adam=Adam(warmup_steps=50),
    reading=Reading(workers=0, keep=True),
    parallel=Parallel(mode="ddp", micro_batch=16, activation_checkpointing="none"),
    checkpoints=Saving(every=1000, keep=1),
    logging=Logging(every=20, validate_every=0, tensorboard=False, bar=False),
)
"""Like `SMALL`, for one GPU and a few hundred clips that fit in its memory: a minute or two for each stage."""

PAPER = TrainRecipe(
    model=PAPER_MODEL,
    phases=(
        Phase(stage=Generator(), steps=20_000),
        Phase(stage=Decoder(), steps=100_000, learning_rate=1e-4),
        Phase(stage=Joint(), steps=10_000),
    ),
    parallel=Parallel(compile=True),
    latent_cache="latents",
    partial_clips=True,
)
"""The paper's training: eight GPUs, batch 8, 49x480x720."""

ROOMS_TEXT = TextConfig(length=16, width=160, skipped=("a", "an", "the", "to", "and"), dtype="float32")

_LABELS = Decoding(
    points=SceneTerm(weight=0.3), cameras=CamerasTerm(weight=10.0, huber_delta=0.05), mask=MaskTerm(weight=3.0)
)
"""Warping needs exact cameras and masks, and no pointmaps. The narrow Huber loss keeps small camera errors from being ignored."""
_ONE_STEP: dict[str, Any] = {"caption_dropout": 0.0, "image_dropout": 0.0, "least_time": 1.0, "foreground": 4.0}
"""Image and caption determine a room's clip, so the model is sampled in one step from pure noise, and learns only that step.
Warping sharpens the video, so the transformer's few weights are better spent on the geometry of objects."""
_muon = partial(Phase, optimizer="muon", cooldown=0.7)

SHIPPED = TrainRecipe(
    batch=32,
    sizes=(Size(frames=9, height=64, width=96),),
    model=ModelConfig(
        base="rooms2",
        vae="dct",
        decoder=SIZES["small"].changed(patch=1, depth=4, taps=(0, 1, 2, 3), features=32),
        warp=True,
        upscale=2,
        object_paths="flow",
        text=ROOMS_TEXT,
        export_dtype="float16",
        sampling_steps=1,
        guidance=1.0,
    ),
    phases=(
        _muon(stage=Autoencoder(geometry_share=0.5), steps=900, learning_rate=3e-3, batch=4),
        _muon(stage=Decoder(decoding=_LABELS), steps=1800, learning_rate=4e-3, batch=4),
        _muon(stage=Generator(**_ONE_STEP), steps=3400, learning_rate=5e-3),
        _muon(
            stage=Joint(
                **_ONE_STEP,
                decoding=_LABELS,
                regularizing=Regularizing(depth_consistency=DepthConsistencyTerm(num_random_pairs=1)),
                dpt_weight=0.5,
                weigh_by_signal=False,
            ),
            steps=650,
            learning_rate=1.5e-3,
            batch=16,
        ),
    ),
    adam=Adam(warmup_steps=20, weight_decay=0.04),
    reading=Reading(workers=0, threads=1),
    parallel=Parallel(micro_batch=16, activation_checkpointing="none"),
    checkpoints=Saving(every=100, keep=2),
    logging=Logging(every=25, validate_every=0, tensorboard=False),
    latent_cache="latents",
)
"""The model that ships, from random weights: its VAE, then the paper's three stages. It takes 2.5 hours on one CPU core, in
bfloat16."""
