"""The contract of a stage: the labels that it reads and writes, its version, and how it is loaded."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pkgutil import resolve_name
from typing import Any

from annotate.networks.weights import Network


@dataclass(frozen=True, kw_only=True, eq=False)
class Stage:
    """One step of the plan. Labels are named as in `annotate.labels`."""

    name: str
    """Its name in the plan and in the journal."""
    kind: str
    """The name of its method, such as `moge2`."""
    load: Callable[[], Any]
    """Called once in each worker. It returns an `Annotate`; the stage that provides flow returns a `FlowModel`."""
    provides: tuple[str, ...]
    """Labels that it gives every clip."""
    offers: tuple[str, ...] = ()
    """Labels that it may give besides. They are discarded if another stage provides them, unless that one is a fallback."""
    requires: tuple[str, ...] = ()
    """Labels that it cannot run without."""
    uses: tuple[str, ...] = ()
    """Labels that it reads if a stage can give them before it."""
    scores: tuple[str, ...] | None = ()
    """The scores that it may give. None, for a plug-in that does not say: it may give any, and reads all labels before it."""
    is_fallback: bool = False
    """Whether it runs only if no other stage gives its labels."""
    version: int = 1
    """The version of its code. Raise it when its labels change: `--redo` then computes them again."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """The options that its labels depend on."""
    recorded: Mapping[str, Any] = field(default_factory=dict)
    """The defaults of the options that may change on resume. A clip records those that have another value."""
    saves_memory: str = ""
    """The options that lower its GPU memory, as advice."""
    licence: str = "Apache-2.0"
    gpus: float = 0.0
    is_shareable: bool = False
    """Whether `load` gets all of its networks from functions that are marked `@shareable`, so that workers can share them."""
    networks: tuple[Network, ...] = ()
    """The weights that it downloads."""

    def __str__(self) -> str:
        return f"{self.name} ({self.kind})"


def late(name: str) -> Callable[[], Any]:
    """A `load` that imports `module:function`. Stages import torch, which a plan does not need."""
    return partial(resolve_name, name)
