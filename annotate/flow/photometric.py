"""Compares two frames along their flow.

Forward and backward flow can agree on a wrong match, and only the frames show that.
"""

import numpy as np
from jaxtyping import Float32, Int, UInt8
from torch import Tensor

from ...shared.geometry import filters
from ...shared.geometry.flow import Field, read_along
from ...shared.geometry.solver import cauchy_weight

WINDOW_PX = 7
NOISE = 0.5
"""The photometric error that rounding and compression leave of a true match, in gray levels."""

Gray = UInt8[np.ndarray, "H W"]
Map = Float32[np.ndarray, "H W"]
Maps = Float32[Tensor, "B H W"]
Indices = int | Int[np.ndarray, "..."]
"""The numbers of some frames, which broadcast against a batch."""


def error(first: Gray, second: Gray, flow: Field) -> Map:
    """Returns the photometric error of flow, in gray levels, ignoring changes of brightness."""
    return contrast_of(read_along(second.astype(np.float32), flow) - first)


def contrast(images: Maps) -> Maps:
    """Returns the local standard deviation plus `NOISE`. The finest detail is left out, because warping blurs it."""
    return filters.deviation(images, WINDOW_PX).add_(NOISE)


def contrast_of(image: Gray | Map) -> Map:
    return contrast(filters.as_batch(image))[0].numpy()


def agreement(errors: Map, contrasts: Map) -> Map:
    """Scores each flow vector: near 1 if its two patches match, and near 0 if their error is twice their contrast."""
    relative = errors / (contrasts + 4 * NOISE)
    return np.exp(-(relative**2))


def color_error(
    images: UInt8[Tensor, "T h w 3"], frames: Indices, others: Indices, uv: Float32[Tensor, "*batch 2 h w"]
) -> Float32[Tensor, "*batch h w"]:
    """Returns the difference, in gray levels, between the images `frames`, and the images `others` sampled at `uv`."""
    own = filters.take(images, np.asarray(frames))
    sampled = filters.sample(images, np.broadcast_to(others, uv.shape[:-3]), uv)
    return filters.gray(sampled.maximum(own).sub_(sampled.minimum(own)))


def color_consistency(color_errors: Float32[Tensor, "*batch h w"], noise: float) -> Float32[Tensor, "*batch h w"]:
    """Returns how well the window around each pixel matches, from 0 to 1. It is 1/2 at an error of `noise`."""
    return cauchy_weight(filters.mean(color_errors, 3).square_(), noise)
