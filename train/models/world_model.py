"""Builds, saves and loads the networks of a WorldReel model. On disk they have the folder layout of diffusers."""

import copy
import functools
import json
import logging
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import diffusers
import torch
from jaxtyping import Float, Float64
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ...shared import config as configs
from ...shared import files
from ...shared.errors import InputError
from ...shared.files.denials import Denied
from .. import bases
from ..bases import snapshot
from ..bases.base import Base, pretrained
from ..config import Conditions, DecoderConfig, ModelConfig
from ..config.upgrade import load_model_config
from ..data.latent_cache import LatentWriter
from ..data.sample import FPS, Batch, Predicted, check_size, copy_to_device
from ..data.window import Window
from ..encoding import latents, text_encoders
from ..encoding.latents import Latents, VideoVAE
from ..extensions import Slot
from . import adapter_card, dit, integrity, lora, origin, text_cache, upgrade
from .dpt import TemporalDPT

log = logging.getLogger(__name__)

PARTS = ("vae", "text_encoder", "transformer", "decoder", "renderer")
WEIGHTS = "diffusion_pytorch_model.safetensors"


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

    def describe_origin(self) -> str:
        """Returns a log line that says which networks were loaded from the base model, and which are new."""
        absent = {"renderer": self.renderer is None, "text_encoder": not isinstance(self.text, text_encoders.T5)}
        loaded = [part for part in (*PARTS, *self.extra_parts) if not absent.get(part) and part not in self.new_parts]
        if loaded and (Path(self.config.base) / "adapters").is_dir():
            loaded.append("adapters (merged into the transformer)")
        new = [part for part in self.new_parts if not absent.get(part)]

        source = self.config.base if bases.is_published(self.config.base) else self.config.vae
        was_loaded = f"loaded from {source}: {', '.join(loaded)}" if loaded else "no pretrained weights"
        return f"model: {was_loaded}; new: {', '.join(new) or 'nothing'}"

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

    def with_text_encoder(self) -> "Models":
        """Returns the model with a real text encoder instead of precomputed embeddings, so that it takes any prompt.

        If the base model lacks the encoder that computed the embeddings, it warns and returns the model unchanged.
        """
        if not isinstance(self.text, text_encoders.CachedText):
            return self

        source_config = self.built_from or self.config
        encoder = encoder_behind_cache(source_config)
        if encoder is None or not text_cache.is_written_by(self.text.folder, encoder):
            log.warning(
                f"{self.config.base}: lacks the text encoder that wrote the embedding cache {self.text.folder}, "
                "so the model takes only the prompts that are cached there"
            )
            return self
        return replace(
            self, text=encoder, config=self.config.changed(text=text_cache.without_cache(source_config).text)
        )

    def save(self, folder: str | Path) -> None:
        """Saves the model in the layout of diffusers, with one subfolder for each network.

        LoRA adapters are merged into the transformer's weights, so that diffusers alone can load it. If the base has a
        diffusers pipeline, they are also saved in `adapters`. A model that was trained on cached text embeddings gets
        the base's text encoder, if that wrote them.
        """
        self.with_text_encoder()._write(Path(folder))

    def _write(self, folder: Path) -> None:
        """Writes the model's options, licences, scheduler and network weights into `folder`."""
        dtype = getattr(torch, self.config.export_dtype)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "model.yaml").write_bytes(configs.save(self.config))
        for name, text in self.licences.items():
            (folder / name).write_bytes(text)
        self._save_scheduler(folder / "scheduler")
        if self.base.pipeline:
            self._save_index(folder)

        _save(self.vae, dtype, folder / "vae")
        if isinstance(self.text, text_encoders.T5):
            _in_dtype(self.text.encoder, dtype).save_pretrained(folder / "text_encoder")
            self.text.tokenizer.save_pretrained(folder / "tokenizer")
        for name, part in self.extra_parts.items():
            part.save_pretrained(folder / name)

        _save(lora.merge(self.dit), dtype, folder / "transformer")
        if self.config.lora_rank and self.base.pipeline:
            lora.save(self.dit, self.base.pipeline, folder / "adapters")
            adapter_card.write(folder / "adapters", self.dit, self.config, (self.built_from or self.config).base)

        _save_weights(self.dpt, dtype, folder / "decoder")
        (folder / "decoder" / "config.json").write_text(json.dumps(self.dpt.config.model_dump(), indent=2))
        if self.renderer is not None:
            _save_weights(self.renderer, dtype, folder / "renderer")
        files.make_weights_readable(folder)

    def _save_scheduler(self, folder: Path) -> None:
        """Saves the noise scheduler, with the pipeline's defaults: steps, guidance, frame rate and prompt length."""
        scheduler = self.base.scheduler(self.dit)
        guidance = self.config.guidance or self.base.guidance
        sampler = {"num_inference_steps": self.config.sampling_steps, "guidance_scale": guidance}
        prompt = {"fps": self.config.fps or FPS, "length": getattr(self.text, "length", None)}

        # Diffusers keeps an unknown key without a warning if it begins with an underscore.
        scheduler.register_to_config(_sampler=sampler, _prompt=prompt)
        scheduler.save_pretrained(folder)

    def _save_index(self, folder: Path) -> None:
        """Writes `model_index.json`, which tells diffusers the classes of the pipeline and of its components.

        If the model needs a custom pipeline, its `pipeline.py` is copied into the folder too.
        """
        text = self.text if isinstance(self.text, text_encoders.T5) else None
        diffusers_parts = {"vae": self.vae, "transformer": self.dit, "scheduler": self.base.scheduler(self.dit)}
        transformers_parts = {
            "tokenizer": text.tokenizer if text else None,
            "text_encoder": text.encoder if text else None,
            **dict.fromkeys(self.base.extra_parts),
            **self.extra_parts,
        }

        index: dict[str, Any] = {name: ["diffusers", type(part).__name__] for name, part in diffusers_parts.items()}
        for name, part in transformers_parts.items():
            index[name] = [None, None] if part is None else ["transformers", type(part).__name__]
        index |= {"_diffusers_version": diffusers.__version__, "_class_name": self.base.pipeline}
        index |= self.base.pipeline_options

        custom_pipeline = self.base.wide_pipeline if dit.has_geometry(self.dit) else self.base.video_pipeline
        if custom_pipeline:
            index["_class_name"] = ["pipeline", custom_pipeline]
            shutil.copy(Path(bases.__file__).with_name("pipeline.py"), folder)
        (folder / "model_index.json").write_text(json.dumps(index, indent=2, sort_keys=True))


