"""The training recipe and its sections: phases, optimizer, data loading, parallelism and logging."""

from dataclasses import dataclass
from itertools import accumulate
from typing import Annotated, Literal

from pydantic import Field, model_validator

from ...shared.config import Config
from ...shared.errors import InputError
from .change import DATA, FIXED, FREE, LATER
from .change import Change as Change
from .inputs import Augmentations
from .model import Count, ModelConfig, Share, Size
from .stages import Stage


class Phase(Config):
    """One part of a training run: a stage, which says what is trained, and a number of steps."""

    stage: Annotated[Stage, LATER]
    """What this phase trains, and with which losses. Choose it by `kind`; the paper uses `generator`, `decoder` and
    `joint`."""
    steps: Annotated[Count, LATER]
    """The number of optimizer steps in this phase."""
    learning_rate: Annotated[float, Field(gt=0), LATER] = 2e-5
    """The learning rate after the warm-up."""
    cooldown: Annotated[Share, LATER] = 0.0
    """The fraction of this phase's steps, at its end, in which the learning rate falls linearly to zero. With 0, it
    stays constant."""
    optimizer: Annotated[Literal["adamw", "muon"], FIXED] = "adamw"
    """The optimizer of this phase. `muon` uses Muon for the hidden layers and AdamW for the rest, which needs fewer
    steps for a model with random weights. Both read their settings from the section `adam`."""
    batch: Annotated[Count | None, FIXED] = None
    """The number of samples in an optimizer step of this phase. With null, it is the recipe's `batch`."""

    def cooling(self, step: int) -> float:
        """Returns the cooldown's factor on the learning rate at a step of this phase, counted from 0."""
        return min(1.0, (self.steps - step) / (self.cooldown * self.steps)) if self.cooldown else 1.0


@dataclass(frozen=True, kw_only=True)
class ScheduledPhase:
    """A training phase, together with the range of steps that it covers in the run and with its batch sizes."""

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
        """Returns each rank's number of gradient accumulation steps. `num_shares` is the data-parallel size."""
        return self.batch // num_shares // self.micro_batch

    def num_samples_before(self, step: int) -> int:
        """Counts the samples that this phase has used before a step of the run."""
        return self.batch * len(range(self.steps.start, min(step, self.steps.stop)))


class Adam(Config):
    """The settings of the optimizer. Every phase starts with a new optimizer and a linear warm-up of the learning
    rate."""

    betas: tuple[Share, Share] = (0.9, 0.95)
    """The decay rates of the running means of the gradients and of their squares."""
    weight_decay: Annotated[float, Field(ge=0)] = 1e-4
    """AdamW's weight decay. It applies to all trained weights, and 0 turns it off."""
    max_norm: Annotated[float, Field(gt=0)] = 1.0
    """Gradients are clipped to this norm."""
    warmup_steps: Annotated[int, Field(ge=0)] = 100
    """The number of steps, at the start of each phase, in which the learning rate rises to its full value. 0 means no
    warm-up."""
    skip_spikes: Annotated[float, Field(gt=1)] | None = None
    """Skip a step if its gradient norm is this many times the median of the last 64 steps of its phase. After 4 such
    steps in a row, the larger norm is accepted. With null, no step is skipped."""
    bits: Literal[8, 32] = 32
    """The number of bits of each value in the optimizer's state. 8 takes a quarter of the memory of 32, and needs the
    package torchao."""
    ema_decay: Share | None = None
    """The decay of an exponential moving average (EMA) of the weights, such as 0.999. The exported model then has the
    averaged weights. The decay is lower in the first steps of each phase. With null, there is no EMA."""


