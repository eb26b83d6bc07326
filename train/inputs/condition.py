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
    """The base class of conditioning inputs, such as a camera path, which the transformer gets as extra channels.

    Values come from a batch in training, and from the user's text in generation. `maps` turns both into channels. The
    weights of these channels start at zero, and all-zero channels mean that the condition is not given.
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
        """Parses the user's text into one value for each frame of a clip. Raises InputError if it is invalid."""

    @abstractmethod
    def maps(self, values: Values, rows: int, columns: int) -> Maps:
        """Converts values into the input channels for a latent of this height and width."""

    def is_available(self, batch: Any) -> Any:
        """Returns a bool tensor `B` that is True for the samples from which `from_batch` gets meaningful values."""
        return batch.has(self.labels)

    @property
    def requirement(self) -> str:
        """What `is_available` demands of a sample, in words, for the warning that no sample has it."""
        return f"clips with the labels {', '.join(self.labels)}, which `curate` must not have excluded"

    def dropout_of(self, prompt: str) -> float:
        """Returns the probability that a sample with this prompt is trained without the condition."""
        return self.dropout

    def describe(self, values: np.ndarray, clip: AnnotatedClip) -> str:
        """Says how well a generated clip follows the values of `read`, or returns "" if that cannot be measured."""
        return ""
