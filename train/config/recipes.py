"""Recipes that fine-tune a published video model.

Those that start from random weights are in `train.experiments.recipes`.
"""

from . import PAPER_MODEL, Decoder, Generator, Joint, Parallel, Phase, Size, TextConfig, TrainRecipe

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
"""Fine-tunes CogVideoX-5B-I2V in the paper's three phases: on eight GPUs, with batches of 8 samples of up to 49 frames
at 480x720."""


def _sizes(height: int, width: int, *, frames: tuple[int, ...]) -> tuple[Size, ...]:
    """Returns a landscape size and a portrait size for each number of frames."""
    shapes = (height, width), (width, height)
    return tuple(Size(frames=count, height=rows, width=columns) for rows, columns in shapes for count in frames)


_WAN_LEARNING_RATE = 1e-5
"""The rate of full fine-tuning in DiffSynth-Studio (its examples/wanvideo/model_training/full)."""

WAN_2_1 = PAPER.changed(
    model=PAPER_MODEL.changed(
        base="Wan-AI/Wan2.1-I2V-14B-480P-Diffusers", text=TextConfig(length=512), sampling_steps=40
    ),
    sizes=_sizes(480, 832, frames=(81, 49, 17)) + _sizes(480, 720, frames=(49, 17)),
    phases=tuple(
        phase if isinstance(phase.stage, Decoder) else phase.changed(learning_rate=_WAN_LEARNING_RATE)
        for phase in PAPER.phases
    ),
    parallel=Parallel(activation_checkpointing="full"),
)
"""Fine-tunes Wan 2.1 I2V-14B in the paper's three phases, on clips of up to 81 frames at 480x832."""

WAN_2_2 = WAN_2_1.changed(
    model=WAN_2_1.model.changed(base="Wan-AI/Wan2.2-TI2V-5B-Diffusers", sampling_steps=50),
    sizes=(
        *_sizes(704, 1280, frames=(121, 49, 17)),
        *_sizes(480, 832, frames=(49, 17)),
        *_sizes(480, 704, frames=(49, 17)),  # for clips of 480x720, because sides must be multiples of 32
    ),
)
"""Fine-tunes Wan 2.2 TI2V-5B in the paper's three phases, on clips of up to 121 frames at 704x1280."""

BY_NAME = {"paper": PAPER, "wan-2.1": WAN_2_1, "wan-2.2": WAN_2_2}
