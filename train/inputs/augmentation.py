"""The base class of augmentations, which change a clip and its labels consistently."""

from abc import abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from ...shared.clip import AnnotatedClip
from ..loss import LabelReader


class Augmentation(LabelReader):
    """The base class of data augmentations, which transform a clip together with its labels.

    An augmentation has a fixed number of variants. Each must be deterministic, because its VAE latents are cached.
    """

    probability: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The fraction of samples that this augmentation changes."""

    variants: ClassVar[int] = 1
    """The number of ways in which a clip can be changed."""
    version: ClassVar[int] = 1
    """Increase it when you change what the augmentation does, so that its cached latents are encoded again."""

    @abstractmethod
    def __call__(self, clip: AnnotatedClip, variant: int) -> AnnotatedClip:
        """Returns a changed copy of the clip. A label that the clip lacks is None."""

    def applies_to(self, prompt: str) -> bool:
        """Whether a sample with this prompt may be changed. Return False if `reword` could not keep the prompt true."""
        return True

    def reword(self, prompt: str, variant: int) -> str:
        """Returns the prompt of the changed clip."""
        return prompt

    def needed_parts(self) -> frozenset[str]:
        parts = super().needed_parts()
        return parts | {"flow", "motion"} if self.needs_all_frames else parts  # their unread arrays would be zeros


@dataclass(frozen=True, kw_only=True)
class Variant:
    """The data augmentation chosen for a training sample, and which of its deterministic variants to apply."""

    name: str
    augmentation: Augmentation
    number: int

    def __str__(self) -> str:
        """Returns the variant's key in the latent cache. It names the labels read, which can change the result."""
        augmentation = self.augmentation
        options = augmentation.model_dump_json(exclude={"probability"})
        name = f"{self.name}/{augmentation.version}/{options}/{self.number}"
        return "/".join([name, *sorted(augmentation.needed_parts())])

    def __hash__(self) -> int:
        return hash((self.name, self.number))  # options may be lists or mappings, which have no hash


def reword(prompt: str, variants: Iterable[Variant]) -> str:
    """Adapts a prompt to the augmentations of its clip, for example by swapping "left" and "right"."""
    for variant in variants:
        prompt = variant.augmentation.reword(prompt, variant.number)
    return prompt
