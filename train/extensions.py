"""The only way from the paper's model to `train.experiments`, which is loaded by its name when an option asks for a part of it.

Training and sampling with the paper's options never call `load`.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any, Protocol, cast, runtime_checkable


@runtime_checkable
class Extensions(Protocol):
    """What `train.experiments.hooks` offers. The functions are documented there."""

    NEW_BASES: dict[str, Any]
    build_renderer: Callable[..., Any]
    renderer_losses: Callable[..., Any]
    decode: Callable[..., Any]


def load() -> Extensions:
    """Loads the experiments, which also makes their bases known to `train.bases`."""
    return cast(Extensions, import_module("train.experiments.hooks"))
