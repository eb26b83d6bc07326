"""The contract of a condition: an input of the transformer beside the first frame and the prompt."""

from abc import abstractmethod
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from ...shared.clip import AnnotatedClip
from ...shared.config import Config

Values = Any
"""A float tensor `B K ...`: what a condition says about each latent frame of each sample."""
Maps = Any
"""A float tensor `B K C h w`, or one that can be expanded to that shape."""


class Condition(Config):
    """Further input channels of the transformer. Their weights start at zero, and zeros in them stand for no request.

    Values come from a batch in training, and from the user's text in generation. `maps` turns both into channels.
    """

    dropout: Annotated[float, Field(ge=0, le=1)] = 0.1
    """The fraction of samples that are trained without this condition, so that the model also works without it."""

    channels: ClassVar[int]
    parts: ClassVar[frozenset[str]] = frozenset()
    """The parts of a clip, by their names in a shard, that `from_batch` needs."""
    labels: ClassVar[tuple[str, ...]] = ()
    """The labels that must be trusted; a sample that lacks one is trained without this condition."""
    names_file: ClassVar[bool] = False
    """Whether the user's text is a path. In a table, it is then relative to the table."""

    @abstractmethod
    def from_batch(self, batch: Any) -> Values:
        """The values of a `train.data.sample.Batch`. Its `rgb` may hold only the first frame."""

    @abstractmethod
    def read(self, text: str, frames: int, height: int, width: int) -> np.ndarray:
        """The values that a user asks for, one for each frame of a clip of this size. Raises InputError for a bad text."""

    @abstractmethod
    def maps(self, values: Values, rows: int, columns: int) -> Maps:
        """The input channels for latents with this many cells."""

    def dropout_of(self, prompt: str) -> float:
        """The probability that a sample with this prompt is trained without the condition."""
        return self.dropout

    def describe(self, values: np.ndarray, clip: AnnotatedClip) -> str:
        """A sentence that says how well a generated clip follows the values of `read`; empty if that cannot be measured."""
        return ""
