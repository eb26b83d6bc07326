"""Interpolates a rough depth between the frames that a depth network saw, to initialize the cameras."""

import cv2
import numpy as np
from jaxtyping import Float32

from ....shared.clip import RawDepth
from ....shared.geometry import stacks
from ....shared.geometry.flow import MIN_TRUST, read
from ....shared.geometry.solver import weighted_median
from ...flow.grid import FlowGrid


def inverse_depth(raw: RawDepth, flow: FlowGrid, size: tuple[int, int]) -> Float32[np.ndarray, "T h w"]:
    """Interpolates a network's depth along the flow to all frames, and returns it as inverse depth maps of `size`.

    The result is scaled to a median of 1, and is 0 where the depth is unknown.
    """
    frames = list(range(len(raw.z))) if raw.frames is None else list(raw.frames)
    z = stacks.resized(raw.z, size, cv2.INTER_NEAREST_EXACT)[frames]
    if raw.inverse:
        z = guess_depth(z)
    inverse = np.nan_to_num(np.exp(-_interpolate_log_depth(to_log(z), frames, flow.reduced(size))))
    return inverse / np.median(inverse[inverse > 0]) if inverse.any() else inverse


def guess_depth(inverse: Float32[np.ndarray, "*frames h w"]) -> Float32[np.ndarray, "*frames h w"]:
    """Converts relative inverse depth to a rough depth, by guessing the unknown shift.

    An inverse depth of 0 is put at four times the median depth.
    """
    return 1 / (inverse + np.median(inverse, (-2, -1), keepdims=True) / 3 + 1e-9)


def _interpolate_log_depth(
    log_z: Float32[np.ndarray, "K h w"], frames: list[int], flow: FlowGrid
) -> Float32[np.ndarray, "T h w"]:
    """Interpolates log depth maps along the optical flow from `frames` to all frames. Unknown pixels are NaN."""
    all_log_z = np.full((len(flow.frames.rgb), *log_z.shape[1:]), np.nan, np.float32)
    all_log_z[frames] = log_z
    for t, sides in flow.from_both_sides(frames, log_z.shape[1:]):
        values = [read(all_log_z[key], *positions) for key, _, positions, _ in sides]
        all_log_z[t] = _blend(values, [trust for *_, trust in sides], share=sides[1][1])
    return all_log_z


def _blend(values: list[np.ndarray], trusts: list[np.ndarray], share: float) -> Float32[np.ndarray, "H W"]:
    """Blends two log depth maps that were warped from an earlier and a later frame, by time and by flow confidence.

    `share` is the position in time, from 0 at the earlier frame to 1 at the later one.
    """
    first, last = values

    # Correct both maps for their median change, so that a jump in scale leaves no edge where only one has a value.
    subsample = np.s_[:: 1 + len(values[0]) // 64, :: 1 + len(values[0]) // 64]
    change = last[subsample] - first[subsample]
    trend = weighted_median(
        np.nan_to_num(change), np.isfinite(change) * (trusts[0][subsample] * trusts[1][subsample] + MIN_TRUST)
    )
    first, last = first + share * trend, last - (1 - share) * trend

    first_weight = (1 - share) * (trusts[0] + MIN_TRUST)
    last_weight = share * (trusts[1] + MIN_TRUST)
    mixed = first + last_weight / (first_weight + last_weight) * (last - first)
    return np.fmax(first, last, out=mixed, where=np.isnan(mixed))


def to_log(z: Float32[np.ndarray, "*frames h w"]) -> Float32[np.ndarray, "*frames h w"]:
    """Converts depth to log depth, with NaN where the depth is 0."""
    return np.log(np.where(z > 0, z, np.float32(np.nan)))
