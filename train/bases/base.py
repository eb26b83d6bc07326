"""Defines the interface between the trainer and a pretrained video model. Each model implements it in its own file."""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, ClassVar

import torch
from jaxtyping import Float, Float64, Int64
from torch import Tensor, nn

from ...shared.errors import InputError
from ...shared.process import messages
from ..config import ModelConfig, TextConfig
from ..data.noise import Noise
from ..encoding import latents, text_encoders
from . import snapshot

Noisy = Float[Tensor, "B F Z h w"]
"""Noisy latents, or their velocity: RGB, then geometry if the transformer has it."""
Sample = Float[Tensor, "1 F Z h w"]
"""The latents of one clip that is being generated."""
ImageChannels = Float[Tensor, "B F C h w"]
"""Input channels that show the first frame, followed by those of the model's conditions."""
Text = Float[Tensor, "B L D"]
"""Text embeddings, perhaps with image embeddings before them."""
Times = Int64[Tensor, " B"]
Guide = Callable[[Tensor], Tensor]
"""Combines the predictions for the prompt and for the negative prompt."""


class Base(ABC):
    """The trainer's interface to a pretrained image-to-video model.

    Its latents have a standard deviation near 1. It predicts the velocity of `train.bases.diffusion` at 1000 timesteps;
    a subclass converts whatever the published model predicts.
    """

    transformer: ClassVar[Any]
    """The transformer's class in diffusers."""
    vae: ClassVar[Any]
    """The video VAE's class in diffusers."""
    pipeline: ClassVar[str]
    """The name of the model's pipeline in diffusers; empty if there is none."""
    wide_pipeline: ClassVar[str]
    """The name of the pipeline in `train.bases.pipeline` that generates both RGB and geometry."""
    video_pipeline: ClassVar[str] = ""
    """The pipeline in `train.bases.pipeline` for a model without geometry; empty if that of diffusers suffices."""
    pipeline_options: ClassVar[Mapping[str, Any]] = {}
    """Options with which diffusers opens the pipeline."""
    other_pipelines: ClassVar[tuple[str, ...]] = ()
    """Further pipelines of diffusers whose models have the same conventions."""
    restriction: ClassVar[str] = ""
    """What the base's own licence restricts, for the card of a published model."""
    guidance: ClassVar[float] = 6.0
    """The published scale of classifier-free guidance."""
    channels: ClassVar[int] = 16
    """Channels of one latent."""
    cell: ClassVar[int] = 8
    """The VAE's spatial downsampling factor: the side of a latent cell in pixels."""
    image_channels: ClassVar[int] = 16
    """Number of input channels that show the first frame."""
    input_layer: ClassVar[str]
    """Name of the submodule that turns patches into tokens."""
    rows_by_channel: ClassVar[bool]
    """Whether the output layer's rows are sorted by channel first, and then by pixel of the patch."""
    min_noise: ClassVar[float] = 0.0
    """The noise share (1 - alpha_bar) below which a timestep's loss is scaled down, by (1 - alpha_bar) / min_noise."""
    extra_parts: ClassVar[tuple[str, ...]] = ()
    """The subfolders of further components that the model needs, such as an image encoder."""

    @property
    def side(self) -> int:
        """The number of pixels that a video's sides must be multiples of: the transformer joins 2 x 2 latent cells."""
        return 2 * self.cell

    @classmethod
    def fits(cls, config: Mapping[str, Any]) -> bool:
        """Returns whether a transformer config belongs to this base model. Several can share a transformer class."""
        return True

    @abstractmethod
    def check(self, transformer: Any, vae: Any = None) -> None:
        """Raises InputError for another version of the model, which would otherwise run with wrong conventions."""

    def _check_channels(self, transformer: Any, *other_in_channels: int) -> None:
        """Raises InputError if the transformer's numbers of input and output channels are not supported.

        Supported are those of the original image-to-video model, with or without extra channels for geometry.
        `other_in_channels` allows further input sizes, for models with the original output size.
        """
        in_channels = transformer.config.in_channels
        published = self.channels + self.image_channels
        inputs_by_outputs = {
            self.channels: (published, *other_in_channels),
            2 * self.channels: (published + self.channels,),
        }
        if in_channels not in inputs_by_outputs.get(transformer.config.out_channels, ()):
            raise InputError(
                f"the transformer has {in_channels} input and {transformer.config.out_channels} output channels, "
                f"expected {published} and {self.channels}: this variant is not supported. "
                "Use the original image-to-video model."
            )

    def negative_prompt(self) -> str:
        """Returns the base model's published negative prompt for classifier-free guidance."""
        return ""

    def sampling_method(self, transformer: Any) -> str:
        """Names the default sampler: "ddim" or "dpm" of `train.bases.diffusion`, or "scheduler" for `sample`."""
        return "ddim"

    def sample(
        self, transformer: Any, start: Sample, image: ImageChannels, text: Text, steps: int, guide: Guide
    ) -> Sample:
        """Denoises one sample with the base's own scheduler. `image` and `text` have a row for each prompt."""
        raise NotImplementedError

    @abstractmethod
    def alpha_bar(self, transformer: Any) -> Float64[Tensor, " steps"]:
        """Returns the signal's share of the variance of the noisy latents, for each diffusion timestep."""

    @abstractmethod
    def scheduler(self, transformer: Any) -> Any:
        """Returns the base model's noise schedule as a diffusers scheduler."""

    def networks(self, folder: str | Path, config: ModelConfig) -> tuple[Any, Any]:
        """Loads the VAE and the transformer."""
        vae = pretrained(self.vae, folder, "vae", torch.float32)
        transformer = pretrained(self.transformer, folder, "transformer", getattr(torch, config.dtype))
        transformer.schedule = snapshot.read_json(folder, snapshot.SCHEDULER)  # see `schedule_of`
        return vae, transformer

    def set_published_precision(self, transformer: Any) -> None:
        """Keeps those parts of the transformer in float32 that the base's makers keep there, in place.

        Afterwards, `is_float32` is true for these parts, and they ignore autocast. By default there are none.
        """
        return

    def loads_vae(self, config: ModelConfig) -> bool:
        """Whether a model that starts from random weights loads the trained VAE that `model.vae` names."""
        return False

    @abstractmethod
    def text(self, folder: str | Path, config: TextConfig) -> text_encoders.T5:
        """Loads the model's own text encoder."""

    @abstractmethod
    def text_width(self, transformer: Any) -> int:
        """Returns the dimension of the text embeddings that the transformer takes."""

    @abstractmethod
    def predict(self, transformer: Any, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
        """Predicts the velocity of the noisy latents, in float32."""

    def image_latent(self, vae: Any, image: Float[Tensor, "B H W 3"], frames: int) -> Float[Tensor, "B F C h w"] | None:
        """Encodes the conditioning image. Returns None if that involves fresh noise, so that it cannot be cached."""
        return None

    def num_image_latent_frames(self, frames: int) -> int:
        """Returns the length of `image_latent` for a video of `frames` latent frames, or 0 if there is none."""
        return 0

    def image_condition(
        self,
        vae: Any,
        image: Float[Tensor, "B H W 3"],
        frames: int,
        noise: Noise,
        *,
        blur: bool,
        latent: Float[Tensor, "B G D h w"] | None = None,
    ) -> ImageChannels:
        """Builds the input channels that condition the transformer on the first frame. All zeros mean no image.

        `blur` turns on noise augmentation of the frame, for models that were pretrained with it. It is only for
        training. Pass a precomputed `latent` from `image_latent` to avoid encoding the frame again.
        """
        latent = self.image_latent(vae, image, frames) if latent is None else latent
        if latent is None:
            return latents.image_condition(vae, image, frames, noise, blur=blur)
        return self._to_image_channels(latent, frames, noise if blur else None)

    def _to_image_channels(self, latent: Float[Tensor, "B G D h w"], frames: int, noise: Noise | None) -> ImageChannels:
        """Converts an `image_latent` to input channels. By default it only adds noise, if `noise` is given."""
        return latent if noise is None else latents.add_image_noise(latent, noise)

    def with_image(self, x0: Noisy, image: ImageChannels) -> Noisy:
        """Puts the image's latent into the first latent frame, for base models that are conditioned in this way."""
        return x0

    def load_extra_parts(self, folder: str | Path) -> dict[str, Any]:
        """Loads the model's further components, such as an image encoder, and returns them by subfolder."""
        return {}

    def context(
        self, text: Text, extra_parts: Mapping[str, Any], image: Float[Tensor, "B H W 3"]
    ) -> Float[Tensor, "B N D"]:
        """Returns the context tokens for attention: the text, and for some base models the first frame too."""
        return text

    def transformer_input(self, noisy: Noisy, image: ImageChannels) -> Float[Tensor, "B F Y h w"]:
        """Concatenates the input channels: noisy video, first frame and conditions, then noisy geometry."""
        return torch.cat((noisy[:, :, : self.channels], image, noisy[:, :, self.channels :]), dim=2)

    def num_condition_channels(self, transformer: Any) -> int:
        """Counts the channels of the first frame and other conditions, which `predict` takes as `image`."""
        return transformer.config.in_channels - transformer.config.out_channels

    def num_context_tokens(self, transformer: Any) -> int:
        """Returns the usual number of tokens of the argument `text` of `predict`."""
        return transformer.config.max_text_seq_length

    def layer_weights(self, transformer: Any) -> float:
        """Counts the weights of a block that each video token passes through, in units of width², to estimate FLOPs.

        A standard block has 4 in its attention, and 8 in its MLP.
        """
        return 12.0

    def num_float32_flops(self, transformer: Any, num_tokens: int) -> float:
        """Counts the FLOPs of a forward pass that are in float32 under mixed precision, unless they are negligible."""
        return 0.0

    def divide_tokens(self, transformer: nn.Module, group: Any, ranks: int) -> None:
        """Turns on sequence parallelism, in place. Raises InputError if the base does not support it."""
        raise InputError("parallel.sequence_parallel: this base model does not support it, set it to 1")


def is_float32(module: nn.Module) -> bool:
    """Returns whether a module must not be cast to half precision, because the base's makers keep it in float32."""
    return getattr(module, "computes_in_float32", False)


def schedule_of(transformer: Any) -> dict[str, Any]:
    """Returns the scheduler config that a transformer was published with, or {} if it came without one."""
    return vars(transformer).get("schedule", {})


def check_schedule(transformer: Any, allowed: Mapping[str, tuple[Any, ...]]) -> None:
    """Raises InputError if the noise scheduler that came with a transformer has an unsupported setting.

    `allowed` lists the supported values by option name. Other options are not checked.
    """
    for name, value in schedule_of(transformer).items():
        if name in allowed and value not in allowed[name]:
            raise InputError(
                f"the base's {snapshot.SCHEDULER} has {name}={value}, expected {' or '.join(map(str, allowed[name]))}: "
                "worldreel does not support this noise schedule. Use a base model with its original scheduler."
            )


def pretrained(kind: Any, folder: str | Path, subfolder: str, dtype: torch.dtype | None = None) -> Any:
    """Loads a component of a diffusers model, such as its VAE or tokenizer, from a folder, a bucket or the hub.

    `kind` is the component's class. Pass a `dtype` for a network, and none otherwise. If torch's default device is
    `meta`, no weights are read. Raises InputError if the component does not exist, or if its weights do not fit it.
    """
    config_only = dtype is not None and torch.get_default_device().type == "meta"
    with _explain_missing(folder, subfolder):
        path = str(snapshot.fetch(folder, [f"{subfolder}/{'config.json' if config_only else '*'}"]))
        if dtype is None:
            return kind.from_pretrained(path, subfolder=subfolder)

        if not config_only:
            network, report = kind.from_pretrained(
                path, subfolder=subfolder, torch_dtype=dtype, output_loading_info=True
            )
            _check_weights(f"{folder}/{subfolder}", report, may_have_more=hasattr(kind, "config_class"))
            return network

        if hasattr(kind, "config_class"):  # a network of transformers
            return kind(kind.config_class.from_pretrained(path, subfolder=subfolder)).to(dtype)
        network = kind.from_config(network_config(kind, path, subfolder))
        return nn.Module.to(network, dtype)  # the `to` of diffusers warns


def _check_weights(part: str, report: Mapping[str, Any], *, may_have_more: bool) -> None:
    """Raises InputError if the loading report of `from_pretrained` lists missing or unexpected weights.

    `may_have_more` allows unexpected ones, because an encoder's file may also hold a decoder.
    """
    problems = {"missing_keys": "lacks"}
    if not may_have_more:
        problems["unexpected_keys"] = "has unknown"

    for key, problem in problems.items():
        names = sorted(report[key])
        if names:
            raise InputError(
                f"{part}: {problem} weights ({len(names)}, such as {names[0]}); download it again, "
                "or use the published base model"
            )


def network_config(kind: Any, folder: str | Path, subfolder: str) -> dict[str, Any]:
    """Reads a network's `config.json` through any diffusers class `kind`. Raises InputError if it does not exist."""
    with _explain_missing(folder, subfolder):
        return kind.load_config(str(snapshot.fetch(folder, [f"{subfolder}/config.json"])), subfolder=subfolder)


@contextmanager
def _explain_missing(folder: str | Path, subfolder: str) -> Iterator[None]:
    """Turns an OSError from loading a model into a short InputError, and silences the hub client's retry warnings."""
    from huggingface_hub.errors import LocalEntryNotFoundError

    hub_logger = logging.getLogger("huggingface_hub")
    level = hub_logger.level
    hub_logger.setLevel(logging.ERROR)
    try:
        yield
    except LocalEntryNotFoundError:
        fetch = messages.command("tools", "weights", "fetch", "--recipe", "train:tiny", "--set", f"model.base={folder}")
        raise InputError(
            f"{folder}: is neither a folder nor a downloaded model, and the Hugging Face Hub cannot be reached. "
            f"If it is a model on the Hub, download it with {fetch} when you have access; a dry run needs it too. "
            "Otherwise, give its folder with `--set model.base=FOLDER`."
        ) from None
    except OSError as error:
        reason = str(error).splitlines()[0]
        raise InputError(
            f"{folder}: no {subfolder} in the diffusers layout there ({reason}); "
            "give the folder of a complete diffusers model"
        ) from None
    finally:
        hub_logger.setLevel(level)
