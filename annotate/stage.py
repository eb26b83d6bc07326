"""The contract of a stage: the labels that it reads and writes, its version, and how it is loaded."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pkgutil import resolve_name
from typing import Any

from .networks.weights import Network


@dataclass(frozen=True, kw_only=True, eq=False)
class Stage:
    """One step of the labeling pipeline: the labels that it reads and writes, and how to load its model.

    Labels are named as in `annotate.labels`.
    """

    name: str
    """The stage's name in the plan and in the journal."""
    kind: str
    """The name of the stage's method, such as `moge2`."""
    load: Callable[[], Any]
    """Called once in each worker. It returns an `Annotate`; the stage that provides flow returns a `FlowModel`."""
    load_for_given_instances: Callable[[], Any] | None = None
    """Replaces `load` if all clips come with their object masks. It needs none of the stage's `networks`."""
    provides: tuple[str, ...]
    """Labels that the stage gives every clip."""
    offers: tuple[str, ...] = ()
    """Labels that the stage may also give.

    They are discarded if another stage provides them, unless that one is a fallback.
    """
    requires: tuple[str, ...] = ()
    """Labels that the stage cannot run without."""
    uses: tuple[str, ...] = ()
    """Optional inputs: labels that the stage reads if an earlier stage can give them."""
    scores: tuple[str, ...] | None = ()
    """The scores that the stage may give.

    None, for a plug-in that does not say: it may give any, and reads all earlier labels.
    """
    is_fallback: bool = False
    """Whether the stage runs only if no other stage gives its labels."""
    measures_scale: bool = False
    """Whether the meters of the stage's depth or cameras come from a sensor. Otherwise they count as a guess."""
    version: int = 1
    """The version of the stage's code. Raise it when its labels change: `--redo` then computes them again."""
    options: Mapping[str, Any] = field(default_factory=dict)
    """The options that the stage's labels depend on."""
    recorded: Mapping[str, Any] = field(default_factory=dict)
    """The defaults of the options that may change on resume. A clip records those that have another value."""
    saves_memory: str = ""
    """Advice for out-of-memory errors: the options that lower the stage's GPU memory."""
    licence: str = "Apache-2.0"
    gpus: float = 0.0
    is_shareable: bool = False
    """Whether workers can share the stage's networks. `load` must get all of them from `@shareable` functions."""
    networks: tuple[Network, ...] = ()
    """The weights that the stage downloads."""

    def __str__(self) -> str:
        return f"{self.name} ({self.kind})"


def lazy_loader(name: str) -> Callable[[], Any]:
    """Returns a `Stage.load` that imports `module:function` only when called, so that planning needs no torch."""
    return partial(resolve_name, name)
