"""Defines the key that identifies a training sample in the caches of samples and of latents."""

from dataclasses import dataclass

from ..config import Size
from ..inputs.augmentation import Variant


@dataclass(frozen=True, kw_only=True)
class Window:
    """The cache key of a training sample: its clip, frame range, size, excluded labels and augmentations."""

    row: int
    """The clip's row number in the selection."""
    start: int
    """The first frame: a latent frame, chosen among those of `shared.shards.kept.windows`."""
    size: Size
    unusable_labels: frozenset[str] = frozenset()
    """The labels that must not be trained on, and markers for other exclusions (see `Stream._excluded_labels`)."""
    variants: tuple[Variant, ...] = ()
    """How the clip is augmented."""
