"""The options of the model: sample sizes, base model, latents, text encoder and decoder."""

from pathlib import Path
from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from ...shared.config import Config
from ...shared.errors import InputError
from ...shared.old_names import OldOptions
from .. import OLD_MODEL_OPTIONS
from .change import FREE
from .inputs import Conditions

Count = Annotated[int, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]

NEW_BASES = ("tiny", "small", "medium", "rooms", "rooms2")
"""The values of `model.base` that stand for random weights."""
SHIPPED = Path(__file__).parents[1] / "weights" / "rooms"
"""The small model that ships with worldreel. It was trained on rendered clips only: see its README.md."""


def nearest_size(frames: int, height: int, width: int, side: int = 16, detail: int = 1) -> tuple[int, int, int]:
    """The legal size closest to this one; of two equally close, the larger. Height and width are multiples of `side`.

    With `detail`, see `ModelConfig`, that holds for the size that the transformer generates.
    """
    side = side * detail
    step = 8 * detail
    height, width = (max(1, (length + side // 2) // side) * side for length in (height, width))
    return max(1, (frames - 1 + step // 2) // step) * step + 1, height, width


class Size(Config):
    """The size of a training sample. The video VAE needs 8N+1 frames, and its patches need sides that are multiples of 16."""

    frames: Annotated[int, Field(ge=9)] = 49
    height: Annotated[int, Field(ge=16)] = 480
    width: Annotated[int, Field(ge=16)] = 720

    @model_validator(mode="after")
    def _legal(self) -> "Size":
        legal = nearest_size(self.frames, self.height, self.width)
        if legal != (self.frames, self.height, self.width):
            shown = "x".join(map(str, legal))
            raise InputError(
                f"size {self}: expected 8N+1 frames and sides that are multiples of 16, the nearest is {shown}"
            )
        return self

    def __str__(self) -> str:
        return f"{self.frames}x{self.height}x{self.width}"


class DecoderConfig(Config):
    """The size of the temporal DPT decoder. The defaults suit a model of the paper's size."""

    width: Count = 768
    """The number of channels of a token."""
    depth: Count = 12
    """The number of transformer blocks. They alternate between attention within a frame and attention over all frames."""
    num_heads: Count = 12
    """The number of attention heads of the transformer."""
    taps: tuple[int, int, int, int] = (2, 5, 8, 11)
    """The blocks whose output feeds the feature pyramid, from its finest level to its coarsest."""
    features: Count = 256
    """The number of channels of the fused feature maps."""
    levels: tuple[int, int, int, int] = (256, 512, 1024, 1024)
    """The number of channels of each level of the pyramid, from the finest to the coarsest."""
    temporal_heads: Count = 8
    """The number of heads of the temporal attention."""
    head_features: Count = 32
    """The number of channels within each output head."""
    patch: Literal[1, 2] = 2
    """The side of a token's patch, in latent cells. With 1, edges are twice as sharp, and decoding takes four times as long."""
    reads: Literal["geometry", "rgb"] = "geometry"
    """The latent that the decoder reads. Models without a geometry latent need `rgb`."""
    motion_branch: Annotated[int, Field(ge=0, multiple_of=4)] = 0
    """The number of channels of a small network beside the DPT, which reads flow from the latent and solves for the cameras and the
    scene flow. A small decoder needs it to read motions that it was not trained on. With 0 there is none, as in the paper."""

    @model_validator(mode="after")
    def _agree(self) -> "DecoderConfig":
        if self.width % self.num_heads or self.features % self.temporal_heads:
            raise InputError("width must be divisible by num_heads, and features by temporal_heads")
        if max(self.taps) >= self.depth:
            raise InputError(f"taps {self.taps} need {max(self.taps) + 1} blocks, there are {self.depth}")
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
    """The quantile of valid depth that is mapped to -1. The limit is nearer if moving objects need that."""
    depth_high: Annotated[float, Field(ge=0, le=1)] = 0.98
    """The quantile of valid depth that is mapped to 1."""
    flow_high: Annotated[float, Field(gt=0, le=1)] = 0.999
    """The quantile of the larger flow component that is mapped to 1."""
    min_flow_diagonals: Annotated[float, Field(gt=0)] = 0.01
    """The smallest range of flow, as a fraction of the image diagonal. It keeps the noise of static clips from being amplified."""
    rigid_flow: bool = True
    """Give confirmed static pixels the flow that depth and cameras imply. Estimated flow contradicts them beside moving objects."""


class TextConfig(Config):
    """The encoder of captions."""

    kind: Literal["t5", "bytes", "cached"] = "t5"
    """`t5` is the base model's own encoder. `bytes` is a small byte-level encoder that needs no download. `cached` reads embeddings
    from `folder` during training; the trained model has the encoder that wrote them."""
    length: Count = 226
    """The number of tokens. Padding is part of the input and is never masked."""
    width: Count = 32
    """The number of channels of the `bytes` encoder, and of the encoder of the models of rooms."""
    skipped: tuple[str, ...] = ()
    """Words that a new encoder of a model of rooms ignores. It reads each word with the four before it, and these must reach
    from a direction back to the color of the object that moves that way."""
    folder: str = ""
    """The folder of the `cached` embeddings, which `worldreel tools cache-text` writes."""
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    """The precision of the text encoder."""


class ModelConfig(Config):
    """A WorldReel model: a published video model as its base, a second latent for geometry and motion, and a decoder."""

    base: str = "tiny"
    """The base model: a folder or a name on the Hugging Face hub, in the diffusers layout, such as THUDM/CogVideoX-5b-I2V.
    `NAME@REVISION` chooses a revision on the hub. `tiny`, `small`, `medium`, `rooms` and `rooms2` need no download, because they
    start from random weights. `rooms2` is `rooms` with absolute positions, and learns faster."""
    vae: str = ""
    """The video VAE of a model of rooms: the folder of a model with a trained one, or `dct` for a new one that starts as a
    cosine transform. If it is empty, the VAE has random weights, from which it learns far more slowly."""
    geometry_latent: bool = True
    """Denoise a latent of depth and flow together with the RGB latent."""
    geometry_rows: Literal["zero", "copy"] = "zero"
    """The initial weights of the output layer for the geometry latent: zeros, or a copy of the weights for RGB."""
    conditions: Conditions = Conditions()
    lora_rank: Annotated[int, Field(ge=0)] = 0
    """The rank of LoRA adapters on the transformer's attention. Only they and the widened layers are trained. With 0, all weights
    are trained."""
    decoder: DecoderConfig | Literal["tiny", "small", "medium", "paper"] = "tiny"
    warp: bool = False
    """Sharpen generated videos by warping the given image through their depth, cameras and scene flow. This needs no training and
    changes no label. It is not part of the paper's model."""
    upscale: Literal[1, 2] = 1
    """With 2, generated clips are interpolated to twice the frame rate, height and width of `sizes`. `warp` adds the details."""
    object_paths: Literal["straight", "flow"] = "straight"
    """How objects move between the latent frames of an upscaled clip. With `flow`, their scene flow follows the generated optical
    flow, as a bounce needs; with `straight`, it is constant."""
    renderer: bool = False
    """Add a renderer, which warps the first frame through the generated geometry, so that videos are as sharp as that frame. It is
    not part of the paper's model. The stage `renderer` trains it last."""
    detail: Literal[1, 2] = 1
    """With 2, the renderer makes twice the frames, height and width that the transformer generates. `sizes` are those of the
    renderer."""
    text: TextConfig = TextConfig(kind="bytes", length=16, dtype="float32")
    latent: LatentConfig = LatentConfig()
    dtype: Literal["float32", "bfloat16"] = "float32"
    """The precision of the weights of the transformer and the decoder. `parallel.precision` sets that of the computation."""
    seed: int = 0
    """The seed of all random weights."""
    export_dtype: Literal["float32", "float16"] = "float32"
    """The precision of the weights in the exported model."""
    sampling_steps: Annotated[Count, FREE] = 50
    """The default number of denoising steps for a generated clip."""
    guidance: Annotated[Annotated[float, Field(ge=1)] | None, FREE] = None
    """The default scale of classifier-free guidance; 1 turns it off. With null it is the base's own: 6, or 5 for Wan."""
    gate_scene_flow: Annotated[bool, FREE] = True
    """Post-process generated scene flow: set it to 0 where the generated mask is static. The paper does not."""
    fps: Annotated[float, Field(gt=0)] | None = None
    """The default frame rate of a generated clip. With null, the exported model stores the rate of most training samples."""

    old_options: ClassVar[OldOptions] = OLD_MODEL_OPTIONS

    @model_validator(mode="after")
    def _agree(self) -> "ModelConfig":
        if self.detail > 1 and not self.renderer:
            raise InputError(f"detail={self.detail}: only a renderer adds detail, set renderer=true")
        if (self.warp or self.upscale > 1) and (self.renderer or not self.geometry_latent):
            raise InputError(
                "warp and upscale need geometry_latent=true and renderer=false: set warp=false and upscale=1"
            )
        return self

    @property
    def output_factor(self) -> int:
        """How many times as fine a generated clip is as the transformer's video, in time and in space."""
        return self.detail * self.upscale

    @property
    def postprocessing(self) -> list[str]:
        """The experimental options that change a generated clip after the VAE and the DPT, each with its value."""
        unchanged = {"warp": False, "upscale": 1, "object_paths": "straight", "renderer": False, "detail": 1}
        return [f"{name}={value}".lower() for name, value in self if value != unchanged.get(name, value)]

    @property
    def decoder_config(self) -> DecoderConfig:
        """The decoder's options, by name or as they are. It reads RGB if the model has no geometry latent."""
        config = SIZES[self.decoder] if isinstance(self.decoder, str) else self.decoder
        return config if self.geometry_latent else config.model_copy(update={"reads": "rgb"})


PAPER_MODEL = ModelConfig(base="THUDM/CogVideoX-5b-I2V", decoder="paper", text=TextConfig(), gate_scene_flow=False)