class Reading(Config):
    """The settings of the data loader."""

    workers: Annotated[int, Field(ge=0)] | None = None
    """The number of data loader processes for each GPU. With 0, the training process decodes the clips itself. With
    null, they get three quarters of the machine's cores, up to 16 for each GPU, as far as the main memory and the
    shared memory allow."""
    threads: Count = 8
    """The number of threads with which each data loader process reads from the disk or the bucket."""
    prefetch: Count = 2
    """The number of micro-batches that each data loader process decodes in advance."""
    ahead: Count = 8
    """The number of micro-batches whose bytes each data loader process reads in advance, before it decodes them.
    Raise it for a bucket with a high latency."""
    cache: str = ""
    """A local folder that caches the clips that are read from a bucket. With an empty value, nothing is cached."""
    cache_gb: Annotated[float, Field(gt=0)] = 100.0
    """The size limit of the folder `reading.cache`, in GiB. The least recently used clips are deleted first."""
    memory_gb: Annotated[float, Field(ge=0)] = 0.0
    """The RAM, in GiB, in which each data loader process keeps decoded samples for later epochs. It speeds up
    training on a small dataset, and 0 turns it off. It has no effect with `latent_cache`, or if the samples do not
    fit."""
    max_corrupt: Share = 0.01
    """Training stops if more than this fraction of the sampled clips are unreadable. Up to 8 unreadable clips are
    always tolerated, unless they are most of the dataset."""
    keep: bool = False
    """Keep all decoded samples in the memory of the training device, which suits a small dataset with many epochs.
    A long clip gives a sample for every fourth frame. It requires that `reading.workers` is 0 or null."""

    @model_validator(mode="after")
    def _check_keep(self) -> "Reading":
        """Raises InputError if samples are to be kept on the training device, but loaded by worker processes."""
        if self.keep and self.workers:
            raise InputError(
                f"keep=true with workers={self.workers} cannot work, because only the training process can keep "
                "samples on its device. In the section `reading`, set workers=0."
            )
        return self


class Parallel(Config):
    """How the model is distributed over GPUs, and in which precision it computes. A rank is one training process with
    one GPU."""

    mode: Literal["auto", "ddp", "fsdp", "hybrid"] = "auto"
    """With `ddp`, every GPU holds the whole model, which is faster for small models. With `fsdp`, the model is
    sharded over all GPUs, which needs the least memory. With `hybrid`, it is sharded within each machine, and the
    machines exchange only gradients. `auto` chooses `hybrid` on several machines if that fits into GPU memory and
    `offload` is off. Otherwise it chooses `fsdp`, except for a single process on a CPU."""
    gradient_precision: Literal["float32", "bfloat16"] = "float32"
    """The precision in which the GPUs exchange and sum their gradients. bfloat16 halves the bytes of that exchange,
    but rounds each sum by up to 0.4%. The optimizer works in float32 either way."""
    micro_batch: Count = 1
    """The number of samples that each GPU processes at once. Gradients are accumulated until the GPU's share of
    `batch` is done."""
    offload: bool = False
    """Keep weights, gradients and optimizer state in host memory, and run the optimizer there. A GPU holds only the
    blocks that it is computing, and with `mode=hybrid` also its share of the gradients."""
    precision: Literal["auto", "bfloat16", "float32", "float8"] = "auto"
    """The precision of the computation; the trained weights are always float32. auto is bfloat16 on GPUs of compute
    capability 8 or higher, and otherwise float32. float8 is bfloat16 with 8-bit matrix products in the transformer, and
    needs torchao and an H100 or newer GPU."""
    activation_checkpointing: Literal["none", "full", "selective"] = "selective"
    """How much the backward pass recomputes to save memory. `none` is fastest. `full` recomputes whole blocks, and
    needs the least memory. `selective` recomputes everything but attention and the last matrix product of each MLP."""
    compile: bool = False
    """Use torch.compile on the transformer's blocks. Steps get faster on a GPU, but the first step at each sample
    size takes longer."""
    sequence_parallel: Count = 1
    """The number of ranks that share the tokens of one sample, for clips that are too long for one GPU. It must divide
    the number of attention heads."""

    @model_validator(mode="after")
    def _check_combinations(self) -> "Parallel":
        """Raises InputError for CPU offloading with DDP, and for sequence parallelism with torch.compile."""
        if self.offload and self.mode == "ddp":
            raise InputError(
                "offload=true with mode=ddp cannot work, because only FSDP offloads weights. Set parallel.mode=fsdp."
            )
        if self.sequence_parallel > 1 and self.compile:
            raise InputError(
                f"sequence_parallel={self.sequence_parallel} with compile=true is not supported: "
                "set parallel.compile=false"
            )
        return self


