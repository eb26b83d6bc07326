"""The interfaces of annotators.

An annotator is a class of options with a `kind`, the resources that it needs, and `load()`. That runs once in each worker and
returns the loaded model: a `FlowModel` for flow, an `Annotate` for cameras, depth and motion. To add an annotator, write its file
and name it in its union in `pipelines/recipes.py`. A depth network gives `RawDepth`.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Protocol, runtime_checkable

import numpy as np
from jaxtyping import Float32, Int64, UInt8

from shared.clip import AnnotatedClip, Depth, Motion
from shared.config import Config


@dataclass(frozen=True, kw_only=True, eq=False)
class PairFlow:
    """Flow from the first to the second frame of each pair, in pixels of the given images."""

    flow: Float32[np.ndarray, "N H W 2"]
    uncertainty: Float32[np.ndarray, "N H W"] | None = None


Start = Callable[[int, int], Float32[np.ndarray, "H W 2"] | None]
"""Gives a first guess of the flow between two frames, the sum of the flows of the frames between; None: there are none."""


@runtime_checkable
class FlowModel(Protocol):
    """A loaded flow annotator. It takes any pairs of frames of one clip in one call, so that it can share work between them."""

    source: str

    def __call__(self, rgb: UInt8[np.ndarray, "T H W 3"], pairs: Int64[np.ndarray, "N 2"]) -> PairFlow: ...


@dataclass(frozen=True, kw_only=True, eq=False)
class RawDepth(Depth):
    """Depth as a network gives it, frame by frame. `annotate.depth.alignment` brings it into one world with the cameras."""

    frames: Sequence[int] | None = None
    """Those that the network saw, if not all: `z` of the others is 0, and flow carries depth there."""
    inverse: bool = False
    """`z` is inverse depth of unknown scale and shift, which parallax tells: clips of a still camera get no depth."""
    in_unit_of_cameras: bool = False
    """`z` comes from the clip's cameras, or together with them: there is nothing to join."""
    focal_px: float | None = None
    """The focal length that the network found, in pixels of the clip. Cameras take it where flow tells none."""

    @classmethod
    def of_frames(
        cls, z: Float32[np.ndarray, "K H W"], frames: Sequence[int], num_frames: int, **facts: Any
    ) -> "RawDepth":
        """From the maps of these frames of a clip; 0 is not valid."""
        of_all = np.zeros((num_frames, *z.shape[1:]), np.float32)
        of_all[list(frames)] = z
        return cls(z=of_all, valid=of_all > 0, frames=frames, **facts)

    def plain(self) -> Depth:
        """Without what only the join asks for."""
        return Depth(z=self.z, valid=self.valid, metric=self.metric, source=self.source)


@dataclass(frozen=True, kw_only=True, eq=False)
class NetworkDepth(Depth):
    """A network's depth after the join. The way of a rigid thing corrects it; other depth stays."""


@dataclass(frozen=True, kw_only=True, eq=False)
class RawMotion(Motion):
    """What triangulation finds to move, pixel by pixel. Masks of things take its place; those of other sources stay."""


@runtime_checkable
class Annotate(Protocol):
    """A loaded annotator. It returns the clip with its slots filled; slots that are filled already, such as truth, are kept."""

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip: ...


class Annotator(Config):
    """The base class of annotators."""

    licence: ClassVar[str] = "Apache-2.0"
    """The licence of its code and its published weights."""

    needs_cameras: ClassVar[bool] = True
    """For depth. False: it runs before the cameras, which can use the focal length that it finds."""

    tries_small: ClassVar[bool] = True
    """Whether a trial on a few small frames tells if it works. False: its `load()` tells."""

    sure: ClassVar[bool] = False
    """Whether it works on every CPU as long as its options ask for no network, so that it needs no trial."""

    cpus: float = 1.0
    """Cores that a worker reserves for it."""
    gpus: float = 0.0
    """Share of a GPU that a worker reserves for it; 0 runs on the CPU."""

    def terms(self) -> str:
        """The licence of the weights in use, which the index row of every clip names."""
        return self.licence

    def check(self) -> None:
        """Raises ValueError, one sentence, if the terms are not accepted. Called before any worker starts."""
