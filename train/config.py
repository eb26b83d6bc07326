"""Every option of training: sizes, model, losses, stages, data, machines; last the recipe, which holds them all.

This module imports nothing heavy. Recipes that ship are in `train.recipes`.
"""

from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from shared.config import Config
from shared.old_options import OldOptions, below
from shared.plugins import with_installed
from train.loss import MOTION, SCENE, Term, Weight

Count = Annotated[int, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]


def nearest_size(frames: int, height: int, width: int, side: int = 16, detail: int = 1) -> tuple[int, int, int]:
    """The legal size closest to this one; of two equally close, the larger. Height and width are multiples of `side`.

    With `detail`, see `ModelConfig`, that holds for the size that the transformer generates.
    """
    side, step = side * detail, 8 * detail
    height, width = (max(1, (length + side // 2) // side) * side for length in (height, width))
    return max(1, (frames - 1 + step // 2) // step) * step + 1, height, width


class Size(Config):
    """Size of a training sample. The video VAE needs 8N+1 frames, and its patches need sides that are multiples of 16."""

    frames: Annotated[int, Field(ge=9)] = 49
    height: Annotated[int, Field(ge=16)] = 480
    width: Annotated[int, Field(ge=16)] = 720

    @model_validator(mode="after")
    def _legal(self) -> "Size":
        legal = nearest_size(self.frames, self.height, self.width)
        if legal != (self.frames, self.height, self.width):
            shown = "x".join(map(str, legal))
            raise ValueError(f"size {self}: expected 8N+1 frames and sides of 16M, the nearest is {shown}")
        return self

    def __str__(self) -> str:
        return f"{self.frames}x{self.height}x{self.width}"


class DecoderConfig(Config):
    """Size of the temporal DPT; the defaults are the paper-scale choice."""

    width: Count = 768
    """Channels of a token."""
    depth: Count = 12
    """Transformer blocks, attending within a frame and over all frames in turn."""
    num_heads: Count = 12
    """Attention heads of the transformer."""
    taps: tuple[int, int, int, int] = (2, 5, 8, 11)
    """Blocks whose output feeds the pyramid, from its finest level to its coarsest."""
    features: Count = 256
    """Channels of the fused feature maps."""
    levels: tuple[int, int, int, int] = (256, 512, 1024, 1024)
    """Channels of the pyramid's levels, from its finest to its coarsest."""
    temporal_heads: Count = 8
    """Attention heads over time."""
    head_features: Count = 32
    """Channels within each output head."""
    patch: Literal[1, 2] = 2
    """Latent cells along each side of a token's patch. 1 gives edges that are twice as sharp, and takes four times as long."""
    reads: Literal["geometry", "rgb"] = "geometry"
    """The latent that it decodes. Models without a geometry-motion latent need `rgb`."""

    @model_validator(mode="after")
    def _agree(self) -> "DecoderConfig":
        if self.width % self.num_heads or self.features % self.temporal_heads:
            raise ValueError("width must divide by num_heads, and features by temporal_heads")
        if max(self.taps) >= self.depth:
            raise ValueError(f"taps {self.taps} ask for {max(self.taps) + 1} blocks, there are {self.depth}")
        return self


SIZES = {
    "tiny": DecoderConfig(
        width=32,
        depth=4,
        num_heads=2,
        taps=(0, 1, 2, 3),
        features=16,
        levels=(16, 16, 32, 32),
        temporal_heads=2,
        head_features=8,
    ),
    "small": DecoderConfig(
        width=128,
        depth=6,
        num_heads=4,
        taps=(1, 2, 4, 5),
        features=48,
        levels=(32, 48, 64, 64),
        temporal_heads=4,
        head_features=16,
    ),
    "medium": DecoderConfig(
        width=256,
        depth=8,
        num_heads=8,
        taps=(1, 3, 5, 7),
        features=96,
        levels=(64, 96, 128, 128),
        temporal_heads=8,
        head_features=24,
    ),
    "paper": DecoderConfig(),
}


class LatentConfig(Config):
    """How depth and flow of a clip become a video in -1..1."""

    depth_low: Annotated[float, Field(ge=0, le=1)] = 0.02
    """Quantile of valid depth that becomes -1."""
    depth_high: Annotated[float, Field(ge=0, le=1)] = 0.98
    """Quantile of valid depth that becomes 1."""
    flow_high: Annotated[float, Field(gt=0, le=1)] = 0.999
    """Quantile of the larger flow component that becomes 1."""
    min_flow_diagonals: Annotated[float, Field(gt=0)] = 0.01
    """The range of flow is at least this part of the image's diagonal, so that clips without motion do not amplify noise."""


class TextConfig(Config):
    """The encoder of captions."""

    kind: Literal["t5", "bytes", "cached"] = "t5"
    """`t5`: the base's own encoder. `bytes`: a small byte-level encoder that needs no file. `cached`: embeddings from `folder`."""
    length: Count = 226
    """Tokens. Padding is part of the input and is never masked."""
    width: Count = 32
    """Channels of the `bytes` encoder, and of that of the base `rooms`."""
    skipped: tuple[str, ...] = ()
    """Words that a new encoder of the base `rooms` leaves out. It reads each word with the four before it, which must reach from a
    direction back to the color of the thing that goes there."""
    folder: str = ""
    """The folder of the `cached` embeddings, written by `train.models.latents.cache_text`."""
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    """Precision of the text encoder."""


class ModelConfig(Config):
    """A WorldReel model: a published video model as its base, a second latent for geometry and motion, and a decoder."""

    base: str = "tiny"
    """`tiny`, `small`, `medium` and `rooms` need no file: they have random weights, and a VAE that averages blocks. Otherwise a
    folder or a name on the hub, in the diffusers layout: THUDM/CogVideoX-5b-I2V."""
    vae: str = ""
    """For the base `rooms`: the folder of a model with a trained video VAE; empty: a VAE with random weights."""
    geometry_latent: bool = True
    """Denoise a latent of depth and flow beside that of RGB."""
    geometry_rows: Literal["zero", "copy"] = "zero"
    """Initial weights of the output layer for the geometry latent: zeros, or a copy of those for RGB."""
    lora_rank: Annotated[int, Field(ge=0)] = 0
    """0 trains all weights of the transformer. Otherwise only adapters of this rank on its attention, and the widened layers."""
    decoder: DecoderConfig | Literal["tiny", "small", "medium", "paper"] = "tiny"
    renderer: bool = False
    """Add a renderer, which warps the first frame through the generated geometry, so that videos are as sharp as that frame. It is
    not part of the paper's model. The stage `renderer` trains it last."""
    detail: Literal[1, 2] = 1
    """2: the renderer makes twice the frames, height and width that the transformer generates. `sizes` are the renderer's."""
    text: TextConfig = TextConfig(kind="bytes", length=16, dtype="float32")
    latent: LatentConfig = LatentConfig()
    dtype: Literal["float32", "bfloat16"] = "float32"
    """Precision of the weights of transformer and decoder. `parallel.precision` sets that of the arithmetic."""
    seed: int = 0
    """Seed of all random weights."""
    export_dtype: Literal["float32", "float16"] = "float32"
    """Precision of the weights in the exported model."""
    sampling_steps: Count = 50
    """Default number of denoising steps of a generated clip."""
    guidance: Annotated[float, Field(ge=1)] = 6.0
    """Default strength of guidance by the caption; 1 is off."""
    fps: Annotated[float, Field(gt=0)] | None = None
    """Default frame rate of a generated clip. None: the rate of most training samples, which is stored in the exported model."""

    old_options: ClassVar[OldOptions] = {
        "learned_positions": "",  # b531e8c
        "painter": "renderer",  # 4adf171
    }

    @model_validator(mode="after")
    def _agree(self) -> "ModelConfig":
        if self.detail > 1 and not self.renderer:
            raise ValueError(f"detail={self.detail}: only a renderer adds detail, set renderer=true")
        return self

    @property
    def decoder_config(self) -> DecoderConfig:
        """The decoder's options, by name or as they are. It reads RGB if the model has no geometry latent."""
        config = SIZES[self.decoder] if isinstance(self.decoder, str) else self.decoder
        return config if self.geometry_latent else config.model_copy(update={"reads": "rgb"})


PAPER_MODEL = ModelConfig(base="THUDM/CogVideoX-5b-I2V", decoder="paper", text=TextConfig())
"""The paper's model."""


class SceneTerm(Term):
    """A loss of depth or points."""

    parts: ClassVar[frozenset[str]] = SCENE


class CamerasTerm(SceneTerm):
    huber_delta: Annotated[float, Field(gt=0)] = 1.0
    """Errors beyond this count linearly. In units of `train.models.pose.SPREAD`."""


class MaskTerm(Term):
    """A loss of the motion mask."""

    parts: ClassVar[frozenset[str]] = frozenset({"motion.dynamic"})


class SceneFlowTerm(Term):
    weight: Weight = 5.0
    """Factor of this loss in the sum."""
    foreground: Weight = 9.0
    """Moving pixels have the weight 1 + this."""


NORM = (480 * 720) ** -0.5
"""‖x‖₂ / ‖x‖₁ of a constant map at the paper's size. The paper sums norms in L_reg and absolute differences in L_dpt. Here both are
means, which do not depend on the size, and this factor on the weights of L_reg keeps the paper's balance.

If the paper's norms are means too, their weights would be 1: 49 and 588 times as much. On a small model of rooms, over three seeds
(`tests/benchmarks/bench_joint.py`), depth is then 1.6 times as far off. With this factor depth and masks are as without L_reg, and
cameras a twelfth better. That model knows no scene flow, so `smooth_flow` is not judged by it.
"""


class DepthConsistencyTerm(Term):
    weight: Weight = 12 * NORM
    """The paper's sum has 12 pairs for each of its 13 key frames. Do not take 1: it flattens the world."""
    num_random_pairs: Annotated[int, Field(ge=0)] = 8
    """Pairs of key frames for each clip, beside all neighbors."""
    max_depth_gap: Annotated[float, Field(gt=0)] = 0.05
    """Depths of the labels that differ relatively by more are not taken for the same surface."""

    parts: ClassVar[frozenset[str]] = SCENE | {"motion.dynamic"}


class SmoothFlowTerm(Term):
    """A loss of differences in the scene flow of what moves."""

    parts: ClassVar[frozenset[str]] = frozenset({"motion.dynamic", "motion.key_scene_flow_valid"})


class FlowTerm(Term):
    """A loss that needs optical flow and the motion mask only."""

    parts: ClassVar[frozenset[str]] = frozenset({"cameras", "key_flow", "motion.dynamic"})


class ReprojectionTerm(FlowTerm):
    huber_delta_diagonals: Annotated[float, Field(gt=0)] = 0.005
    """Errors of flow beyond this part of the image's diagonal count linearly."""


@with_installed("losses", switched_on=False)
class Decoding(Config):
    """L_dpt = L_depth + L_pc + L_cam + L_mask + 5 L_flow (equation 2). None leaves a loss out."""

    depth: SceneTerm | None = SceneTerm()
    points: SceneTerm | None = SceneTerm()
    cameras: CamerasTerm | None = CamerasTerm()
    mask: MaskTerm | None = MaskTerm()
    scene_flow: SceneFlowTerm | None = SceneFlowTerm()


class Regularizing(Config):
    """L_reg = L_reg(depth) + L_reg(flow) (equation 3)."""

    depth_consistency: DepthConsistencyTerm | None = DepthConsistencyTerm()
    smooth_flow: SmoothFlowTerm | None = SmoothFlowTerm(weight=NORM)


class SelfSupervision(Config):
    """Losses without labels of depth, points or scene flow: they need only optical flow and the motion mask found with it."""

    reprojection: ReprojectionTerm | None = ReprojectionTerm()
    """Optical flow equals the motion of projected points: of cameras and depth where static, with scene flow where dynamic."""
    static_depth: FlowTerm | None = FlowTerm()
    """Static pixels that flow matches have the same position in the world."""
    agreement: FlowTerm | None = FlowTerm()
    """Points equal the lifted depth, static pixels have no scene flow, and the mean distance is 1."""
    mask: MaskTerm | None = MaskTerm()
    smooth_flow: FlowTerm | None = FlowTerm()


LATENT = frozenset({"rgb", "depth.z", "flow.forward", "motion.sky"})
"""Parts of a clip that are encoded into latents."""
LABELS = LATENT | SCENE | MOTION
"""Those, and the labels of the decoder."""


class _Stage(Config):
    """What all stages have."""

    @property
    def parts_beside_latents(self) -> frozenset[str]:
        """Parts of a clip that are read even if its latents are cached: what the losses of the decoder name."""
        losses = (loss for _, group in self if isinstance(group, Config) for _, loss in group)
        return frozenset[str]().union(*(loss.parts for loss in losses if isinstance(loss, Term)))

    @property
    def parts(self) -> frozenset[str]:
        """Parts of a clip that the stage reads."""
        return LATENT | self.parts_beside_latents


class Autoencoder(_Stage):
    """Stage 0. The video VAE of the base `rooms` learns to reconstruct pictures and geometry videos."""

    kind: Literal["autoencoder"] = "autoencoder"
    geometry_share: Share = 0.35
    """Share of samples that train it on their geometry video; the others on their pictures."""


class _Denoising(_Stage):
    """What the stages have that train the transformer."""

    caption_dropout: Share = 0.1
    """Share of samples that are trained without their caption."""
    image_dropout: Share = 0.05
    """Share of samples that are trained without their first frame."""
    least_time: Share = 0.0
    """The lowest diffusion time that is trained, as a share of all. 1: pure noise alone, for a model that samples in one step."""


class Generator(_Denoising):
    """Stage 1a. The transformer learns to denoise both latents: L_diff (equation 1)."""

    kind: Literal["generator"] = "generator"


class Decoder(_Stage):
    """Stage 1b. The decoder learns geometry and motion from clean latents: L_dpt (equation 2)."""

    kind: Literal["decoder"] = "decoder"
    decoding: Decoding = Decoding()


class Joint(_Denoising):
    """Stage 2. Both end to end: L = L_diff + 0.1 L_dpt + 0.5 L_reg (equation 4). The decoder reads the predicted clean latent."""

    kind: Literal["joint"] = "joint"
    decoding: Decoding = Decoding()
    regularizing: Regularizing = Regularizing()
    dpt_weight: Weight = 0.1
    """Factor of the decoder's losses."""
    reg_weight: Weight = 0.5
    """Factor of the regularizers."""
    weigh_by_signal: bool = True
    """Multiply both by alpha_bar: at high noise the predicted latent is a blurred mean, and its geometry means nothing. Without it
    depth and cameras come out the same, over three seeds, and the diffusion losses a trace higher."""
    freeze_backbone: bool = False
    """Freeze the decoder but for its heads, as the paper does. Gradients still reach the transformer."""


class SelfSupervised(_Stage):
    """The decoder learns from video alone: from optical flow and a motion mask, without other labels."""

    kind: Literal["self_supervised"] = "self_supervised"
    supervision: SelfSupervision = SelfSupervision()


class Rendering(_Stage):
    """An optional last stage. The renderer learns from generated latents, and so learns how far they can be trusted."""

    kind: Literal["renderer"] = "renderer"
    track_weight: Weight = 0.04
    """Weight of the error of point tracks, in pixels, relative to the error of colors."""
    mask_weight: Weight = 2.0
    """Weight of the error of the dynamic mask."""
    latent_weight: Weight = 0.0
    """Above 0 the transformer is trained too: through the renderer, and with this weight on the error of its latents."""

    @property
    def parts(self) -> frozenset[str]:
        return LABELS | {"key_flow", "motion.instances"}


Stage = Annotated[Autoencoder | Generator | Decoder | Joint | SelfSupervised | Rendering, Field(discriminator="kind")]
"""Choose one by its `kind`."""


class Arm(Config):
    """One row of the ablation: a model and its stages. Options that a stage does not set are those of the recipe."""

    geometry_latent: bool = True
    stages: tuple[Stage, ...] = (Generator(), Decoder(), Joint())


ARMS = {
    "full": Arm(),
    "base_finetuned": Arm(geometry_latent=False, stages=(Generator(),)),
    "without_geometry_latent": Arm(geometry_latent=False),
    "without_joint": Arm(stages=(Generator(), Decoder())),
    "frozen_backbone": Arm(stages=(Generator(), Decoder(), Joint(freeze_backbone=True))),
    "self_supervised": Arm(stages=(Generator(), SelfSupervised())),
    **{
        f"reg_weight_{weight:g}": Arm(stages=(Generator(), Decoder(), Joint(reg_weight=weight)))
        for weight in (0.0, 0.05, 0.5, 5.0)
    },
}
"""The paper's arms, a sweep of the weight of its regularizers, and training without labels."""


class Phase(Config):
    """One stage for a number of optimizer steps."""

    stage: Stage
    steps: Count
    """Optimizer steps."""
    learning_rate: Annotated[float, Field(gt=0)] = 2e-5
    """The rate after the warm-up."""
    cooldown: Share = 0.0
    """Share of the steps, at the end, in which the rate falls to zero."""


class Adam(Config):
    """AdamW with the base model's settings. Every phase starts with a linear warm-up; then the rate is constant."""

    betas: tuple[Share, Share] = (0.9, 0.95)
    """Decay of the running means of gradients and of their squares."""
    weight_decay: Annotated[float, Field(ge=0)] = 1e-4
    """Decay of all weights at each step, relative to the learning rate."""
    max_norm: Annotated[float, Field(gt=0)] = 1.0
    """Gradients of a step that are longer are scaled to this length."""
    warmup_steps: Annotated[int, Field(ge=0)] = 100
    """Steps until the full learning rate."""
    skip_spikes: Annotated[float, Field(gt=1)] | None = None
    """Skip a step if its gradient is this many times longer than the median of the last 64; None: never."""
    bits: Literal[8, 32] = 32
    """Precision of the running means. 8: by torchao, in a quarter of the memory."""
    ema_decay: Share | None = None
    """Decay of a running mean of the weights, which is exported instead of them; None: no mean. It is smaller in the first steps of
    a phase, so that the mean of a short run is not that of its untrained weights."""


class Reading(Config):
    """How samples are read ahead."""

    workers: Annotated[int, Field(ge=0)] = 2
    """Decoding processes of each rank; 0: the trainer decodes."""
    threads: Count = 8
    """Threads of each worker that fetch bytes."""
    prefetch: Count = 2
    """Micro-batches that each worker decodes ahead."""
    ahead: Count = 8
    """Further micro-batches that each worker fetches ahead."""
    cache: str = ""
    """A local folder that keeps what was fetched from a bucket; empty: none."""
    cache_gb: Annotated[float, Field(gt=0)] = 100.0
    """Size of the cache. The least recently used files go first."""
    max_corrupt: Share = 0.01
    """Share of a run's samples that may be unreadable before it stops. The first 8 never stop it."""
    keep: bool = False
    """Keep every decoded sample in the memory of the training device: for small selections that are read many times. Clips longer
    than the size then give their first frames only."""

    @model_validator(mode="after")
    def _one_memory(self) -> "Reading":
        if self.keep and self.workers:
            raise ValueError(
                f"keep=true with workers={self.workers}: other processes cannot keep samples there; set workers=0"
            )
        return self


class Parallel(Config):
    """How ranks share the model, and the precision of its arithmetic."""

    mode: Literal["auto", "ddp", "fsdp"] = "auto"
    """ddp: every rank holds the whole model. fsdp: ranks share it. auto: fsdp on GPUs and for more than one rank. fsdp saves memory
    on a single GPU too, because it holds a block in half precision only while that runs; ddp is faster for small models."""
    micro_batch: Count = 1
    """Samples that a rank processes at once. Gradients are accumulated until its share of the batch is done."""
    offload: bool = False
    """Keep weights, gradients and optimizer in the memory of the host, and compute the optimizer's step there. GPUs hold only the
    blocks that they are computing."""
    precision: Literal["auto", "bfloat16", "float32", "float8"] = "auto"
    """Precision of the arithmetic; weights and gradients are always float32. auto: bfloat16 on GPUs. float8: bfloat16, but the
    transformer's blocks multiply in 8 bits by torchao, on H100 and newer GPUs."""
    activation_checkpointing: Literal["none", "full", "selective"] = "selective"
    """What the backward pass computes again: nothing, whole blocks, or blocks without attention and the last product of the MLP."""
    compile: bool = False
    """Use torch.compile on the transformer's blocks: 1.3 times as fast on an H200, after some 20 s for each size."""
    sequence_parallel: Count = 1
    """Ranks that share the tokens of one sample, for clips too long for one device. The number must divide the attention heads."""

    @model_validator(mode="after")
    def _agree(self) -> "Parallel":
        if self.offload and self.mode == "ddp":
            raise ValueError("offload=true with mode=ddp: replicas stay on their GPUs, set parallel.mode=fsdp")
        if self.sequence_parallel > 1 and self.compile:
            raise ValueError(
                f"sequence_parallel={self.sequence_parallel} with compile=true was never tried: set parallel.compile=false"
            )
        return self


class Saving(Config):
    """Checkpoints."""

    every: Count = 500
    """Steps between checkpoints."""
    keep: Count = 3
    """Number of checkpoints that are kept, the newest."""


class Logging(Config):
    """What is measured, and how often."""

    every: Count = 10
    """Steps between lines of metrics.jsonl."""
    validate_every: Annotated[int, Field(ge=0)] = 500
    """Steps between losses on the validation split, with fixed times and seeds; 0: never."""
    num_validation: Count = 16
    """Number of validation samples."""
    sample_every: Annotated[int, Field(ge=0)] = 0
    """Steps between generated clips, in RUN/samples; 0: only at checkpoints, and only if `validation.prompts` names some."""
    tensorboard: bool = True
    """Log to TensorBoard, if it is installed."""
    wandb: str = ""
    """Log to this project of Weights & Biases; empty: do not."""
    bar: bool = True
    """Show a progress bar."""


class Validating(Config):
    """Videos that are made while the model trains, by the weights that would be exported."""

    prompts: str = ""
    """A table with the columns `image` and `prompt`: a video is made of each row at every checkpoint, or every
    `logging.sample_every` steps. RUN/samples/index.html shows them. Empty: none."""


class TrainRecipe(Config):
    """One training run, from the selection to the exported model."""

    seed: int = 0
    """Seed of the order of samples and of all noise."""
    batch: Count = 8
    """Samples in an optimizer step, over all ranks."""
    sizes: tuple[Size, ...] = (
        Size(frames=17, height=720, width=480),
        Size(frames=17),
        Size(height=720, width=480),
        Size(),
    )
    """A clip is trained at the size nearest to its shape, then with most frames. All samples of a step have one size. `generate`
    chooses in the same way, by the picture."""
    mixture: dict[str, Annotated[float, Field(gt=0)]] | None = None
    """Share of each data set; None: the sum of the weights that `curate` gave its clips."""
    unlabeled: bool = False
    """Train on plain WebDataset tars of videos and captions, without labels, instead of a selection."""
    splits: tuple[Literal["train", "validation", "test"], ...] = ("train",)
    """The splits of the selection that are trained on."""
    partial_clips: bool = False
    """Also train on clips that `curate` did not keep only because some of their labels are in doubt. Those labels get no loss."""
    motion_words: Share = 0.0
    """The probability that a sample's caption is followed by its camera motion and object motion in words, such as "Camera: truck
    left, slow, steady. Objects: dog moves left." A prompt can then ask for them."""
    model: ModelConfig = ModelConfig()
    phases: tuple[Phase, ...]
    adam: Adam = Adam()
    reading: Reading = Reading()
    parallel: Parallel = Parallel()
    checkpoints: Saving = Saving()
    logging: Logging = Logging()
    validation: Validating = Validating()
    latent_cache: str = ""
    """A folder for latents, so that each window is encoded only once; empty: none. Relative paths are below RUN. Best is a folder
    that all machines share."""
    latent_cache_gb: Annotated[float, Field(gt=0)] = 1000.0
    """Size of this folder. When it is full, further windows are encoded every time. A window of 49x480x720 takes 0.01."""
    preflight: bool = True
    """Before the first step, try one sample of every source and size, one step of every phase, and one checkpoint."""
    shards_elsewhere: bool = False
    """Allow a selection to name shards outside OUT, as those of `sweep` do. Only for selections that you made yourself."""
    allow_other_selection: bool = False
    """Resume although the selection is not the one that the checkpoint was trained on."""

    old_options: ClassVar[OldOptions] = {
        **below("model", ModelConfig.old_options),
        # b531e8c
        "foreign": "unlabeled",
        "parallel.recompute": "parallel.activation_checkpointing",
        "parallel.sequence": "parallel.sequence_parallel",
        # the same, in the unit of today
        "phases.*.stage.decoding.cameras.huber_delta=0.1": "phases.*.stage.decoding.cameras.huber_delta=1.0",
        # 4adf171
        "phases.*.stage.kind=painter": "phases.*.stage.kind=renderer",
        "phases.*.stage.ways_weight": "phases.*.stage.track_weight",
        "phases.*.stage.outline_weight": "phases.*.stage.mask_weight",
    }

    @model_validator(mode="after")
    def _whole(self) -> "TrainRecipe":
        if not self.phases or not self.sizes:
            raise ValueError("expected at least one phase and one size")
        if len({str(size) for size in self.sizes}) < len(self.sizes):
            raise ValueError(f"sizes {', '.join(map(str, self.sizes))}: one is there twice")
        if self.model.detail > 1 and not all(isinstance(phase.stage, Rendering) for phase in self.phases):
            raise ValueError(
                f"model.detail={self.model.detail}: only the stage `renderer` trains at that size; train the others first, with 1"
            )
        return self

    @property
    def num_steps(self) -> int:
        return sum(phase.steps for phase in self.phases)

    def num_micro_batches(self, num_ranks: int) -> int:
        """The number of micro-batches over which each rank accumulates the gradient of a step."""
        return self.batch * self.parallel.sequence_parallel // num_ranks // self.parallel.micro_batch

    def phase_at(self, step: int) -> tuple[int, int, int]:
        """The index of the phase that does this step (counted from 0), the phase's first step, and the first step after it."""
        first = 0
        for index, phase in enumerate(self.phases):
            if step < first + phase.steps:
                return index, first, first + phase.steps
            first += phase.steps
        raise ValueError(f"step {step}: the run has {self.num_steps}")
