"""Recipes that start from random weights: three sizes for any data, the included model, and studies on rooms."""

from functools import partial
from typing import Any

from ..config import (
    SIZES,
    Adam,
    Autoencoder,
    BranchFlowTerm,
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
    PointsTerm,
    Reading,
    Regularizing,
    Rendering,
    Saving,
    SceneFlowTerm,
    SceneTerm,
    Size,
    TextConfig,
    TrainRecipe,
)
from ..config.inputs import Augmentations, Conditions
from ..config.model import SHIPPED as SHIPPED_FOLDER
from ..inputs.camera.condition import Camera
from ..inputs.mirror import Mirror

TINY = TrainRecipe(
    batch=2,
    sizes=(Size(frames=9, height=64, width=96),),
    phases=(
        Phase(stage=Generator(), steps=20, learning_rate=1e-3),
        Phase(stage=Decoder(), steps=20, learning_rate=1e-3),
        Phase(stage=Joint(), steps=10, learning_rate=3e-4),
    ),
    adam=Adam(warmup_steps=5),
    reading=Reading(workers=0, memory_gb=2),
    parallel=Parallel(activation_checkpointing="none"),
    checkpoints=Saving(every=25, keep=2),
    logging=Logging(every=1, validate_every=0, tensorboard=False),
)
"""A quick test on a CPU: 50 steps of tiny networks with random weights. It checks your data and setup, and learns
nothing."""

_SMALL_MOTION = Decoding(
    cameras=CamerasTerm(weight=300.0, huber_delta=0.02),
    mask=MaskTerm(weight=10.0),
    scene_flow=SceneFlowTerm(weight=30.0),
    flow=BranchFlowTerm(weight=2.0),
)
"""Loss weights that stress motion.

It is small, so with the paper's weights a short run learns only depth and points.
"""

DECODER = TINY.changed(
    partial_clips=True,
    model=ModelConfig(
        decoder=SIZES["tiny"].changed(
            width=64, features=32, levels=(32, 32, 32, 32), head_features=16, motion_branch=32
        )
    ),
    phases=(
        Phase(stage=Decoder(decoding=_SMALL_MOTION), steps=320, learning_rate=4e-3, cooldown=0.5, optimizer="muon"),
    ),
    parallel=Parallel(micro_batch=2, activation_checkpointing="none"),
    checkpoints=Saving(every=200, keep=1),
    logging=Logging(every=10, validate_every=0, tensorboard=False),
)
"""Fits a tiny decoder to a few clips on a CPU, to show that their labels can be learned. The model cannot generate
videos."""

_WITH_FLOW = Decoder(decoding=Decoding(flow=BranchFlowTerm()))
_WHOLE_CAPTIONS = TextConfig(kind="bytes", length=160, dtype="float32")
"""A byte encoder with room for the longest caption of a synthetic room or world."""

SMALL = TrainRecipe(
    batch=2,
    sizes=(Size(frames=9, height=64, width=96),),
    model=ModelConfig(base="small", text=_WHOLE_CAPTIONS, decoder=SIZES["small"].changed(motion_branch=64)),
    phases=(
        Phase(stage=Generator(), steps=700, learning_rate=1e-3),
        Phase(stage=_WITH_FLOW, steps=1000, learning_rate=1e-3),
        Phase(stage=Joint(), steps=250, learning_rate=3e-4),
    ),
    adam=Adam(warmup_steps=20),
    reading=Reading(workers=0, memory_gb=2),
    parallel=Parallel(micro_batch=2, activation_checkpointing="none"),
    checkpoints=Saving(every=250, keep=1),
    logging=Logging(every=50, validate_every=0, tensorboard=False),
)
"""Trains small networks from random weights on a CPU. It is for comparing training options, and too small for useful
videos."""

MEDIUM = TrainRecipe(
    batch=16,
    sizes=(Size(frames=17, height=96, width=144),),
    model=ModelConfig(base="medium", text=_WHOLE_CAPTIONS, decoder=SIZES["medium"].changed(motion_branch=96)),
    phases=(
        Phase(stage=Generator(), steps=1500, learning_rate=4e-4),
        Phase(stage=_WITH_FLOW, steps=1500, learning_rate=4e-4),
        Phase(stage=Joint(), steps=400, learning_rate=1e-4),
    ),
    adam=Adam(warmup_steps=50),
    reading=Reading(workers=0, memory_gb=8),
    parallel=Parallel(mode="ddp", micro_batch=16, activation_checkpointing="none"),
    checkpoints=Saving(every=1000, keep=1),
    logging=Logging(every=20, validate_every=0, tensorboard=False, bar=False),
)
"""Trains medium-sized networks from random weights on one GPU, with a few hundred clips."""

ROOMS_TEXT = TextConfig(length=16, width=160, skipped=("a", "an", "the", "to", "and"), dtype="float32")

