"""The interface between the trainer and a published model. Everything special to one model is in the file of its name."""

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
    """An image-to-video model as the trainer sees it.

    Its latents have a standard deviation near 1. It predicts the velocity of `train.bases.diffusion` at 1000 times; a subclass
    converts whatever the published model predicts.
    """

    transformer: ClassVar[Any]
    """The transformer's class in diffusers."""
    vae: ClassVar[Any]
    """The video VAE's class in diffusers."""
    pipeline: ClassVar[str]
    """The name of the model's pipeline in diffusers; empty if there is none."""
    wide_pipeline: ClassVar[str]
    """The name of the pipeline for two latents, in `train.bases.pipeline`."""
    video_pipeline: ClassVar[str] = ""
    """The pipeline in `train.bases.pipeline` for a model without geometry; empty if that of diffusers gives the same result."""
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
    """Side of a latent cell in pixels."""
    image_channels: ClassVar[int] = 16
    """Number of input channels that show the first frame."""
    input_layer: ClassVar[str]
    """Name of the submodule that turns patches into tokens."""
    rows_by_channel: ClassVar[bool]
    """Whether the output layer's rows are sorted by channel first, and then by pixel of the patch."""
    min_noise: ClassVar[float] = 0.0
    """The noise share (1 - alpha_bar) below which a timestep's loss is scaled down, by (1 - alpha_bar) / min_noise."""
    extra_parts: ClassVar[tuple[str, ...]] = ()
    """Folders of further parts that the model needs, see `load_extra_parts`."""

    @property
    def side(self) -> int:
        """The number of pixels that a video's sides must be multiples of: the transformer joins 2 x 2 latent cells."""
        return 2 * self.cell

    @classmethod
    def fits(cls, config: Mapping[str, Any]) -> bool:
        """Whether the config of a transformer of this class is that of this base: several can share a class."""
        return True

    @abstractmethod
    def check(self, transformer: Any, vae: Any = None) -> None:
        """Raises InputError for another version of the model, which would otherwise run with wrong conventions."""

    def _check_channels(self, transformer: Any, *also: int) -> None:
        """Raises InputError unless the input channels are the published ones, those `also` named, or widened by geometry."""
        found = transformer.config.in_channels
        published = self.channels + self.image_channels
        known = {self.channels: (published, *also), 2 * self.channels: (published + self.channels,)}
        if found not in known.get(transformer.config.out_channels, ()):
            raise InputError(
                f"the transformer has {found} input and {transformer.config.out_channels} output channels, expected "
                f"{published} and {self.channels}: this variant is not supported. Use the original image-to-video model."
            )

    def negative_prompt(self) -> str:
        """The published prompt that guidance leads away from."""
        return ""

    def sampling_method(self, transformer: Any) -> str:
        """How the base's own scheduler denoises: by "ddim" or "dpm" of `train.bases.diffusion`, or else by `sample`."""
        return "ddim"

    def sample(
        self, transformer: Any, start: Sample, image: ImageChannels, text: Text, steps: int, guide: Guide
    ) -> Sample:
        """Denoises one sample with the base's own scheduler. `image` and `text` have a row for each prompt."""
        raise NotImplementedError

    @abstractmethod
    def alpha_bar(self, transformer: Any) -> Float64[Tensor, " steps"]:
        """The share of signal in the variance of the noisy latents, at each diffusion time."""

    @abstractmethod
    def scheduler(self, transformer: Any) -> Any:
        """The base's noise schedule as a scheduler of diffusers."""

    def networks(self, folder: str | Path, config: ModelConfig) -> tuple[Any, Any]:
        """Loads the VAE and the transformer."""
        vae = pretrained(self.vae, folder, "vae", torch.float32)
        transformer = pretrained(self.transformer, folder, "transformer", getattr(torch, config.dtype))
        transformer.schedule = snapshot.read_json(folder, snapshot.SCHEDULER)  # see `schedule_of`
        return vae, transformer

    def loads_vae(self, config: ModelConfig) -> bool:
        """Whether a model that starts from random weights loads the trained VAE that `model.vae` names."""
        return False

    @abstractmethod
    def text(self, folder: str | Path, config: TextConfig) -> text_encoders.T5:
        """Loads the model's own text encoder."""

    @abstractmethod
    def text_width(self, transformer: Any) -> int:
        """Width of the text embeddings that the transformer takes."""

    @abstractmethod
    def predict(self, transformer: Any, noisy: Noisy, image: ImageChannels, text: Text, t: Times) -> Noisy:
        """Predicts the velocity of the noisy latents, in float32."""

    def image_latent(self, vae: Any, image: Float[Tensor, "B H W 3"], frames: int) -> Float[Tensor, "B F C h w"] | None:
        """The latent that shows the first frame; None for a base that encodes it under fresh noise, so that it cannot be kept."""
        return None

    def num_image_latent_frames(self, frames: int) -> int:
        """Returns the number of latent frames of `image_latent`, for a video with this many. It is 0 if there is none."""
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
        """The channels that show the first frame to the transformer; zeros show none.

        `blur` adds noise to the frame, if the base was trained so. It is never set when sampling. `latent` is the `image_latent`,
        if that is known already.
        """
        latent = self.image_latent(vae, image, frames) if latent is None else latent
        if latent is None:
            return latents.image_condition(vae, image, frames, noise, blur=blur)
        return self._show(latent, frames, noise if blur else None)

    def _show(self, latent: Float[Tensor, "B G D h w"], frames: int, noise: Noise | None) -> ImageChannels:
        """The transformer's image channels for an `image_latent`: by default the latent itself, blurred if there is `noise`."""
        return latent if noise is None else latents.add_image_noise(latent, noise)

    def with_image(self, x0: Noisy, image: ImageChannels) -> Noisy:
        """The clean latents, with the first latent frame replaced by the image's for a base that takes that frame as given."""
        return x0

    def load_extra_parts(self, folder: str | Path) -> dict[str, Any]:
        """Loads the `extra_parts`, by their folder."""
        return {}

    def context(
        self, text: Text, extra_parts: Mapping[str, Any], image: Float[Tensor, "B H W 3"]
    ) -> Float[Tensor, "B N D"]:
        """The tokens that attention reads beside the video: the text, and for some bases the first frame too."""
        return text

    def transformer_input(self, noisy: Noisy, image: ImageChannels) -> Float[Tensor, "B F Y h w"]:
        """The channels in the transformer's order: noisy video, first frame and conditions, noisy geometry."""
        return torch.cat((noisy[:, :, : self.channels], image, noisy[:, :, self.channels :]), dim=2)

    def num_condition_channels(self, transformer: Any) -> int:
        """Returns the number of channels of the argument `image` of `predict`."""
        return transformer.config.in_channels - transformer.config.out_channels

    def num_context_tokens(self, transformer: Any) -> int:
        """Returns the usual number of tokens of the argument `text` of `predict`."""
        return transformer.config.max_text_seq_length

    def layer_weights(self, transformer: Any) -> float:
        """Weights of a layer that multiply every video token, in units of its width squared: 4 of attention, 8 of the MLP."""
        return 12.0

    def divide_tokens(self, transformer: nn.Module, group: Any, ranks: int) -> None:
        """Turns on sequence parallelism, in place. Raises InputError if the base does not support it."""
        raise InputError("parallel.sequence_parallel: this base model does not support it, set it to 1")


