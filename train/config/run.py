"""The options of a training run: phases, optimizer, data loading, parallelism and logging, and the recipe that holds them all."""

from dataclasses import dataclass
from itertools import accumulate
from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from ...shared.config import Config
from ...shared.errors import InputError
from ...shared.old_names import OldOptions, below
from .. import OLD_RECIPE_OPTIONS
from .change import DATA, FIXED, FREE, LATER
from .change import Change as Change
from .inputs import Augmentations
from .model import Count, ModelConfig, Share, Size
from .stages import Rendering, Stage


class Phase(Config):
    """One stage for a number of optimizer steps."""

    stage: Annotated[Stage, LATER]
    steps: Annotated[Count, LATER]
    """The number of optimizer steps."""
    learning_rate: Annotated[float, Field(gt=0), LATER] = 2e-5
    """The learning rate after the warm-up."""
    cooldown: Annotated[Share, LATER] = 0.0
    """The fraction of the steps, at the end, in which the learning rate falls to zero."""
    optimizer: Annotated[Literal["adamw", "muon"], FIXED] = "adamw"
    """`muon` orthogonalizes the updates of matrices and convolution kernels. Models with random weights learn in fewer steps with
    it. It takes its other options from `adam`."""
    batch: Annotated[Count | None, FIXED] = None
    """The number of samples in an optimizer step of this phase. With null, it is the recipe's `batch`."""

    def cooling(self, step: int) -> float:
        """The factor of the cooldown on the learning rate, in this step of the phase (from 0)."""
        return min(1.0, (self.steps - step) / (self.cooldown * self.steps)) if self.cooldown else 1.0


@dataclass(frozen=True, kw_only=True)
class ScheduledPhase:
    """A phase with its place in a run, and with the batch sizes that apply to it."""

    options: Phase
    index: int
    steps: range
    """The steps of the run that belong to this phase, counted from 0."""
    batch: int
    micro_batch: int

    @property
    def stage(self) -> Stage:
        return self.options.stage

    def num_micro_batches(self, num_shares: int) -> int:
        """The number of micro-batches of each rank in one step, if the batch is divided into so many shares."""
        return self.batch // num_shares // self.micro_batch

    def num_samples_before(self, step: int) -> int:
        """The number of samples that this phase has used before a step of the run."""
        return self.batch * len(range(self.steps.start, min(step, self.steps.stop)))


class Adam(Config):
    """AdamW with the base model's settings. Every phase starts with a linear warm-up; then the rate is constant."""

    betas: tuple[Share, Share] = (0.9, 0.95)
    """The decay rates of the running means of the gradients and of their squares."""
    weight_decay: Annotated[float, Field(ge=0)] = 1e-4
    """The decay of all weights in each step, relative to the learning rate."""
    max_norm: Annotated[float, Field(gt=0)] = 1.0
    """Gradients are clipped to this norm."""
    warmup_steps: Annotated[int, Field(ge=0)] = 100
    """The number of steps until the full learning rate is reached."""
    skip_spikes: Annotated[float, Field(gt=1)] | None = None
    """Skip a step if its gradient norm is this many times the median of the last 64 steps of its phase. After 4 such steps in a
    row, the larger norm is accepted. With null, no step is skipped."""
    bits: Literal[8, 32] = 32
    """The precision of the optimizer's state. 8 takes a quarter of the memory, and needs the package torchao."""
    ema_decay: Share | None = None
    """The decay of an exponential moving average (EMA) of the weights, which is exported in their place. It is lower in the first
    steps of a phase, so that untrained weights do not dominate a short run. With null, there is no EMA."""


class Reading(Config):
    """How samples are read ahead."""

    workers: Annotated[int, Field(ge=0)] = 2
    """The number of decoding processes of each rank. With 0, the training process decodes."""
    threads: Count = 8
    """The number of threads with which each worker fetches bytes."""
    prefetch: Count = 2
    """The number of micro-batches that each worker decodes ahead."""
    ahead: Count = 8
    """The number of further micro-batches that each worker fetches ahead."""
    cache: str = ""
    """A local folder that caches what was fetched from a bucket. If it is empty, nothing is cached."""
    cache_gb: Annotated[float, Field(gt=0)] = 100.0
    """The size limit of `cache`. The least recently used files are deleted first."""
    memory_gb: Annotated[float, Field(ge=0)] = 0.0
    """The memory in which each decoding process caches resized samples, so that a clip is decoded once in a phase. It changes no
    sample. The decoder's stages also encode these samples only once. It is not used with a latent cache, or once the
    selection turns out to be larger."""
    max_corrupt: Share = 0.01
    """Training stops if more than this fraction of the clips that it drew is damaged. Up to 8 damaged clips do not stop it,
    unless they are most of the selection."""
    keep: bool = False
    """Keep every decoded sample in the memory of the training device. This suits small selections that are read many times. Only
    the first frames of a long clip are then used."""

    @model_validator(mode="after")
    def _one_memory(self) -> "Reading":
        if self.keep and self.workers:
            raise InputError(
                f"keep=true with workers={self.workers}: other processes cannot keep samples there; set workers=0"
            )
        return self