RENDERER = Slot[Callable[[ModelConfig, int, int, Path], nn.Module]]("the renderer")
"""Builds the renderer from the options, the latent's channels, the side of a latent cell, and its weight file."""


def build(config: ModelConfig) -> Models:
    """Builds the model with which training starts: loads the base model's networks, and initializes the others."""
    return _build(config, snapshot.without_address(config.base), origin.find(config.base))


def _build(config: ModelConfig, source: str | Path, trained: tuple[Path, ModelConfig] | None) -> Models:
    """Loads the networks that the model at `source` has, and initializes the others from `config.seed`.

    `trained` is the folder and the options of that model if worldreel trained it, and otherwise None.
    """
    folder = trained[0] if trained else Path(source)
    base = bases.find(source)
    uncached = text_cache.without_cache(config)
    is_random = not bases.is_published(str(source))
    has_new_text = is_random or (uncached.text.kind == "bytes" and not (folder / "text_encoder").is_dir())

    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(config.seed % 2**64)
        vae, transformer = base.networks(source, uncached)
        if config.text.kind == "cached" and has_new_text:
            # Consume the same random numbers as a run without the cache, so that the later weights are equal.
            _build_text_encoder(uncached, base, folder)
        text = _build_text_encoder(config, base, folder)

        transformer, condition_weights = dit.remove_conditions(
            transformer, trained[1].conditions if trained else Conditions()
        )
        # text-to-video models lack the input channels for the first frame
        missing_channels = base.channels + base.image_channels - transformer.config.in_channels
        geometry_channels = base.channels if config.geometry_latent else 0
        if missing_channels + geometry_channels:
            transformer = dit.widen(
                transformer, missing_channels + geometry_channels, geometry_channels, rows=config.geometry_rows
            )
        base.check(transformer, vae)
        transformer = dit.add_conditions(transformer, config.conditions, condition_weights)
        if config.lora_rank:
            transformer = lora.add(transformer, config.lora_rank)

        dpt = TemporalDPT(config.decoder_config, in_channels=base.channels, cell=base.cell)
        renderer_file = upgrade.renderer_folder(folder) / WEIGHTS
        renderer = None
        if config.renderer:
            renderer = RENDERER.get()(config, transformer.config.out_channels, base.cell, renderer_file)
        adds_branch = trained is not None and origin.adds_motion_branch(config, trained[1])
        has_decoder = trained is not None and origin.loads_decoder(config, trained)
        if has_decoder:
            dpt = _load_decoder(folder, base, config.decoder_config if adds_branch else None)

    expected_width = base.text_width(transformer)
    if text.width != expected_width:
        raise InputError(
            f"The text embeddings are {text.width} wide, the transformer expects {expected_width}. "
            "Set model.text.kind=t5 to use the base model's own text encoder."
        )

    with torch.device("cpu"):  # the networks can be on `meta`
        alpha_bar = base.alpha_bar(transformer)
    dtype = getattr(torch, config.dtype)
    if transformer.dtype != dtype:
        transformer = transformer.to(dtype)
    base.set_published_precision(transformer)

    is_new = {
        "vae": is_random and not base.loads_vae(config),
        "text_encoder": has_new_text,
        "transformer": is_random,
        "the transformer's added channels": not is_random and missing_channels + geometry_channels,
        **{f"the condition {name}": name not in condition_weights for name in config.conditions.active},
        "adapters": config.lora_rank,
        "decoder": not has_decoder,
        "the decoder's motion branch": has_decoder and adds_branch,
        "renderer": not renderer_file.exists(),
    }
    return Models(
        config=config,
        built_from=config,
        base=base,
        vae=vae.eval().requires_grad_(False),
        text=text,
        dit=transformer,
        dpt=dpt.to(dtype),
        alpha_bar=alpha_bar,
        renderer=renderer,
        extra_parts=base.load_extra_parts(source),
        licences={} if is_random else _read_licences(source),
        new_parts=tuple(part for part, new in is_new.items() if new),
        new_conditions=tuple(name for name in config.conditions.active if name not in condition_weights),
    )


