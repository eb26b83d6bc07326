"""Lists the supported base video models, and finds the one that a name, a folder or a transformer belongs to."""

from pathlib import Path
from typing import Any

from torch import nn

from ...shared.errors import InputError
from ..config.model import NEW_BASES
from ..extensions import Slot
from . import snapshot
from .base import Base, network_config
from .cogvideox import CogVideoX
from .wan import Wan
from .wan22 import Wan22

BASES: tuple[Base, ...] = (CogVideoX(), Wan22(), Wan())
"""The published bases."""
UNTRAINED = Slot[dict[str, Base]]("the bases that start from random weights, by the value of `model.base`")
VARIANTS = Slot[tuple[Base, ...]]("the bases with a transformer class of their own")


def _loaded_bases() -> tuple[Base, ...]:
    """Returns the base models that are registered so far, in the order in which they are matched to a transformer."""
    return *(VARIANTS.value or ()), *BASES


def of(transformer: nn.Module) -> Base:
    """Finds the base video model that a transformer belongs to, by its class and config."""
    config: Any = transformer.config
    return next(base for base in _loaded_bases() if isinstance(transformer, base.transformer) and base.fits(config))


def is_transformer(module: nn.Module) -> bool:
    """Returns whether a module is the diffusion transformer of a registered base model."""
    return any(isinstance(module, base.transformer) for base in _loaded_bases())


def is_published(name: str) -> bool:
    """Returns whether a value of `model.base` names pretrained weights rather than a random initialization."""
    return name not in NEW_BASES


def find(name: str | Path) -> Base:
    """Identifies which supported base model, such as CogVideoX or Wan, a folder or a hub name holds.

    `name` may also be that of a built-in model with random weights. Raises InputError if the model has an unsupported
    transformer, component or pipeline, or does not have the diffusers layout.
    """
    if name in NEW_BASES:
        return UNTRAINED.get()[str(name)]

    config = network_config(BASES[0].transformer, name, "transformer")
    index = snapshot.read_json(name, snapshot.INDEX)
    for part, kind in index.items():
        if isinstance(kind, list) and any(kind) and part not in (*snapshot.PARTS, "scheduler", "_class_name"):
            raise InputError(
                f"{name}: has a part `{part}`, which worldreel cannot load, so the model would be incomplete; "
                "use a base with one transformer, such as Wan-AI/Wan2.2-TI2V-5B-Diffusers"
            )

    if all(base.transformer.__name__ != config["_class_name"] for base in _loaded_bases()):
        VARIANTS.get()  # imports the experimental bases
    for base in _loaded_bases():
        if base.transformer.__name__ == config["_class_name"] and base.fits(config):
            pipeline = index.get("_class_name")  # a list in the models that worldreel exports
            if isinstance(pipeline, str) and pipeline not in (base.pipeline, *base.other_pipelines):
                raise InputError(
                    f"{name}: is a model for {pipeline}, a pipeline that worldreel does not support; "
                    f"use a model for {base.pipeline}"
                )
            return base

    supported_classes = dict.fromkeys(base.transformer.__name__ for base in _loaded_bases())
    raise InputError(f"{name}: holds a {config['_class_name']}, expected {' or '.join(supported_classes)}")