_LABELS = Decoding(
    points=PointsTerm(weight=0.3),
    cameras=CamerasTerm(weight=10.0, huber_delta=0.05),
    mask=MaskTerm(weight=3.0),
    scene_flow=SceneFlowTerm(foreground=9.0),
)
"""The included decoder's losses. Warping needs exact cameras and masks, so the cameras' Huber loss is narrow."""
_ONE_STEP: dict[str, Any] = {"caption_dropout": 0.0, "image_dropout": 0.0, "least_time": 1.0, "foreground": 4.0}
"""Options for a model that samples in one step from pure noise, since image and caption determine a room's clip.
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
"""Trains the included demonstration model from random weights on synthetic rooms: first its VAE, then the paper's
stages."""

_READ_MOTION = Decoding(
    depth=SceneTerm(weight=2.0),
    points=None,
    cameras=CamerasTerm(weight=60.0, huber_delta=0.05),
    mask=MaskTerm(weight=3.0),
    scene_flow=SceneFlowTerm(weight=12.0),
    flow=BranchFlowTerm(weight=2.0),
)
"""The losses of a motion branch. Its points are its depth, unprojected."""

SHIPPED_MOTION = TrainRecipe(
    batch=16,
    sizes=SHIPPED.sizes,
    mixture={"worlds": 0.82, "tours": 0.09, "rooms": 0.09},
    augmentations=Augmentations(mirror=Mirror()),
    model=SHIPPED.model.changed(
        base=str(SHIPPED_FOLDER / "model"), vae="", decoder=SHIPPED.model.decoder_config.changed(motion_branch=96)
    ),
    phases=(
        _muon(stage=Decoder(decoding=_READ_MOTION, trains="motion_branch"), steps=2600, learning_rate=5e-3),
        _muon(stage=Decoder(decoding=_READ_MOTION, trains="motion_blend"), steps=150, learning_rate=2e-2, batch=8),
    ),
    adam=SHIPPED.adam,
    reading=Reading(workers=0, threads=1, memory_gb=14),
    parallel=SHIPPED.parallel,
    checkpoints=Saving(every=250, keep=2),
    logging=Logging(every=50, validate_every=0, tensorboard=False),
)
"""Adds a network for camera and object motion to the included model's decoder, and trains only that on synthetic
clips."""

SHIPPED_CAMERA = TrainRecipe(
    batch=24,
    sizes=SHIPPED.sizes,
    mixture={"rooms": 1, "tours": 2},
    augmentations=Augmentations(mirror=Mirror()),
    model=ModelConfig(
        base=str(SHIPPED_FOLDER / "model"),
        export_dtype="float16",
        # Without its path, the model would learn from a tour that a camera moves at random unless the caption names it.
        conditions=Conditions(camera=Camera(dropout=0.0, dropout_with_words=0.9)),
    ),
    phases=(_muon(stage=Generator(**_ONE_STEP), steps=600, learning_rate=2.5e-3),),
    adam=SHIPPED.adam,
    reading=SHIPPED.reading,
    parallel=SHIPPED.parallel.changed(micro_batch=12),
    checkpoints=SHIPPED.checkpoints,
    logging=SHIPPED.logging,
    latent_cache="latents",
)
"""Trains the transformer of the included model to follow camera paths, on synthetic clips."""

ROOMS_VAE = TrainRecipe(
    batch=8,
    sizes=(Size(frames=9, height=64, width=96),),
    model=ModelConfig(base="rooms", text=ROOMS_TEXT),
    phases=(Phase(stage=Autoencoder(), steps=1700, learning_rate=2e-3, cooldown=0.6),),
    adam=Adam(warmup_steps=50),
    reading=Reading(workers=0, memory_gb=8),
    parallel=Parallel(micro_batch=8, activation_checkpointing="none"),
    checkpoints=Saving(every=500, keep=2),
    logging=Logging(every=20, validate_every=0, tensorboard=False, bar=False),
)
"""Trains a small video VAE on synthetic rooms, on one CPU core."""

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
"""Trains a small transformer that generates synthetic rooms. Set `model.vae` to a model of the recipe `rooms-vae`."""

ROOMS_DECODER = ROOMS.changed(
    batch=4,
    phases=(Phase(stage=Decoder(), steps=1300, learning_rate=1e-3, cooldown=0.6),),
    parallel=Parallel(micro_batch=4, activation_checkpointing="none"),
)
"""Trains the decoder for the recipe `rooms`. It does not need the transformer, so both recipes can run at the same
time."""

ROOMS_RENDERER = ROOMS.changed(
    batch=16,
    sizes=(Size(frames=17, height=128, width=192),),
    model=ROOMS.model.changed(renderer=True, detail=2, sampling_steps=1, guidance=1.0),
    phases=(Phase(stage=Rendering(latent_weight=2.0), steps=5000, learning_rate=1e-3, cooldown=0.6),),
    parallel=Parallel(micro_batch=4, activation_checkpointing="none"),
)
"""Adds a learned renderer, which sharpens videos, to a model of the recipe `rooms`. Set `model.base` to that model."""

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
"""Trains every stage briefly on synthetic rooms, for `evaluate ablate`. Set `model.base` to a model without
geometry."""

BY_NAME = {
    "tiny": TINY,
    "decoder": DECODER,
    "small": SMALL,
    "medium": MEDIUM,
    "shipped": SHIPPED,
    "shipped-motion": SHIPPED_MOTION,
    "shipped-camera": SHIPPED_CAMERA,
    "rooms-vae": ROOMS_VAE,
    "rooms": ROOMS,
    "rooms-decoder": ROOMS_DECODER,
    "rooms-renderer": ROOMS_RENDERER,
    "rooms-arms": ROOMS_ARMS,
}
