"""The order in which a rank reads the clips. It is a pure function, so ranks and workers need not communicate."""

import hashlib
import math

import numpy as np
from jaxtyping import UInt32


def order_clips(
    num_clips: int,
    *,
    shuffle: bool,
    seed: int,
    epoch: int,
    rank: int = 0,
    num_ranks: int = 1,
    division: int | None = None,
) -> UInt32[np.ndarray, " N"]:
    """Returns the numbers of the clips that one rank reads in a pass, in their order.

    As with `DistributedSampler`, the ranks together have each clip once, and a few are repeated so that all ranks get
    equally many. Such a repeated clip is the last of its rank.

    `division` decides which clips a rank gets, and is `epoch` by default. Ranks that have the same `division` get
    different clips even if they disagree about `seed` and `epoch`, which decide only the order within a rank.

    Without `shuffle`, the clips keep their stored order, but each division begins at another clip. Otherwise a loader
    with `drop_last` would drop the same clips in every epoch.
    """
    division = epoch if division is None else division
    clips = np.arange(num_clips, dtype=np.uint32)
    if shuffle:
        _make_generator(f"division {division}").shuffle(clips)
    else:
        clips = np.roll(clips, -(division * find_stride(num_clips) % num_clips))

    own = clips[rank::num_ranks].copy()
    if shuffle:
        _make_generator(f"order {seed} {epoch} {rank}").shuffle(own)
    if len(own) * num_ranks < num_clips:
        own = np.append(own, clips[(epoch + rank) % num_clips])
    return own


def find_stride(length: int) -> int:
    """Returns a step whose multiples spread evenly over a cycle of this length, and finally reach all of its places."""
    golden_section = round(length * (math.sqrt(5) - 1) / 2)
    return next(stride for stride in range(golden_section, length + 1) if math.gcd(stride, length) == 1)


def _make_generator(name: str) -> np.random.RandomState:
    """Saved states outlive an upgrade of NumPy, which promises the same numbers only for `RandomState`."""
    return np.random.RandomState(np.frombuffer(hashlib.sha256(name.encode()).digest(), "<u4"))