class Saving(Config):
    """How often checkpoints are saved, and how many are kept."""

    every: Count = 500
    """The number of steps between checkpoints. A checkpoint is also saved at the end of each phase, and when training
    is stopped."""
    keep: Count = 3
    """The number of newest checkpoints that are kept. If training diverges, the last checkpoint before that is kept
    as well."""


class Logging(Config):
    """How often losses are logged, and where they are shown."""

    every: Count = 10
    """The number of steps between entries in the run folder's metrics.jsonl. Each entry has the mean losses of those
    steps."""
    validate_every: Annotated[int, Field(ge=0)] = 500
    """The number of steps between evaluations on the validation split, which use fixed timesteps and noise; 0 turns
    them off."""
    num_validation: Count = 16
    """The number of samples in each evaluation on the validation split."""
    sample_every: Annotated[int, Field(ge=0)] = 0
    """The number of steps between preview videos, which are written to `samples` in the run folder. With 0, previews
    are generated every `checkpoints.every` steps if `validation.prompts` is set, and otherwise never."""
    tensorboard: bool = True
    """Log to TensorBoard, if it is installed."""
    wandb: str = ""
    """The Weights & Biases project to log to. If it is empty, W&B is not used."""
    bar: bool = True
    """Show the progress: as a bar on a terminal, and as occasional plain lines in a log."""


class Validating(Config):
    """The preview videos that are generated during training."""

    prompts: str = ""
    """The path of a table, such as a CSV file, with the columns `image` and `prompt`. Training generates a preview
    video from each row at regular intervals (see `logging.sample_every`). `samples/index.html` in the run folder
    shows them."""


def upscale_size(size: Size, factor: int) -> Size:
    """Returns the size of the clips that a model with `upscale` set to `factor` generates from a training size."""
    return Size(frames=(size.frames - 1) * factor + 1, height=size.height * factor, width=size.width * factor)


