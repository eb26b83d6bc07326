"""The interfaces of annotators.

An annotator is a class of options with a `kind`, the labels that it reads and writes, and `load()`. That returns the
loaded model: a `FlowModel` for flow, an `Annotate` for everything else. It runs once in each worker, or once for each
GPU if it is marked `@shareable` (`annotate.networks.sharing`). To add a method, write one file in `annotate/flow`,
`annotate/depth` or `annotate/cameras`, and list its class in `pipelines/recipes.py`.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Protocol, runtime_checkable

import numpy as np
from jaxtyping import Float32, Int64, UInt8

from ..shared.config import FREE, RECORDED, Config, without_secrets
from ..shared.errors import InputError
from ..shared.plugins import is_built_in
from .labels import Inputs, Labels
from .networks.weights import HasNetworks
from .stage import Stage

CHAINING_VERSION = 2
"""The version of the code that turns any model's flow into labels. It is added to the version of every flow stage."""

_USUAL_LABELS = {"depth": "raw_depth", "cameras": "cameras"}
"""What a method in each of these sections of a recipe usually provides."""


@dataclass(frozen=True, kw_only=True, eq=False)
class PairFlow:
    """Flow from the first to the second frame of each pair, in pixels of the given images."""

    flow: Float32[np.ndarray, "N H W 2"]
    uncertainty: Float32[np.ndarray, "N H W"] | None = None


@runtime_checkable
class FlowModel(Protocol):
    """The interface of a loaded optical flow model: it takes a clip's frames and index pairs, and returns their flow.

    A flow annotator gets all pairs of adjacent frames in one call if GPU memory allows, so that it can share work
    between them. Other labeling stages receive a wrapper with this interface, which they may ask for distant frames
    too.
    """

    source: str

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow: ...


@runtime_checkable
class Annotate(Protocol):
    """The interface of a loaded annotator: it takes a clip, and returns the labels and scores that it declares.

    It is not called for a clip that already has those labels.
    """

    def __call__(self, clip: Inputs, flow: FlowModel) -> Labels: ...


class Annotator(Config):
    """The base class of labeling methods, such as a depth network.

    A subclass holds the method's options, declares the labels that it reads and writes, and loads its model.
    """

    licence: ClassVar[str] = "Apache-2.0"
    """The licence of the annotator's code and published weights. A plug-in that states none gets "unknown"."""

    provides: ClassVar[tuple[str, ...]] = ()
    """The labels that the annotator gives.

    If it is empty, the label has the name of the annotator's section in the recipe, such as `flow`. A method for depth
    or cameras must state it. `Stage` explains the fields up to `version`.
    """
    offers: ClassVar[tuple[str, ...]] = ()
    requires: ClassVar[tuple[str, ...]] = ()
    uses: ClassVar[tuple[str, ...]] = ()
    scores: ClassVar[tuple[str, ...] | None] = None
    is_fallback: ClassVar[bool] = False
    measures_scale: ClassVar[bool] = False
    version: ClassVar[int] = 1

    supports_smoke_test: ClassVar[bool] = True
    """Whether a smoke test on a few small frames shows that it works. False: only its `load()` is tried."""

    skip_smoke_test: ClassVar[bool] = False
    """Whether the annotator needs no smoke test as long as it runs on the CPU and loads no checkpoint file."""

    is_shareable: ClassVar[bool] = False
    """Whether workers can share its networks (see `Stage`). It need not be set if `load` itself is marked."""

    saves_memory: ClassVar[str] = ""
    """Advice for out-of-memory errors: the options that lower the annotator's GPU memory.

    Batches shrink by themselves.
    """

    cpus: Annotated[float, RECORDED] = 1.0
    """Number of CPU cores that a worker reserves for this annotator."""
    gpus: float = 0.0
    """Share of a GPU that a worker reserves for this annotator. With 0, the annotator runs on the CPU."""

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)

        # Our licences say nothing about the network that a plug-in loads.
        if not is_built_in(cls):
            own_classes = (vars(base) for base in cls.__mro__ if not is_built_in(base))
            cls.licence = next((names["licence"] for names in own_classes if "licence" in names), "unknown")

    def terms(self) -> str:
        """Returns the licence of the weights in use, which is stored in the index row of every clip."""
        return self.licence

    def check(self) -> None:
        """Raises InputError if the annotator cannot be used, for example because its licence is not accepted.

        It is called before any worker starts.
        """

    def load(self) -> Any:
        """Loads and returns the model. Raises InputError if it cannot be loaded."""
        raise InputError(
            f"The annotator class {type(self).__name__} has no load() method. Add one that returns the loaded model."
        )

    def label_options(self) -> dict[str, Any]:
        """Returns the options that the annotator's labels depend on, for its cache key.

        Options marked FREE change no label, so they always count with their default values. Nor does `trust_poses`.
        """
        return without_secrets(self.model_dump(mode="json", exclude={"trust_poses"})) | self.defaults_of(FREE)

    def working_bytes(self, frames: int, height: int, width: int) -> int:
        """Estimates the GPU memory that a clip needs besides the weights, with the smallest batches.

        The result is 0 if the need is small or unknown.
        """
        return 0

    def stages(self, key: str) -> tuple[Stage, ...]:
        """Describes this annotator as steps of the labeling pipeline, with their inputs, outputs and loaders.

        `key` is the annotator's section in the recipe, such as "depth". Most annotators are a single stage.
        Raises InputError if a method for depth or cameras does not say which labels it provides.
        """
        if not self.provides and key in _USUAL_LABELS:
            raise InputError(
                f"{key}: the annotator class {type(self).__name__} does not say which labels it returns. Add "
                f'`provides: ClassVar = ("{_USUAL_LABELS[key]}",)` to the class, and list the labels that it reads in '
                "`requires`. See docs/extend.md."
            )

        provides = self.provides or (key,)
        stage = Stage(
            name=key,
            kind=getattr(self, "kind", key),
            load=self.load,
            provides=provides,
            offers=self.offers,
            requires=self.requires,
            uses=self.uses,
            scores=self.scores,
            is_fallback=self.is_fallback,
            measures_scale=self.measures_scale,
            version=self.version + (CHAINING_VERSION if "flow" in provides else 0),
            options=self.label_options(),
            recorded=self.defaults_of(RECORDED),
            saves_memory=self.saves_memory,
            licence=self.terms(),
            gpus=self.gpus,
            is_shareable=self.is_shareable or hasattr(self.load, "is_shareable"),
            networks=self.networks() if isinstance(self, HasNetworks) else (),
        )
        return (stage,)