def _read_licences(source: str | Path) -> dict[str, bytes]:
    """Reads the licence files of a base whose weights have loaded. If the Hub denies them, `publish` asks again."""
    try:
        return snapshot.read_licences(source)
    except Denied:
        return {}


def text_encoder(config: ModelConfig) -> text_encoders.TextEncoder:
    """Builds a model's text encoder with the weights that training would use, to precompute prompt embeddings.

    Raises InputError if the config says that captions are cached already.
    """
    if config.text.kind == "cached":
        raise InputError("model.text.kind is cached, but writing the cache needs a text encoder: set it to t5 or bytes")
    if config.text.kind == "t5" and bases.is_published(config.base):
        return _build_text_encoder(config, bases.find(config.base), Path(snapshot.without_address(config.base)))
    return build(config).text  # random weights depend on all that is drawn before them


def encoder_behind_cache(config: ModelConfig) -> text_encoders.T5 | None:
    """Builds the real text encoder for a model that is configured to use precomputed prompt embeddings.

    Returns None if the base model does not include that encoder.
    """
    uncached = text_cache.without_cache(config)
    try:
        encoder = text_encoder(uncached)
    except Denied:
        raise
    except InputError:
        return None
    assert isinstance(encoder, text_encoders.T5)
    return encoder


def load(folder: Path) -> Models:
    """Loads a model that `Models.save` wrote. Raises InputError if one of its files is missing or damaged."""
    integrity.check(folder)
    config = load_model_config(folder / "model.yaml")
    models = _build(config, folder, (folder, config))
    return models.with_text_encoder()  # releases up to 0.2.1253 saved none


def _load_decoder(folder: Path, base: Base, with_branch: DecoderConfig | None) -> TemporalDPT:
    """Loads a saved model's geometry decoder, the DPT network that predicts geometry from latents.

    To add a new, untrained branch for motion prediction, pass the extended decoder's config as `with_branch`.
    """
    config = DecoderConfig.model_validate_json((folder / "decoder" / "config.json").read_text())
    with torch.device("cpu"):  # it is small: every rank can read it
        dpt = TemporalDPT(with_branch or config, in_channels=base.channels, cell=base.cell)
    weights = upgrade.upgrade_decoder(load_file(folder / "decoder" / WEIGHTS), config)
    dpt.load_state_dict(weights if with_branch is None else dpt.state_dict() | weights)
    return dpt


def _build_text_encoder(config: ModelConfig, base: Base, folder: Path) -> text_encoders.TextEncoder:
    """Builds the configured text encoder: an embedding cache, the base model's T5, or a tiny byte-level T5.

    The byte-level T5 is loaded from `folder` if it was saved there, and otherwise gets random weights.
    """
    text = config.text
    if text.kind == "cached":
        return text_encoders.CachedText(Path(text.folder))

    from transformers import T5Config, T5EncoderModel
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()  # it would break the trainer's own

    if text.kind == "t5":
        return base.text(folder, text)
    if (folder / "text_encoder").is_dir():
        encoder = pretrained(T5EncoderModel, folder, "text_encoder", getattr(torch, text.dtype))
        return text_encoders.T5(_byte_tokenizer(), encoder, text.length)

    t5 = T5Config(
        vocab_size=384, d_model=text.width, d_kv=text.width // 2, d_ff=2 * text.width, num_layers=1, num_heads=2
    )
    return text_encoders.T5(_byte_tokenizer(), T5EncoderModel(t5).to(getattr(torch, text.dtype)), text.length)


@functools.cache
def _byte_tokenizer() -> Any:
    """Returns the tokenizer of the byte-level T5. Creating it takes a third of the time of building a tiny model."""
    from transformers import ByT5Tokenizer

    return ByT5Tokenizer()


def _in_dtype(module: Any, dtype: torch.dtype) -> Any:
    """Returns a half-precision copy of the module if `dtype` is float16, and otherwise the module itself."""
    return copy.deepcopy(module).half() if dtype == torch.float16 else module


def _save_weights(module: nn.Module, dtype: torch.dtype, folder: Path) -> None:
    """Saves the weights of a network that is not a class of diffusers."""
    folder.mkdir(exist_ok=True)
    weights = {name: value.contiguous() for name, value in _in_dtype(module, dtype).state_dict().items()}
    save_file(weights, folder / WEIGHTS)


def _save(module: Any, dtype: torch.dtype, folder: Path) -> None:
    """Saves a network of diffusers, without the private path that it was loaded from."""
    module.register_to_config(_name_or_path="")
    _in_dtype(module, dtype).save_pretrained(folder)