class Parallel(Config):
    """How ranks share the model, and the precision of its arithmetic."""

    mode: Literal["auto", "ddp", "fsdp"] = "auto"
    """With ddp, every rank holds the whole model; with fsdp, it is sharded over the ranks. auto chooses fsdp on GPUs and for
    several ranks. fsdp saves memory on a single GPU too; ddp is faster for small models."""
    micro_batch: Count = 1
    """The number of samples that a rank processes at once. Gradients are accumulated until its part of the batch is done."""
    offload: bool = False
    """Keep weights, gradients and optimizer state in host memory, and run the optimizer there. A GPU holds only the blocks that it
    is computing."""
    precision: Literal["auto", "bfloat16", "float32", "float8"] = "auto"
    """The precision of the computation; weights and gradients are always float32. auto is bfloat16 on GPUs. float8 is bfloat16 with
    8-bit matrix products in the transformer, and needs torchao and an H100 or newer GPU."""
    activation_checkpointing: Literal["none", "full", "selective"] = "selective"
    """What the backward pass recomputes: nothing (none), whole blocks (full), or blocks except for attention and the last product
    of the MLP (selective)."""
    compile: bool = False
    """Use torch.compile on the transformer's blocks. On an H200 this is 1.3 times as fast, after about 20 s of compiling for each
    size."""
    sequence_parallel: Count = 1
    """The number of ranks that share the tokens of one sample, for clips that are too long for one GPU. It must divide the number
    of attention heads."""

    @model_validator(mode="after")
    def _agree(self) -> "Parallel":
        if self.offload and self.mode == "ddp":
            raise InputError("offload=true with mode=ddp: replicas stay on their GPUs, set parallel.mode=fsdp")
        if self.sequence_parallel > 1 and self.compile:
            raise InputError(
                f"sequence_parallel={self.sequence_parallel} with compile=true was never tried: set parallel.compile=false"
            )
        return self


class Saving(Config):
    """How often checkpoints are saved, and how many are kept."""

    every: Count = 500
    """The number of steps between checkpoints."""
    keep: Count = 3
    """The number of checkpoints that are kept; older ones are deleted, except for the last healthy one, and the last
    before each divergence."""


class Logging(Config):
    """What is measured, and how often."""

    every: Count = 10
    """The number of steps between lines of metrics.jsonl."""
    validate_every: Annotated[int, Field(ge=0)] = 500
    """The number of steps between evaluations on the validation split, which use fixed timesteps and noise; 0 turns them off."""
    num_validation: Count = 16
    """The number of validation samples."""
    sample_every: Annotated[int, Field(ge=0)] = 0
    """The number of steps between generated clips in RUN/samples. With 0, clips are generated only at checkpoints, and only if
    `validation.prompts` is set."""
    tensorboard: bool = True
    """Log to TensorBoard, if it is installed."""
    wandb: str = ""
    """The Weights & Biases project to log to. If it is empty, W&B is not used."""
    bar: bool = True
    """Show a progress bar; without a terminal, print it once a minute."""


class Validating(Config):
    """Videos that are generated during training, with the weights that would be exported."""

    prompts: str = ""
    """A table with the columns `image` and `prompt`, and those of conditions. A video is generated from each row at every
    checkpoint, or every `logging.sample_every` steps, and RUN/samples/index.html shows them."""