def schedule_of(transformer: Any) -> dict[str, Any]:
    """The config of the scheduler that a transformer was published with; empty if it came without one."""
    return vars(transformer).get("schedule", {})


def check_schedule(transformer: Any, known: Mapping[str, tuple[Any, ...]]) -> None:
    """Raises InputError if an option of the transformer's scheduler has none of the `known` values."""
    for name, found in schedule_of(transformer).items():
        if found not in known.get(name, (found,)):
            raise InputError(
                f"the base's {snapshot.SCHEDULER} has {name}={found}, expected {' or '.join(map(str, known[name]))}: "
                "worldreel does not support this noise schedule. Use a base model with its original scheduler."
            )


def pretrained(kind: Any, folder: str | Path, subfolder: str, dtype: torch.dtype | None = None) -> Any:
    """Loads a part of a model from a folder, or from the hub if there is no such folder. A network needs a `dtype`.

    On the device `meta` the weights of a network are not read. Raises InputError if the part does not exist.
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
        return nn.Module.to(
            kind.from_config(network_config(kind, path, subfolder)), dtype
        )  # the `to` of diffusers warns


def _check_weights(part: str, report: Mapping[str, Any], *, may_have_more: bool) -> None:
    """Raises InputError for weights that the libraries leave random or skip. An encoder's file may also hold a decoder."""
    for kind, problem in (("missing_keys", "lacks"), *([] if may_have_more else [("unexpected_keys", "has unknown")])):
        if names := sorted(report[kind]):
            raise InputError(
                f"{part}: {problem} weights ({len(names)}, such as {names[0]}); download it again, "
                "or use the published base model"
            )


def network_config(kind: Any, folder: str | Path, subfolder: str) -> dict[str, Any]:
    """The config of a network of diffusers; `kind` can be any class of diffusers. Raises InputError if it does not exist."""
    with _explain_missing(folder, subfolder):
        return kind.load_config(str(snapshot.fetch(folder, [f"{subfolder}/config.json"])), subfolder=subfolder)


@contextmanager
def _explain_missing(folder: str | Path, subfolder: str) -> Iterator[None]:
    """Raises InputError with one sentence if files are missing, and silences the hub client's warnings about each attempt."""
    client = logging.getLogger("huggingface_hub")
    level = client.level
    client.setLevel(logging.ERROR)
    try:
        yield
    except OSError as error:
        reason = str(error).splitlines()[0]
        raise InputError(
            f"{folder}: no {subfolder} in the diffusers layout there ({reason}); "
            "give the folder of a complete diffusers model"
        ) from None
    finally:
        client.setLevel(level)