class TrainRecipe(Config):
    """The options of a training run."""

    seed: Annotated[int, FIXED] = 0
    """The random seed for the order of the samples and for the diffusion noise."""
    batch: Annotated[Count, FIXED] = 8
    """The global batch size: the number of samples in one optimizer step, over all GPUs."""
    sizes: Annotated[tuple[Size, ...], FIXED] = (
        Size(frames=17, height=720, width=480),
        Size(frames=17),
        Size(height=720, width=480),
        Size(),
    )
    """The sizes of the training samples, each with a number of frames, a height and a width. A clip can use only the
    sizes for which it has enough frames. Among those, it is resized and cropped to the size with the nearest aspect
    ratio. If several are equally near, it gets the size with the most frames, and then the nearest resolution.
    All samples of a step have the same size."""
    mixture: Annotated[dict[str, Annotated[float, Field(gt=0)]] | None, DATA] = None
    """The relative share of the samples that comes from each dataset, such as `{real: 1, rooms: 3}`. A key is the
    name of a dataset folder, or of a dataset inside one. With null, all clips are sampled by the weights that
    `curate` gave them."""
    unlabeled: Annotated[bool, DATA] = False
    """Train on a folder of plain WebDataset tars with videos and captions, instead of a dataset that worldreel has
    labeled. Only the RGB video is then learned."""
    splits: Annotated[tuple[Literal["train", "validation", "test"], ...], DATA] = ("train",)
    """The splits of the dataset that are used for training. If you add `validation` or `test`, those clips can no
    longer measure the model, and `train` warns about that."""
    partial_clips: Annotated[bool, LATER] = False
    """Also train on the frames of partly usable clips in which a label failed a check of `curate`. The losses ignore
    the labels that failed."""
    motion_words: Annotated[Share, LATER] = 0.0
    """The probability that a sample's caption is followed by its camera motion and object motion in words, such as
    "Camera: truck left, slow, steady. Objects: dog moves left." A prompt can then ask for them."""
    augmentations: Annotated[Augmentations, LATER] = Augmentations()
    model: Annotated[ModelConfig, FIXED] = ModelConfig()
    phases: Annotated[tuple[Phase, ...], LATER]
    """The phases of the run, in their order. `--set phases.0.steps=100` changes an option of the first one."""
    adam: Annotated[Adam, LATER] = Adam()
    divergence: Annotated[float, Field(gt=1), FREE] = 3.0
    """Training counts as diverged if its recent loss is this many times the lowest loss so far in the same stage
    (both averaged over several steps). A far larger gradient norm counts too. A run that does not recover within 100
    steps ends with an error."""
    reading: Annotated[Reading, FREE] = Reading()
    parallel: Annotated[Parallel, FREE] = Parallel()
    checkpoints: Annotated[Saving, FREE] = Saving()
    logging: Annotated[Logging, FREE] = Logging()
    validation: Annotated[Validating, FREE] = Validating()
    latent_cache: Annotated[str, FREE] = ""
    """A folder or a bucket address that caches VAE latents, so that each sample is encoded only once. A relative path
    is inside the run folder, even if that is in a bucket. All machines should see the same cache, and several runs
    can share one. With an empty value, nothing is cached."""
    latent_cache_gb: Annotated[Annotated[float, Field(gt=0)] | None, FREE] = None
    """The size limit of the latent cache, in GiB. With null, it grows as needed, but leaves room for the checkpoints
    and previews on its disk. Once the cache is full, other samples are encoded each time they are used."""
    preflight: Annotated[bool, FREE] = True
    """Test a run before it trains: read a sample of every dataset, and check memory and disk space. A new run also
    computes a gradient for every phase, saves and loads a checkpoint, and tries a validation and a preview."""
    shards_elsewhere: Annotated[bool, FREE] = False
    """Allow the dataset's selection.parquet to refer to shards outside its folder, as the selections of `evaluate
    sweep` do. Enable this only for a selection that you made yourself."""
    allow_other_selection: Annotated[bool, FREE] = False
    """Allow a run to resume on other data than it was trained on so far, for example after you have run `curate`
    again or changed `mixture`."""

    @model_validator(mode="after")
    def _check_combinations(self) -> "TrainRecipe":
        """Raises InputError if the recipe lacks phases or sizes, repeats a size, or has incompatible options."""
        if not self.phases or not self.sizes:
            raise InputError("A training recipe needs at least one phase and one size.")
        if len({str(size) for size in self.sizes}) < len(self.sizes):
            raise InputError(f"sizes {', '.join(map(str, self.sizes))}: a size is listed twice")
        if self.model.detail > 1 and not all("renderer" in phase.stage.networks for phase in self.phases):
            raise InputError(
                f"model.detail={self.model.detail}: only the stage `renderer` can be trained with this setting. "
                "Train the other stages first, in a run with model.detail=1."
            )
        if any(phase.optimizer == "muon" for phase in self.phases) and (self.adam.bits == 8 or self.parallel.offload):
            raise InputError("optimizer=muon works neither with adam.bits=8 nor with parallel.offload: use adamw")
        return self

    @property
    def schedule(self) -> tuple[ScheduledPhase, ...]:
        """The training phases in their order, each with the range of steps that it covers and with its batch sizes."""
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

    def schedule_after(self, step: int) -> tuple[ScheduledPhase, ...]:
        """Returns the phases that have steps left once `step` steps are done."""
        return tuple(phase for phase in self.schedule if phase.steps.stop > step)

    def phase_at(self, step: int) -> ScheduledPhase:
        """Returns the phase to which a step belongs. Steps are counted from 0."""
        for phase in self.schedule:
            if step < phase.steps.stop:
                return phase
        raise InputError(f"There is no step {step}, because the run has only {self.num_steps} steps.")

    @property
    def largest_micro_batch(self) -> int:
        return max(phase.micro_batch for phase in self.schedule)

    def num_samples(self, num_steps: int) -> int:
        """Counts the samples in the first `num_steps` steps of the run."""
        return sum(phase.num_samples_before(num_steps) for phase in self.schedule)

    @property
    def clip_sizes(self) -> tuple[Size, ...]:
        """The sizes of the clips that the model generates: the training sizes, upsampled by `model.upscale`."""
        return tuple(upscale_size(size, self.model.upscale) for size in self.sizes)

    @property
    def num_steps(self) -> int:
        return sum(phase.steps for phase in self.phases)
