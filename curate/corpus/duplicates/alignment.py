"""Aligns two sequences of small frames in time by what moves in them. A still scene proves nothing: all its takes show it."""

from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int64

MIN_FRAMES = 4
"""The shortest overlap that is recognized."""
_NOISE = 0.05
"""The variance of a cell, in squared gray levels, that is no evidence of motion."""


class Alignment(NamedTuple):
    own: np.ndarray
    matched: np.ndarray
    """`own` and `matched` are the indices of corresponding frames."""
    mismatch: float
    """How much the changes of both over time differ: 0 if they are the same, 1 if they are unrelated or there are none."""


def match_frames(count: int, other_count: int, step: float) -> Int64[np.ndarray, "K T"]:
    """For each shift in time, the smallest first, the other clip's frame for each of `count` frames; -1 where it has none."""
    positions = np.arange(count) * step
    shifts = np.arange(-np.ceil(positions[-1]), other_count, 0.5)
    shifts = shifts[np.argsort(np.abs(shifts), kind="stable")]
    matched = np.floor(positions + shifts[:, None] + 0.5).astype(np.int64)
    return np.where((matched >= 0) & (matched < other_count), matched, -1)


def align_motion(
    cells: Float[np.ndarray, "T D"], other: Float[np.ndarray, "S D"], step: float, max_mismatch: float
) -> Alignment | None:
    """Of the overlaps with the same motion, that with the most similar frames; None if there is none.

    `step` frames of `other` last as long as one of `cells`.
    """
    matched = match_frames(len(cells), len(other), step)
    matched = matched[(matched >= 0).sum(1) >= MIN_FRAMES]
    is_used = matched >= 0
    weights = is_used / is_used.sum(1, keepdims=True)
    other_weights = np.zeros((len(matched), len(other)))
    np.add.at(other_weights, (np.arange(len(matched))[:, None], matched), weights)
    cells = cells - cells.mean(1, keepdims=True, dtype=np.float64)
    other = other - other.mean(1, keepdims=True, dtype=np.float64)
    product = (weights * (cells @ other.T)[np.arange(len(cells)), matched]).sum(1)
    energy = weights @ (cells**2).sum(1)
    other_energy = other_weights @ (other**2).sum(1)
    mean = weights @ cells
    other_mean = other_weights @ other
    noise = _NOISE * cells.shape[1]
    variance = energy - (mean**2).sum(1) + other_energy - (other_mean**2).sum(1)
    mismatch = 1 - 2 * (product - (mean * other_mean).sum(1)) / (variance + noise)
    if not len(fitting := np.flatnonzero(mismatch <= max_mismatch)):
        return None
    similarity = product / np.sqrt((energy + noise) * (other_energy + noise))
    best = fitting[similarity[fitting].argmax()]
    return Alignment(np.flatnonzero(is_used[best]), matched[best, is_used[best]], float(mismatch[best]))