class TrainRecipe(Config):
    """One training run, from the selection to the exported model."""

    seed: Annotated[int, FIXED] = 0
    """The seed of the order of samples and of all noise."""
    batch: Annotated[Count, FIXED] = 8
    """The number of samples in an optimizer step, over all ranks."""
    sizes: Annotated[tuple[Size, ...], FIXED] = (
        Size(frames=17, height=720, width=480),
        Size(frames=17),
        Size(height=720, width=480),
        Size(),
    )
    """The sizes of training samples. A clip gets the size with the nearest aspect ratio, and among those the one with the most
    frames. All samples of a step have one size. `generate` chooses a size for its image in the same way."""
    mixture: Annotated[dict[str, Annotated[float, Field(gt=0)]] | None, DATA] = None
    """The share of each dataset, or of each of several OUTs by the name of its folder. With null, it is the sum of the weights that
    `curate` gave its clips."""
    unlabeled: Annotated[bool, DATA] = False
    """Train on plain WebDataset tars of videos and captions, without labels, instead of a selection."""
    splits: Annotated[tuple[Literal["train", "validation", "test"], ...], DATA] = ("train",)
    """The splits of the selection that are trained on."""
    partial_clips: Annotated[bool, LATER] = False
    """Also train on clips that `curate` did not keep only because some of their labels are in doubt. Those labels get no loss."""
    motion_words: Annotated[Share, LATER] = 0.0
    """The probability that a sample's caption is followed by its camera motion and object motion in words, such as "Camera: truck
    left, slow, steady. Objects: dog moves left." A prompt can then ask for them."""
    augmentations: Annotated[Augmentations, LATER] = Augmentations()
    model: Annotated[ModelConfig, FIXED] = ModelConfig()
    phases: Annotated[tuple[Phase, ...], LATER]
    adam: Annotated[Adam, LATER] = Adam()
    divergence: Annotated[float, Field(gt=1), FREE] = 3.0
    """A run has diverged if the loss of its last 16 steps is this many times the lowest mean of 64 steps of its stage, or its
    gradient norm 30 times as far above the median."""
    reading: Annotated[Reading, FREE] = Reading()
    parallel: Annotated[Parallel, FREE] = Parallel()
    checkpoints: Annotated[Saving, FREE] = Saving()
    logging: Annotated[Logging, FREE] = Logging()
    validation: Annotated[Validating, FREE] = Validating()
    latent_cache: Annotated[str, FREE] = ""
    """A folder that caches latents, so that each window of a clip is encoded only once. It is best shared by all machines. A
    relative path is below RUN. If it is empty, nothing is cached."""
    latent_cache_gb: Annotated[float, Field(gt=0), FREE] = 1000.0
    """The size limit of the latent cache. Once it is full, further windows are encoded every time. A window of 49x480x720 takes
    0.01 GB."""
    preflight: Annotated[bool, FREE] = True
    """Before the first step, try one sample of every source and size, one step of every phase, and one checkpoint."""
    shards_elsewhere: Annotated[bool, FREE] = False
    """Allow a selection to name shards outside OUT, as those of `sweep` do. Use this only for selections that you made yourself."""
    allow_other_selection: Annotated[bool, FREE] = False
    """Resume although the selection or the mixture is not the one that the checkpoint was trained on."""

    old_options: ClassVar[OldOptions] = {**below("model", ModelConfig.old_options), **OLD_RECIPE_OPTIONS}

    @model_validator(mode="after")
    def _whole(self) -> "TrainRecipe":
        if not self.phases or not self.sizes:
            raise InputError("expected at least one phase and one size")
        if len({str(size) for size in self.sizes}) < len(self.sizes):
            raise InputError(f"sizes {', '.join(map(str, self.sizes))}: a size is listed twice")
        if self.model.detail > 1 and not all(isinstance(phase.stage, Rendering) for phase in self.phases):
            raise InputError(
                f"model.detail={self.model.detail}: only the stage `renderer` trains at that size; train the others first, with 1"
            )
        if any(phase.optimizer == "muon" for phase in self.phases) and (self.adam.bits == 8 or self.parallel.offload):
            raise InputError("optimizer=muon works neither with adam.bits=8 nor with parallel.offload: use adamw")
        return self

    @property
    def schedule(self) -> tuple[ScheduledPhase, ...]:
        """The phases in their order, each with its steps and its batch sizes."""
        ends = accumulate(phase.steps for phase in self.phases)
        return tuple(
            ScheduledPhase(
                options=phase,
                index=index,
                steps=range(end - phase.steps, end),
                batch=phase.batch or self.batch,
                micro_batch=min(self.parallel.micro_batch, phase.batch or self.batch),
            )
            for index, (phase, end) in enumerate(zip(self.phases, ends))
        )

    def phase_at(self, step: int) -> ScheduledPhase:
        """The phase to which a step belongs. Steps are counted from 0."""
        for phase in self.schedule:
            if step < phase.steps.stop:
                return phase
        raise InputError(f"step {step}: the run has {self.num_steps}")

    @property
    def largest_micro_batch(self) -> int:
        return max(phase.micro_batch for phase in self.schedule)

    def num_samples(self, num_steps: int) -> int:
        """The number of samples in the first steps of the run."""
        return sum(phase.num_samples_before(num_steps) for phase in self.schedule)

    @property
    def clip_sizes(self) -> tuple[Size, ...]:
        """The sizes of generated clips."""
        factor = self.model.upscale
        return tuple(
            Size(frames=(size.frames - 1) * factor + 1, height=size.height * factor, width=size.width * factor)
            for size in self.sizes
        )

    @property
    def num_steps(self) -> int:
        return sum(phase.steps for phase in self.phases)
