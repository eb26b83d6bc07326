"""The options of the model: sample sizes, base model, latents, text encoder and decoder."""

from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field, model_validator

from ...shared.config import Config
from ...shared.errors import InputError
from .change import FREE
from .inputs import Conditions

Count = Annotated[int, Field(ge=1)]
Share = Annotated[float, Field(ge=0, le=1)]

NEW_BASES = ("tiny", "small", "medium", "rooms", "rooms2")
"""The values of `model.base` that stand for random weights."""
SHIPPED = Path(__file__).resolve().parents[1] / "weights" / "rooms"
"""The small model that ships with worldreel. It was trained on synthetic clips only: see its README.md."""


def nearest_size(frames: int, height: int, width: int, side: int = 16, detail: int = 1) -> tuple[int, int, int]:
    """Rounds a video size to the nearest that the model accepts: 8N + 1 frames, and sides in multiples of `side`.

    Ties round up. If the output is upsampled by the factor `detail`, the rule holds for the size before upsampling.
    """
    side = side * detail
    step = 8 * detail
    height, width = (max(1, (length + side // 2) // side) * side for length in (height, width))
    return max(1, (frames - 1 + step // 2) // step) * step + 1, height, width


class Size(Config):
    """The size of a training sample. A clip is resized to cover it, and then cropped at its center."""

    frames: Annotated[int, Field(ge=9)] = 49
    """The number of frames of a sample. It must be 1 more than a multiple of 8, such as 17, 49 or 81."""
    height: Annotated[int, Field(ge=16)] = 480
    """The height of a sample in pixels. It must be a multiple of 16, or of 32 for Wan 2.2."""
    width: Annotated[int, Field(ge=16)] = 720
    """The width of a sample in pixels. It must be a multiple of 16, or of 32 for Wan 2.2."""

    @model_validator(mode="after")
    def _check_size(self) -> "Size":
        """Raises InputError unless the size has 8N + 1 frames, and sides that are multiples of 16."""
        legal = nearest_size(self.frames, self.height, self.width)
        if legal != (self.frames, self.height, self.width):
            nearest_text = "x".join(map(str, legal))
            raise InputError(
                f"size {self}: expected 8N+1 frames and sides that are multiples of 16, the nearest is {nearest_text}"
            )
        return self

    def __str__(self) -> str:
        return f"{self.frames}x{self.height}x{self.width}"


def largest_size(sizes: Iterable[Size]) -> Size:
    """Returns the first of the sizes that have the most pixels."""
    return max(sizes, key=lambda size: size.frames * size.height * size.width)


class DecoderConfig(Config):
    """The size of the decoder: a temporal DPT that predicts depth, points, cameras, masks and scene flow from a
    latent."""

    width: Count = 768
    """The number of channels of each token in the decoder's transformer."""
    depth: Count = 12
    """The number of transformer blocks in the decoder. They alternate between attention within a frame and across all
    frames."""
    num_heads: Count = 12
    """The number of attention heads in each of the decoder's transformer blocks. It must divide `width`."""
    taps: tuple[int, int, int, int] = (2, 5, 8, 11)
    """Four different transformer blocks, counted from 0, whose outputs feed the decoder's feature pyramid, from fine to
    coarse."""
    features: Count = 256
    """The number of channels of the feature maps into which the decoder fuses its pyramid."""
    levels: tuple[int, int, int, int] = (256, 512, 1024, 1024)
    """The number of channels at each of the four levels of the decoder's feature pyramid, from fine to coarse."""
    temporal_heads: Count = 8
    """The number of heads of the attention across frames in the decoder's feature maps. It must divide `features`."""
    head_features: Count = 32
    """The number of hidden channels in each of the decoder's output heads, such as the depth head."""
    patch: Literal[1, 2] = 2
    """The decoder's patch size, in pixels of the latent. With 1 instead of 2, edges are sharper, but decoding takes
    four times as long."""
    reads: Literal["geometry", "rgb"] = "geometry"
    """The decoder's input: the latent of depth and optical flow (`geometry`), or the latent of the video (`rgb`). With
    `model.geometry_latent=false`, it is always `rgb`."""
    motion_branch: Annotated[int, Field(ge=0, multiple_of=4)] = 0
    """The number of channels of an extra network in the decoder, which predicts optical flow and computes cameras and
    scene flow from it. It helps a small decoder with motions that it was not trained on. With 0, there is no such
    network, as in the paper."""

    @model_validator(mode="after")
    def _check_dimensions(self) -> "DecoderConfig":
        """Raises InputError if the attention heads do not divide the channels, or `taps` names a missing block."""
        if self.width % self.num_heads or self.features % self.temporal_heads:
            raise InputError("the decoder's width must be divisible by num_heads, and its features by temporal_heads")
        if max(self.taps) >= self.depth:
            raise InputError(
                f"`taps` includes block {max(self.taps)}, "
                f"so the decoder's `depth` must be larger than that, not {self.depth}"
            )
        return self

    def describe_invalid_taps(self) -> str:
        """Returns an error message if `taps` has duplicate or negative blocks, or else an empty string.

        Validation accepts such values, because a run that trains only the transformer never runs the decoder.
        """
        if min(self.taps) >= 0 and len(set(self.taps)) == len(self.taps):
            return ""
        return (
            f"model.decoder.taps is {list(self.taps)}, "
            f"but the decoder can run only with four different blocks from 0 to {self.depth - 1}."
        )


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
    """How a clip's depth and optical flow are normalized to the range -1 to 1, so that the video VAE can encode
    them."""

    depth_low: Annotated[float, Field(ge=0, le=1)] = 0.02
    """The quantile of a sample's depth that becomes -1 in the VAE's input. Nearer depth is clipped, but the range is
    extended to include moving objects."""
    depth_high: Annotated[float, Field(ge=0, le=1)] = 0.98
    """The quantile of a sample's depth that becomes 1 in the VAE's input. Farther depth is clipped."""
    flow_high: Annotated[float, Field(gt=0, le=1)] = 0.999
    """The quantile of a sample's optical flow that becomes 1 in the VAE's input. Faster flow is clipped."""
    min_flow_diagonals: Annotated[float, Field(gt=0)] = 0.01
    """The smallest optical flow that may be normalized to 1, as a fraction of the image diagonal. It keeps the noise in
    the flow of a motionless clip from being amplified."""
    rigid_flow: bool = True
    """For static pixels, train on the optical flow that follows from depth and cameras, instead of the estimated flow.
    Estimated flow is often wrong next to moving objects."""


class TextConfig(Config):
    """The text encoder, which turns a prompt into embeddings for the transformer."""

    kind: Literal["t5", "bytes", "cached"] = "t5"
    """Which text encoder to use. `t5` is the base model's own encoder. `bytes` is a small encoder with random weights
    that needs no download. `cached` saves GPU memory during training, by reading precomputed embeddings from
    `folder`."""
    length: Count = 226
    """The number of tokens to which every prompt is truncated or padded. Wan always uses 512."""
    width: Count = 32
    """The embedding size of a text encoder that starts from random weights. It does not affect a pretrained encoder."""
    skipped: tuple[str, ...] = ()
    """Words that the text encoder drops from prompts, such as "the". It applies only to the bases `rooms` and `rooms2`,
    whose small encoder sees five words at a time."""
    folder: str = ""
    """The folder of precomputed text embeddings for `kind=cached`. Create it with `worldreel tools cache-text`."""
    dtype: Literal["float32", "bfloat16"] = "bfloat16"
    """The floating-point type of the text encoder's weights."""


class ModelConfig(Config):
    """The model: a video diffusion transformer that also generates a latent of depth and optical flow, and that
    latent's decoder."""

    base: str = "tiny"
    """The model to start from: a folder in the diffusers layout, or a name on the Hugging Face Hub such as
    THUDM/CogVideoX-5b-I2V. Write `NAME@REVISION` to choose a revision. The names `tiny`, `small`, `medium`, `rooms` and
    `rooms2` build small networks with random weights, and need no download."""
    vae: str = ""
    """The initial weights of the video VAE, for the bases `rooms` and `rooms2` only. Give the folder of a trained
    model, or `dct` to start from a discrete cosine transform. If it is empty, the VAE starts from random weights, and
    learns far more slowly."""
    geometry_latent: bool = True
    """Generate a latent of depth and optical flow together with the video's latent. With false, the transformer
    generates only video, and the decoder predicts geometry from the video's latent."""
    geometry_rows: Literal["zero", "copy"] = "zero"
    """How the transformer's new output channels, which predict the latent of depth and flow, are initialized: with
    zeros (`zero`), or with the weights of the video's channels (`copy`)."""
    conditions: Conditions = Conditions()
    lora_rank: Annotated[int, Field(ge=0)] = 0
    """The rank of LoRA adapters on the transformer's attention layers. Of the transformer, only the adapters and the
    first and last layers are then trained, which saves memory. With 0, all weights are trained."""
    decoder: DecoderConfig | Literal["tiny", "small", "medium", "paper"] = "tiny"
    """The size of the decoder that predicts depth, cameras and motion from the generated latent. Give the name of a
    preset, or a mapping of the decoder's options."""
    warp: Annotated[bool, FREE] = False
    """Sharpen generated videos by warping the input image into every frame, using the predicted depth, cameras and
    scene flow. This post-processing needs no training, and is not part of the paper's model."""
    upscale: Literal[1, 2] = 1
    """With 2, generated clips are interpolated to twice the frame rate, height and width of the training samples.
    Combine it with `warp`, which restores the details of the input image."""
    object_paths: Annotated[Literal["straight", "flow"], FREE] = "straight"
    """How moving objects are interpolated when `upscale` is 2. With `straight`, they move at a constant velocity
    between the decoder's predictions. With `flow`, they follow the generated optical flow, which keeps curves and
    bounces."""
    renderer: bool = False
    """Add a learned renderer, which sharpens generated videos by warping the input image with the predicted geometry.
    Train it in a last phase with the stage `renderer`. It is not part of the paper's model."""
    detail: Literal[1, 2] = 1
    """The factor by which the learned renderer increases the frame rate, height and width of the transformer's video.
    The value 2 needs `renderer=true`, and `sizes` then gives the size of the renderer's output."""
    text: TextConfig = TextConfig(kind="bytes", length=16, dtype="float32")
    latent: LatentConfig = LatentConfig()
    dtype: Literal["float32", "bfloat16"] = "float32"
    """The floating-point type of the weights of the transformer and the decoder. For mixed precision, leave it at
    float32 and set `parallel.precision`."""
    seed: int = 0
    """The random seed for the weights that are not loaded from the base model."""
    export_dtype: Annotated[Literal["float32", "float16"], FREE] = "float32"
    """The floating-point type in which the finished model is saved. float16 halves its size on disk."""
    sampling_steps: Annotated[Count, FREE] = 50
    """The number of denoising steps that `generate` uses by default with this model."""
    guidance: Annotated[Annotated[float, Field(ge=1)] | None, FREE] = None
    """The scale of classifier-free guidance that `generate` uses by default; 1 turns guidance off. With null, the base
    model's scale is used: 6 for CogVideoX, and 5 for Wan."""
    gate_scene_flow: Annotated[bool, FREE] = True
    """In generated clips, set the scene flow to 0 wherever the predicted motion mask says that a pixel is static. The
    paper does not do this."""
    fps: Annotated[Annotated[float, Field(gt=0)] | None, FREE] = None
    """The frame rate that `generate` uses by default with this model. With null, it is the most common frame rate of
    the training samples."""

    @model_validator(mode="after")
    def _check_combinations(self) -> "ModelConfig":
        """Raises InputError if the options for upsampling and sharpening generated videos contradict each other."""
        if self.detail > 1 and not self.renderer:
            raise InputError(f"detail={self.detail}: this option needs the learned renderer. Also set renderer=true")
        if (self.warp or self.upscale > 1) and (self.renderer or not self.geometry_latent):
            raise InputError(
                "the model options warp and upscale need geometry_latent=true and renderer=false: "
                "set warp=false and upscale=1"
            )
        return self

    @property
    def output_factor(self) -> int:
        """The factor by which the transformer's video is upsampled to the generated clip, in time and in space."""
        return self.detail * self.upscale

    @property
    def postprocessing(self) -> list[str]:
        """The enabled experimental options that upsample or sharpen generated clips, such as `["warp=true"]`."""
        defaults = {"warp": False, "upscale": 1, "object_paths": "straight", "renderer": False, "detail": 1}
        return [f"{name}={value}".lower() for name, value in self if value != defaults.get(name, value)]

    @property
    def decoder_config(self) -> DecoderConfig:
        """The decoder's options, with a preset's name resolved. Without a geometry latent, the decoder reads RGB."""
        config = SIZES[self.decoder] if isinstance(self.decoder, str) else self.decoder
        return config if self.geometry_latent else config.model_copy(update={"reads": "rgb"})


PAPER_MODEL = ModelConfig(base="THUDM/CogVideoX-5b-I2V", decoder="paper", text=TextConfig(), gate_scene_flow=False)
