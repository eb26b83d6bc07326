"""The base class of conditions: inputs of the transformer in addition to the first frame and the prompt."""

from abc import abstractmethod
from typing import Annotated, Any, ClassVar

import numpy as np
from pydantic import Field

from ...shared.clip import AnnotatedClip
from ..loss import LabelReader

Values = Any
"""A float tensor `B K ...`: what a condition says about each latent frame of each sample."""
Maps = Any
"""A float tensor `B K C h w`, or one that can be expanded to that shape."""


class Condition(LabelReader):
    """Further input channels of the transformer. Their weights start at zero, and zeros in them stand for no request.

    Values come from a batch in training, and from the user's text in generation. `maps` turns both into channels.
    """

    dropout: Annotated[float, Field(ge=0, le=1)] = 0.1
    """The fraction of samples that are trained without this condition, so that the model also works without it."""

    channels: ClassVar[int]
    """The number of input channels that `maps` returns."""
    names_file: ClassVar[bool] = False
    """Whether the user's text is a path. In a table, it is then relative to the table."""

    @abstractmethod
    def from_batch(self, batch: Any) -> Values:
        """Returns the values for a `train.data.sample.Batch`: one for each latent frame, or one for each frame."""

    @abstractmethod
    def read(self, text: str, frames: int, height: int, width: int) -> np.ndarray:
        """The values that a user asks for, one for each frame of a clip of this size. Raises InputError for a bad text."""

    @abstractmethod
    def maps(self, values: Values, rows: int, columns: int) -> Maps:
        """The input channels for latents with this many cells."""

    def is_available(self, batch: Any) -> Any:
        """Returns a bool tensor `B` that is True for the samples from which `from_batch` gets meaningful values."""
        return batch.has(self.labels)

    @property
    def requirement(self) -> str:
        """What `is_available` demands of a sample, in words, for the warning that no sample has it."""
        return f"clips with the labels {', '.join(self.labels)}, which `curate` must not have excluded"

    def dropout_of(self, prompt: str) -> float:
        """The probability that a sample with this prompt is trained without the condition."""
        return self.dropout

    def describe(self, values: np.ndarray, clip: AnnotatedClip) -> str:
        """A sentence that says how well a generated clip follows the values of `read`; empty if that cannot be measured."""
        return ""
