"""Holds the networks of a WorldReel model together. `train.saved` builds, saves and loads them."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from jaxtyping import Float, Float64
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ..bases.base import Base
from ..config import ModelConfig
from ..data.latent_cache import LatentWriter
from ..data.sample import FPS, Batch, Predicted, check_size, copy_to_device
from ..data.window import Window
from ..encoding import latents, text_encoders
from ..encoding.latents import Latents, VideoVAE
from . import dit
from .dpt import TemporalDPT


@dataclass(frozen=True, kw_only=True, eq=False)
class Models:
    """The networks of a 4-D video model: its VAE, text encoder, diffusion transformer and geometry decoder.

    Usually only the transformer (`dit`) and the decoder (`dpt`) are trained.
    """

    config: ModelConfig
    base: Base
    vae: VideoVAE
    text: text_encoders.TextEncoder
    dit: dit.Transformer
    dpt: TemporalDPT
    alpha_bar: Float64[Tensor, " steps"]
    built_from: ModelConfig | None = None
    """The options with the place from which the base was read, such as a run's copy of it; None: `config`."""
    renderer: nn.Module | None = None
    extra_parts: Mapping[str, Any] = field(default_factory=dict)
    """Further parts that the base needs, by their folder."""
    licences: Mapping[str, bytes] = field(default_factory=dict)
    """The licence files of the base, by their names."""
    new_parts: tuple[str, ...] = ()
    """The names of the parts that start from random weights, because the base lacks them."""
    new_conditions: tuple[str, ...] = ()
    """The names of the conditions that the base has not learned."""
    cache: LatentWriter | None = None
    """Stores latents that had to be encoded; None: they are not stored."""
    clean_latents: dict[Window, Tensor] | None = None
    """The decoder's input for the samples that the reader keeps in memory, by `Batch.windows`; None: it keeps none."""
    swaps_on: torch.device | None = None
    """The GPU on which the transformer and the text encoder take turns to save memory; None if they need not."""

    def activate(self, network: nn.Module | None) -> None:
        """Moves `network` to the GPU and offloads the other large networks to the CPU, to save GPU memory.

        With None, all of them are offloaded. It does nothing if CPU offloading is off (`swaps_on` is None).
        """
        if self.swaps_on is None:
            return
        for module in self.swapped:
            if module is not network:
                nn.Module.to(module, "cpu")
        if network is not None:
            nn.Module.to(network, self.swaps_on)

    @property
    def swapped(self) -> list[nn.Module]:
        """The large networks that `activate` moves."""
        return [self.dit, *([self.text.encoder] if isinstance(self.text, text_encoders.T5) else [])]

    @property
    def device(self) -> torch.device:
        """Where the model computes. With `parallel.offload` its sharded weights are elsewhere, on the host."""
        if self.swaps_on is not None:
            return self.swaps_on
        weight = next(self.dit.parameters())
        return torch.device(weight.device_mesh.device_type) if isinstance(weight, DTensor) else weight.device

    @property
    def fps(self) -> float:
        """The default frame rate of generated clips."""
        return (self.config.fps or FPS) * self.config.upscale

    def latents(self, batch: Batch) -> Latents:
        """Returns the VAE latents of a batch's RGB and geometry videos.

        If the batch does not contain them, they are encoded now, and stored in the latent cache if there is one.
        """
        encoded = batch.encoded
        if encoded is None:
            encoded = latents.encode_batch(self.vae, batch, self.config.latent, self.base.image_latent)
            if self.cache is not None:
                self.cache.put(batch, encoded)
        return latents.scale_latents(self.vae, encoded)

    def decoder_input(self, x0: Float[Tensor, "B F Z h w"]) -> Float[Tensor, "B F C h w"]:
        """Selects the channels of the clean latents that the DPT decodes: either geometry or RGB."""
        channels = self.base.channels
        return x0[:, :, :channels] if self.dpt.config.reads == "rgb" else x0[:, :, channels:]

    def decode(self, x0: Float[Tensor, "B F Z h w"]) -> tuple[Float[Tensor, "B T H W 3"], Predicted]:
        """Decodes clean latents. Returns the RGB video and the DPT's geometry prediction."""
        self.activate(None)
        # The DPT may be sharded, so it runs first. A rank that runs out of memory in the VAE then blocks no other.
        predicted = self.dpt(self.decoder_input(x0))
        return latents.decode(self.vae, x0[:, :, : self.base.channels]), predicted

    def geometry_video(self, x0: Float[Tensor, "1 F Z h w"]) -> Float[Tensor, "T H W 3"] | None:
        """Decodes the video of depth and flow with the VAE. Returns None for a model without a geometry latent."""
        return latents.decode(self.vae, x0[:, :, self.base.channels :])[0] if dit.has_geometry(self.dit) else None

    def check_size(self, frames: int, height: int, width: int) -> None:
        """Raises InputError, with the nearest legal size, for clips that the model cannot generate."""
        check_size(frames, height, width, self.base.side, self.config.output_factor)

    @property
    def modules(self) -> list[nn.Module]:
        """Every network. With cached captions there is no text encoder."""
        renderer = [] if self.renderer is None else [self.renderer]
        return [self.vae, *self.swapped, self.dpt, *renderer, *self.extra_networks]

    def frozen(self, trained: Collection[str]) -> list[nn.Module]:
        """Returns those of the VAE, the transformer, the decoder and the renderer that `trained` does not name."""
        names = (name for name in ("vae", "dit", "dpt", "renderer") if name not in trained)
        return [network for name in names if (network := getattr(self, name)) is not None]

    @property
    def extra_networks(self) -> list[nn.Module]:
        return [part for part in self.extra_parts.values() if isinstance(part, nn.Module)]

    def context(self, captions: Sequence[str], image: Float[Tensor, "B H W 3"]) -> Float[Tensor, "B N D"]:
        """Encodes the context tokens for attention: the captions, and for some base models the first frame too."""
        self.activate(getattr(self.text, "encoder", None))
        return self.base.context(copy_to_device(self.text(captions), image.device), self.extra_parts, image)
