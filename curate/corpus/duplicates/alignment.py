"""Aligns two sequences of thumbnails in time by their motion.

The static scene is ignored, because different takes from one camera share it.
"""

from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int64

MIN_FRAMES = 4
"""The shortest overlap that is recognized."""
_NOISE = 0.05
"""The variance of a cell, in squared gray levels, that is no evidence of motion."""


class Alignment(NamedTuple):
    """The corresponding frames of two clips that overlap in time."""

    own: np.ndarray
    """Frame indices in the first clip."""
    matched: np.ndarray
    """The corresponding frame indices in the second clip."""
    mismatch: float
    """How much the clips' motions differ: 0 if they are the same, and 1 if they are unrelated or nothing moves."""


def match_frames(count: int, other_count: int, step: float) -> Int64[np.ndarray, "K T"]:
    """Lists the frame correspondences between two clips for every possible time shift, the smallest shift first.

    Each row has the other clip's frame index for each of `count` frames, or -1. `step` is the ratio of the frame rates.
    """
    positions = np.arange(count) * step
    shifts = np.arange(-np.ceil(positions[-1]), other_count, 0.5)
    shifts = shifts[np.argsort(np.abs(shifts), kind="stable")]
    matched = np.floor(positions + shifts[:, None] + 0.5).astype(np.int64)
    return np.where((matched >= 0) & (matched < other_count), matched, -1)


def align_motion(
    cells: Float[np.ndarray, "T D"], other: Float[np.ndarray, "S D"], step: float, max_mismatch: float
) -> Alignment | None:
    """Finds the time shift at which two clips show the same motion, and returns their corresponding frames.

    If several shifts fit, the one with the most similar frames wins. If none fits, the result is None.

    Args:
        cells: The first clip's frames, as flattened gray thumbnails.
        other: Those of the second clip.
        step: The second clip's frame rate divided by that of the first.
        max_mismatch: The largest accepted difference in motion, from 0 (identical) to 1 (unrelated).
    """
    matched = match_frames(len(cells), len(other), step)
    matched = matched[(matched >= 0).sum(1) >= MIN_FRAMES]
    is_used = matched >= 0
    weights = is_used / is_used.sum(1, keepdims=True)
    other_weights = np.zeros((len(matched), len(other)))
    np.add.at(other_weights, (np.arange(len(matched))[:, None], matched), weights)

    # For all shifts at once, compute the means and second moments of the overlapping frames.
    cells = cells - cells.mean(1, keepdims=True, dtype=np.float64)
    other = other - other.mean(1, keepdims=True, dtype=np.float64)
    product = (weights * (cells @ other.T)[np.arange(len(cells)), matched]).sum(1)
    energy = weights @ (cells**2).sum(1)
    other_energy = other_weights @ (other**2).sum(1)
    mean = weights @ cells
    other_mean = other_weights @ other

    # Subtracting the mean over time removes the static scene, and leaves the motion.
    noise = _NOISE * cells.shape[1]
    variance = energy - (mean**2).sum(1) + other_energy - (other_mean**2).sum(1)
    mismatch = 1 - 2 * (product - (mean * other_mean).sum(1)) / (variance + noise)
    fitting = np.flatnonzero(mismatch <= max_mismatch)
    if not len(fitting):
        return None

    similarity = product / np.sqrt((energy + noise) * (other_energy + noise))
    best = fitting[similarity[fitting].argmax()]
    return Alignment(np.flatnonzero(is_used[best]), matched[best, is_used[best]], float(mismatch[best]))
