"""Decides which phases share the latent cache, and whether it is filled before their steps."""

from collections.abc import Sequence
from itertools import takewhile

from ..config import Reading, ScheduledPhase

MAX_MISSING_SHARE = 0.8
"""The share of samples that need encoding above which the cache is not filled in advance.

All ranks then encode in nearly every step anyway, so a separate pass would only delay the first step.
"""


def is_worth_pre_encoding(num_missing_windows: float, num_samples: int) -> bool:
    """Decides whether to encode the missing windows before the steps, instead of during them."""
    return num_missing_windows <= MAX_MISSING_SHARE * num_samples


def phases_sharing_latents(phases: Sequence[ScheduledPhase], reading: Reading) -> list[ScheduledPhase]:
    """Returns those of the phases that read cached latents, up to the first one that changes the VAE."""
    if reading.keep:
        return []
    with_same_vae = takewhile(lambda phase: not phase.stage.trains_vae, phases)
    return [phase for phase in with_same_vae if phase.stage.reads_cached_latents]
