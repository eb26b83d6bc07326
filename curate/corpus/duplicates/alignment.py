"""Aligns two clips in time by their motion, from their thumbnails or their motion signatures.

The static scene is ignored, because different takes from one camera share it.
"""

from functools import lru_cache
from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Float32, Int64

from ....shared.shards.motion_signature import Signature

MIN_FRAMES = 4
"""The shortest overlap that is recognized."""
MIN_SIGNATURE_FRAMES = MIN_FRAMES + 3
"""The shortest clip whose signature can be compared."""
_NOISE = 0.05
"""The variance of a cell, in squared gray levels, that is no evidence of motion."""
_CHANGE_SECONDS = 0.3
"""The time over which the change of a signature is taken. It then says both where an object is, and how fast."""
_MAX_LAG = 5
"""At high frame rates, that time is limited to this many frames, so that it fits into short clips."""
_CHANGE_NOISE = 50.0
_SUBFRAMES = 4


class Alignment(NamedTuple):
    """The corresponding frames of two clips that overlap in time."""

    own: np.ndarray
    """Frame indices in the first clip."""
    matched: np.ndarray
    """The corresponding frame indices in the second clip."""
    mismatch: float
    """How much the clips' motions differ: 0 if they are the same, and 1 if they are unrelated or nothing moves."""


@lru_cache(256)
def match_frames(count: int, other_count: int, step: float, spacing: float = 0.5) -> Int64[np.ndarray, "K T"]:
    """Lists the frame correspondences between two clips for every possible time shift, the smallest shift first.

    Each row has the other clip's frame index for each of `count` frames, or -1. `step` is the ratio of the frame rates,
    and `spacing` the distance between two shifts, in frames of the other clip.
    """
    positions = np.arange(count) * step
    shifts = np.arange(-np.ceil(positions.max(initial=0)), other_count, spacing)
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
    places = np.arange(len(matched))[:, None] * len(other) + matched % len(other)
    other_weights = np.bincount(places.ravel(), weights.ravel(), len(matched) * len(other))
    other_weights = other_weights.reshape(len(matched), len(other))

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


def compare_signatures(
    signature: Signature, fps: float, other: Signature, other_fps: float, *, share: float = 1.0, noise: float = 0.0
) -> float:
    """Returns how much two motion signatures differ, from 0 to about 1, at the time shift that fits best.

    That shift may lie between two frames. An overlap with less of the motion must fit better in proportion. The
    result is NaN if the clips are too short, or change too little.

    Args:
        share: Of the frames in which something moves, only this share counts: those that fit best.
        noise: Changes below this fraction of the largest one count little.
    """
    if fps > other_fps:
        return compare_signatures(other, other_fps, signature, fps, share=share, noise=noise)

    step = other_fps / fps * _SUBFRAMES
    lag = _choose_lag(fps, min(len(signature), int(len(other) * fps / other_fps)))
    both = _list_changes(signature, lag, 1), _list_changes(_interpolate(other), round(lag * step), round(step))
    largest = min(float(np.linalg.norm(own, axis=1).max(initial=0)) for own in both) if noise else 0.0
    changes, other_changes = (_normalize(own, max(_CHANGE_NOISE, noise * largest)) for own in both)
    places, is_used = _list_overlaps(len(changes), len(other_changes), step)
    if not len(places):
        return np.nan

    products = changes @ other_changes.T
    energies = ((changes**2).sum(1)[:, None] + (other_changes**2).sum(1)) / 2
    energy = np.einsum("kt,kt->k", energies.take(places), is_used)
    if energy.max() < 1:
        return np.nan

    errors = (energies - products).take(places) * is_used
    if share < 1:  # the frames outside the overlap come first, with an error of 0
        num_ignored = ((1 - share) * energy[:, None]).astype(int)
        errors = np.sort(errors, axis=1) * (np.arange(len(changes)) < len(changes) - num_ignored)
    energy += 1e-3
    return float(((errors.sum(1) + 1e-3) / (share * energy) * energy.max() / energy).min())


@lru_cache(256)
def _list_overlaps(count: int, other_count: int, step: float) -> tuple[np.ndarray, np.ndarray]:
    """Returns for each time shift where its frames lie in a flat table of all pairs, and weights of 1 or 0 for them."""
    matched = match_frames(count, other_count, step, spacing=1.0)
    matched = matched[(matched >= 0).sum(1) >= MIN_FRAMES]
    return np.arange(count) * other_count + matched.clip(min=0), (matched >= 0).astype(np.float32)


def describe_changes(signature: Signature, fps: float) -> Float32[np.ndarray, "N 32"]:
    """Describes how a signature changes at each frame, by a vector of length 1, or a shorter one if little moves.

    All frames thus count alike, and a subtitle that appears spoils only a few.
    """
    return _normalize(_list_changes(signature, _choose_lag(fps, len(signature)), 1), _CHANGE_NOISE)


def _choose_lag(fps: float, num_frames: int) -> int:
    return max(min(round(_CHANGE_SECONDS * fps), _MAX_LAG, (num_frames - 2) // 3), 1)


def _list_changes(signature: Signature, lag: int, smoothing: int) -> Float32[np.ndarray, "N 32"]:
    smooth = (signature[smoothing:] + signature[:-smoothing]) / 2  # so that the exact moments matter less
    return (smooth[lag:] - smooth[:-lag]).view(np.float32)


def _normalize(changes: Float32[np.ndarray, "N 32"], noise: float) -> Float32[np.ndarray, "N 32"]:
    return changes / np.sqrt((changes**2).sum(1, keepdims=True) + noise**2)


def _interpolate(signature: Signature) -> Signature:
    shares = np.arange(_SUBFRAMES, dtype=np.float32)[:, None] / _SUBFRAMES
    between = signature[:-1, None] + shares * np.diff(signature, axis=0)[:, None]
    return np.concatenate([between.reshape(-1, signature.shape[1]), signature[-1:]])
