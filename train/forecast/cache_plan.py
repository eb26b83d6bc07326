"""Forecasts how large a run's latent cache gets, and when its windows are encoded. It assumes an empty cache."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import torch

from ..config import ScheduledPhase, Size, TrainRecipe
from ..data import cache_policy
from ..data.run_data import Data
from ..data.used_windows import StreamRange, UsedWindows
from ..models.world_model import Models
from . import encoders

MAX_COUNTED_CLIPS = 1000
"""The windows of more clips are estimated from a random sample of this many."""


@dataclass(frozen=True, kw_only=True)
class CacheUse:
    """The predicted miss rate and write rate of the cache of VAE latents during one training phase.

    The default values describe training without a cache.
    """

    miss_share: float = 1.0
    """The share of the samples that are encoded in their step."""
    stored_share: float = 0.0
    """The share of the samples that are encoded in their step and then stored."""


@dataclass(kw_only=True)
class CachePlan:
    """A forecast of a run's latent cache: how large it gets, whether it fits, and when it is filled."""

    num_windows: int = 0
    needed_bytes: float = 0.0
    room_bytes: float = math.inf
    pre_encoded: Counter[Size] = field(default_factory=Counter)
    """The number of windows of each size that are encoded before the steps."""
    uses: dict[int, CacheUse] = field(default_factory=dict)
    """How each phase that reads the cache uses it, by the phase's index."""


def plan_cache(recipe: TrainRecipe, data: Data, models: Models, dtype: torch.dtype, room_bytes: float) -> CachePlan:
    """Forecasts the size of the latent cache and its miss rate in each phase.

    `dtype` is the VAE's precision, and `room_bytes` the size to which the cache may grow.
    """
    plan = CachePlan(room_bytes=room_bytes)
    entry_bytes = {size: encoders.cache_entry_bytes(models.base, size, dtype) for size in recipe.sizes}
    for phase in recipe.schedule:
        phases = cache_policy.phases_sharing_latents(recipe.schedule[phase.index :], recipe.reading)
        if phases and phases[0].index not in plan.uses:
            _add_phases(plan, phases, data, entry_bytes)
    return plan


def _add_phases(plan: CachePlan, phases: Sequence[ScheduledPhase], data: Data, entry_bytes: dict[Size, int]) -> None:
    """Estimates the size and miss rates of the VAE latent cache in these training phases, and adds them to `plan`.

    The phases must use the same VAE, so that they share their cached latents.
    """
    ranges = [StreamRange(data.stream_of(phase), phase.steps) for phase in phases]
    new_windows_by_phase = _count_new_windows(ranges)
    windows = sum(new_windows_by_phase, Counter[Size]())
    needed_bytes = sum(entry_bytes[size] * count for size, count in windows.items())
    fitting_share = min(1.0, max(0.0, plan.room_bytes - plan.needed_bytes) / needed_bytes)
    plan.num_windows += windows.total()
    plan.needed_bytes += needed_bytes

    num_samples = [len(stream_range.positions) for stream_range in ranges]
    if fitting_share == 1 and cache_policy.is_worth_pre_encoding(windows.total(), sum(num_samples)):
        plan.pre_encoded += windows
        plan.uses |= {phase.index: CacheUse(miss_share=0.0) for phase in phases}
        return

    # The steps fill the cache until it is full. A repeated window is a hit if it was among those that were stored.
    capacity = fitting_share * windows.total()
    num_seen = 0
    for phase, new_windows, num_phase_samples in zip(phases, new_windows_by_phase, num_samples):
        num_new = min(new_windows.total(), num_phase_samples)
        num_stored = min(num_new, max(0.0, capacity - num_seen))
        num_seen += num_new
        num_hits = (num_phase_samples - num_new) * min(1.0, capacity / max(num_seen, 1))
        plan.uses[phase.index] = CacheUse(
            miss_share=1 - num_hits / num_phase_samples, stored_share=num_stored / num_phase_samples
        )


def count_kept_windows(recipe: TrainRecipe, data: Data) -> Counter[Size]:
    """Counts the distinct samples of a run by size, which `reading.keep` or `reading.memory_gb` keeps in memory."""
    ranges = [StreamRange(data.stream_of(phase), phase.steps) for phase in recipe.schedule]
    return sum(_count_new_windows(ranges), Counter[Size]())


def _count_new_windows(ranges: Sequence[StreamRange]) -> list[Counter[Size]]:
    """Counts how many new entries each range of training steps would add to the latent cache, by video size.

    The cache needs one entry per window: a distinct combination of a clip's frame range and augmentations. For a large
    dataset, the counts are extrapolated from a random subset of its clips.
    """
    used = UsedWindows(ranges)
    counted_clips = np.random.default_rng(0).permutation(len(used))[:MAX_COUNTED_CLIPS].tolist()
    counts = [Counter[Size]() for _ in ranges]
    for index in counted_clips:
        for use in used[index]:
            counts[use.range_index][use.sample.size] += 1

    scale = len(used) / len(counted_clips)
    return [Counter({size: round(scale * count) for size, count in by_size.items()}) for by_size in counts]
