"""The way of a rigid thing, step by step."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from jaxtyping import Bool, Float64, Int64

Points = Float64[np.ndarray, "N 3"]


@dataclass(frozen=True, kw_only=True, eq=False)
class Seen:
    """The columns and rows of a thing's pixels in one frame, and their points in the world."""

    places: Int64[np.ndarray, "N 2"]
    points: Points


@dataclass(frozen=True, kw_only=True, eq=False)
class Move:
    """A thing from one frame to the next, in the world: its points go to `point @ turn.T + shift`."""

    now: Seen
    then: Seen | None
    turn: Float64[np.ndarray, "3 3"]
    shift: Float64[np.ndarray, " 3"]
    own: Bool[np.ndarray, " N"]
    """The pixels of `now` that go along."""
    sure: bool
    """If not, it is too rough for scene flow, though flow is no better."""
    lost: bool
    """Whether the clip's flow goes wrong here."""


Way = Mapping[int, Move]
"""By the frame that each begins in."""
