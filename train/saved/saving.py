"""Saves the networks of a WorldReel model in the folder layout of diffusers."""

import copy
import json
import shutil
from pathlib import Path
from typing import Any

import diffusers
import torch
from peft.utils import get_peft_model_state_dict
from safetensors.torch import save_file
from torch import nn

from ...shared import config as configs
from ...shared import files
from .. import bases
from ..data.sample import FPS
from ..encoding import text_encoders
from ..models import dit, lora
from ..models.world_model import Models
from . import adapter_card
from .loading import WEIGHTS, with_text_encoder


def save(models: Models, folder: str | Path) -> None:
    """Saves the model in the layout of diffusers, with one subfolder for each network.

    LoRA adapters are merged into the transformer's weights, so that diffusers alone can load it. If the base has a
    diffusers pipeline, they are also saved in `adapters`. A model that was trained on cached text embeddings gets
    the base's text encoder, if that wrote them.
    """
    _write(with_text_encoder(models), Path(folder))


def _write(models: Models, folder: Path) -> None:
    """Writes the model's options, licences, scheduler and network weights into `folder`."""
    dtype = getattr(torch, models.config.export_dtype)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "model.yaml").write_bytes(configs.save(models.config))
    for name, text in models.licences.items():
        (folder / name).write_bytes(text)
    _save_scheduler(models, folder / "scheduler")
    if models.base.pipeline:
        _save_index(models, folder)

    _save(models.vae, dtype, folder / "vae")
    if isinstance(models.text, text_encoders.T5):
        _in_dtype(models.text.encoder, dtype).save_pretrained(folder / "text_encoder")
        models.text.tokenizer.save_pretrained(folder / "tokenizer")
    for name, part in models.extra_parts.items():
        part.save_pretrained(folder / name)

    _save(lora.merge(models.dit), dtype, folder / "transformer")
    if models.config.lora_rank and models.base.pipeline:
        _save_adapters(models.dit, models.base.pipeline, folder / "adapters")
        adapter_card.write(folder / "adapters", models.dit, models.config, (models.built_from or models.config).base)

    _save_weights(models.dpt, dtype, folder / "decoder")
    (folder / "decoder" / "config.json").write_text(json.dumps(models.dpt.config.model_dump(), indent=2))
    if models.renderer is not None:
        _save_weights(models.renderer, dtype, folder / "renderer")
    files.make_weights_readable(folder)


def _save_scheduler(models: Models, folder: Path) -> None:
    """Saves the noise scheduler, with the pipeline's defaults: steps, guidance, frame rate and prompt length."""
    scheduler = models.base.scheduler(models.dit)
    guidance = models.config.guidance or models.base.guidance
    sampler = {"num_inference_steps": models.config.sampling_steps, "guidance_scale": guidance}
    prompt = {"fps": models.config.fps or FPS, "length": getattr(models.text, "length", None)}

    # Diffusers keeps an unknown key without a warning if it begins with an underscore.
    scheduler.register_to_config(_sampler=sampler, _prompt=prompt)
    scheduler.save_pretrained(folder)


def _save_index(models: Models, folder: Path) -> None:
    """Writes `model_index.json`, which tells diffusers the classes of the pipeline and of its components.

    If the model needs a custom pipeline, its `pipeline.py` is copied into the folder too.
    """
    text = models.text if isinstance(models.text, text_encoders.T5) else None
    diffusers_parts = {"vae": models.vae, "transformer": models.dit, "scheduler": models.base.scheduler(models.dit)}
    transformers_parts = {
        "tokenizer": text.tokenizer if text else None,
        "text_encoder": text.encoder if text else None,
        **dict.fromkeys(models.base.extra_parts),
        **models.extra_parts,
    }

    index: dict[str, Any] = {name: ["diffusers", type(part).__name__] for name, part in diffusers_parts.items()}
    for name, part in transformers_parts.items():
        index[name] = [None, None] if part is None else ["transformers", type(part).__name__]
    index |= {"_diffusers_version": diffusers.__version__, "_class_name": models.base.pipeline}
    index |= models.base.pipeline_options

    custom_pipeline = models.base.wide_pipeline if dit.has_geometry(models.dit) else models.base.video_pipeline
    if custom_pipeline:
        index["_class_name"] = ["pipeline", custom_pipeline]
        shutil.copy(Path(bases.__file__).with_name("pipeline.py"), folder)
    (folder / "model_index.json").write_text(json.dumps(index, indent=2, sort_keys=True))


def _save_adapters(transformer: dit.Transformer, pipeline: str, folder: Path) -> None:
    """Saves the LoRA adapters in diffusers' format, and the fully trained first and last layers in a file beside them.

    `pipeline` is the name of the diffusers pipeline whose `load_lora_weights` will read the adapters.
    """
    layers = get_peft_model_state_dict(transformer)
    getattr(diffusers, pipeline).save_lora_weights(folder, transformer_lora_layers=layers)

    widened = {
        f"{name}.{key}": value.contiguous()
        for name, layer in lora.widened_layers(transformer).items()
        for key, value in layer.state_dict().items()
    }
    save_file(widened, folder / adapter_card.WIDENED)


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
