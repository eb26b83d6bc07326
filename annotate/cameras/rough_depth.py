"""Interpolates a rough depth between the frames that a depth network saw, to initialize the cameras."""

import cv2
import numpy as np
from jaxtyping import Float32

from ...shared.clip import Flow, RawDepth
from ...shared.geometry.solver import weighted_median
from ..flow import warping
from ..flow.fields import read
from ..flow.warping import MIN_TRUST


def inverse_depth(raw: RawDepth, flow: Flow, size: tuple[int, int]) -> Float32[np.ndarray, "T h w"]:
    """A network's inverse depth of all frames at this size, with a median of 1; 0 where it is not known."""
    frames = list(range(len(raw.z))) if raw.frames is None else list(raw.frames)
    z = warping.resized(raw.z[frames], size, cv2.INTER_NEAREST_EXACT)
    if raw.inverse:
        z = guess_depth(z)
    inverse = np.nan_to_num(np.exp(-_carry(to_log(z), frames, warping.reduced(flow, size))))
    return inverse / np.median(inverse[inverse > 0]) if inverse.any() else inverse


def guess_depth(inverse: Float32[np.ndarray, "*frames h w"]) -> Float32[np.ndarray, "*frames h w"]:
    """Converts relative inverse depth to depth. The unknown shift is set so that the farthest point is at four median depths."""
    return 1 / (inverse + np.median(inverse, (-2, -1), keepdims=True) / 3 + 1e-9)


def _carry(log_z: Float32[np.ndarray, "K h w"], frames: list[int], flow: Flow) -> Float32[np.ndarray, "T h w"]:
    """Interpolates ln z along the flow from `frames` to all frames, without cameras. It is NaN where it is not known.

    A point that only one of the two neighboring frames shows changes by the median change of the other points, so that a jump in
    the network's scale leaves no seam.
    """
    out = np.full((len(flow.forward) + 1, *log_z.shape[1:]), np.nan, np.float32)
    out[frames] = log_z
    for t, sides in warping.from_both_sides(flow, frames, log_z.shape[1:]):
        values = [read(out[key], *at) for key, _, at, _ in sides]
        out[t] = _blend(values, [trust for *_, trust in sides], share=sides[1][1])
    return out


def _blend(values: list[np.ndarray], trusts: list[np.ndarray], share: float) -> Float32[np.ndarray, "H W"]:
    """Mixes the ln z of two sides. `share` is how far the frame is from the first side to the second."""
    first, last = values
    some = np.s_[:: 1 + len(values[0]) // 64, :: 1 + len(values[0]) // 64]
    change = last[some] - first[some]
    trend = weighted_median(
        np.nan_to_num(change), np.isfinite(change) * (trusts[0][some] * trusts[1][some] + MIN_TRUST)
    )
    first, last = first + share * trend, last - (1 - share) * trend
    early = (1 - share) * (trusts[0] + MIN_TRUST)
    late = share * (trusts[1] + MIN_TRUST)
    mixed = first + late / (early + late) * (last - first)
    return np.fmax(first, last, out=mixed, where=np.isnan(mixed))


def to_log(z: Float32[np.ndarray, "*frames h w"]) -> Float32[np.ndarray, "*frames h w"]:
    """ln z, and NaN where z is 0."""
    return np.log(np.where(z > 0, z, np.float32(np.nan)))
