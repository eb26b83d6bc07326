"""Builds the networks of a WorldReel model from its base model, or loads them from a saved model's folder."""

import functools
import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from ...shared.errors import InputError
from ...shared.files.denials import Denied
from .. import bases
from ..bases import snapshot
from ..bases.base import Base, pretrained
from ..config import Conditions, DecoderConfig, ModelConfig
from ..config.upgrade import load_model_config
from ..encoding import text_encoders
from ..extensions import Slot
from ..models import dit, lora
from ..models.dpt import TemporalDPT
from ..models.world_model import Models
from . import integrity, origin, text_cache, upgrade

log = logging.getLogger(__name__)

PARTS = ("vae", "text_encoder", "transformer", "decoder", "renderer")
WEIGHTS = "diffusion_pytorch_model.safetensors"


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
    """Loads a model that `saving.save` wrote. Raises InputError if one of its files is missing or damaged."""
    integrity.check(folder)
    config = load_model_config(folder / "model.yaml")
    models = _build(config, folder, (folder, config))
    return with_text_encoder(models)  # releases up to 0.2.1253 saved none


def with_text_encoder(models: Models) -> Models:
    """Returns the model with a real text encoder instead of precomputed embeddings, so that it takes any prompt.

    If the base model lacks the encoder that computed the embeddings, it warns and returns the model unchanged.
    """
    if not isinstance(models.text, text_encoders.CachedText):
        return models

    source_config = models.built_from or models.config
    encoder = encoder_behind_cache(source_config)
    if encoder is None or not text_cache.is_written_by(models.text.folder, encoder):
        log.warning(
            f"{models.config.base}: lacks the text encoder that wrote the embedding cache {models.text.folder}, "
            "so the model takes only the prompts that are cached there"
        )
        return models
    return replace(
        models, text=encoder, config=models.config.changed(text=text_cache.without_cache(source_config).text)
    )


def describe_origin(models: Models) -> str:
    """Returns a log line that says which networks were loaded from the base model, and which are new."""
    absent = {"renderer": models.renderer is None, "text_encoder": not isinstance(models.text, text_encoders.T5)}
    loaded = [part for part in (*PARTS, *models.extra_parts) if not absent.get(part) and part not in models.new_parts]
    if loaded and (Path(models.config.base) / "adapters").is_dir():
        loaded.append("adapters (merged into the transformer)")
    new = [part for part in models.new_parts if not absent.get(part)]

    source = models.config.base if bases.is_published(models.config.base) else models.config.vae
    was_loaded = f"loaded from {source}: {', '.join(loaded)}" if loaded else "no pretrained weights"
    return f"model: {was_loaded}; new: {', '.join(new) or 'nothing'}"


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
