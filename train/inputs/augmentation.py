"""The contract of an augmentation: a change of a clip that leaves its labels true."""

from abc import abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ...shared.clip import AnnotatedClip
from ...shared.config import Config


class Augmentation(Config):
    """Changes a window of a clip in one of a few ways. It draws no random number, so caches can hold each variant."""

    probability: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The fraction of samples that are changed."""

    variants: ClassVar[int] = 1
    """The number of ways in which a clip can be changed."""
    version: ClassVar[int] = 1
    """Raise it if the same options give other clips. It separates cached latents."""

    @abstractmethod
    def __call__(self, clip: AnnotatedClip, variant: int) -> AnnotatedClip:
        """A changed copy of the clip. What training does not need is None or zero: beside cached latents, even the pixels."""

    def reword(self, prompt: str, variant: int) -> str:
        """The prompt of the changed clip."""
        return prompt


@dataclass(frozen=True, kw_only=True)
class Variant:
    """One way in which one augmentation changes a clip."""

    name: str
    augmentation: Augmentation
    number: int

    def __str__(self) -> str:
        options = self.augmentation.model_dump_json(exclude={"probability"})
        return f"{self.name}/{self.augmentation.version}/{options}/{self.number}"


def reword(prompt: str, variants: Iterable[Variant]) -> str:
    """The prompt of a clip that has been changed in these ways."""
    for variant in variants:
        prompt = variant.augmentation.reword(prompt, variant.number)
    return prompt
