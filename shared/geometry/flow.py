"""Follows single flow fields on the CPU: samples images along them, chains them, and moves points by them.

Importing this module loads no torch, so the workers that cut videos can use it.
"""

import functools
from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import cv2
import numpy as np
from jaxtyping import Float, Float32, Num

from .. import camera
from .round_trip import RoundTrip

Field = Float32[np.ndarray, "H W 2"]
Coordinates = tuple[Float32[np.ndarray, "_ _"], Float32[np.ndarray, "_ _"]]
"""Pixel coordinates: an array of u, and one of v."""
Trust = Float32[np.ndarray, "_ _"]
"""The forward-backward consistency of flow along a whole track, from 0 to 1. It is 0 outside the frame."""

MIN_TRUST = 1e-3
"""The weight of a track with inconsistent flow. It is above 0, so that such a track is used where there is no other."""
MAX_REMAP_WIDTH = 30_000
"""The number of coordinates per row passed to `cv2.remap`, which needs fewer than 32,767."""


@runtime_checkable
class Steps(Protocol):
    """The flow between adjacent frames of a clip, as its label `Flow` holds it."""

    @property
    def forward(self) -> Float32[np.ndarray, "P H W 2"]: ...

    @property
    def backward(self) -> Float32[np.ndarray, "P H W 2"]: ...


def pixel_grid(size: Sequence[int]) -> Coordinates:
    """Returns the coordinates of all pixel centers."""
    v, u = np.indices(size[:2], np.float32) + camera.CENTER
    return u, v


def read(
    image: Num[np.ndarray, "H W *C"],
    u: Float[np.ndarray, "n m"],
    v: Float[np.ndarray, "n m"],
    interpolation: int = cv2.INTER_LINEAR,
    out: np.ndarray | None = None,
) -> Num[np.ndarray, "..."]:
    """Samples an image at any number of coordinates, with the border replicated."""
    if u.shape[1] > MAX_REMAP_WIDTH:
        parts = [np.s_[:, start : start + MAX_REMAP_WIDTH] for start in range(0, u.shape[1], MAX_REMAP_WIDTH)]
        return np.concatenate([read(image, u[part], v[part], interpolation) for part in parts], 1, out)

    columns = np.asarray(u - camera.CENTER, np.float32)
    rows = np.asarray(v - camera.CENTER, np.float32)
    return cv2.remap(image, columns, rows, interpolation, out, cv2.BORDER_REPLICATE)


def nearest_values(image: np.ndarray, at: Coordinates) -> np.ndarray:
    """Samples an image at these coordinates by the nearest pixel."""
    return read(image, *at, cv2.INTER_NEAREST)


def read_along(image: Num[np.ndarray, "H W *C"], flow: Field, out: np.ndarray | None = None) -> Num[np.ndarray, "..."]:
    """Samples an image where the flow of each pixel ends."""
    return cv2.remap(image, flow + _indices(*flow.shape[:2]), None, cv2.INTER_LINEAR, out, cv2.BORDER_REPLICATE)


def chain(first: Field, second: Field) -> Field:
    """Returns the flow that follows `first`, and then `second` from where that ends."""
    return first + read_along(second, first)


def move_points(flow: Steps, t: int, sign: int, at: Coordinates) -> Coordinates:
    """Moves the points `at` along the flow from frame `t` to frame `t + sign`."""
    step = read(_field(flow, t, sign), *at)
    return at[0] + step[..., 0], at[1] + step[..., 1]


def track_points(flow: Steps, t: int, sign: int, at: Coordinates) -> tuple[Coordinates, Trust]:
    """Moves the points `at` along the flow from frame `t` to frame `t + sign`, and says how far to trust that."""
    step = read(_field(flow, t, sign), *at)
    u, v = at[0] + step[..., 0], at[1] + step[..., 1]
    trip = RoundTrip(step, read(_field(flow, t + sign, -sign), u, v))
    return (u, v), (camera.margin(u, v, flow.forward.shape[1:3]) > 0) * trip.trust()


def upsample_coordinates(at: Coordinates, size: Sequence[int]) -> Coordinates:
    """Upsamples a warp, given as the (u, v) that each pixel maps to, and scales its coordinates to the new `size`."""
    if at[0].shape == tuple(size):
        return at

    # Interpolate the displacements, and add them to the larger pixel grid.
    large = []
    for values, axis in zip(at, (1, 0)):
        small_px, large_px = (
            np.expand_dims(np.arange(s[axis], dtype=np.float32) + camera.CENTER, 1 - axis) for s in (values.shape, size)
        )
        large.append(cv2.resize((values - small_px) * (large_px.size / small_px.size), (size[1], size[0])) + large_px)
    return large[0], large[1]


def _field(flow: Steps, t: int, sign: int) -> Field:
    return flow.forward[t] if sign > 0 else flow.backward[t - 1]


@functools.lru_cache(8)
def _indices(height: int, width: int) -> Field:
    """Returns the column and row of each pixel, which are OpenCV's coordinates."""
    return np.dstack(pixel_grid((height, width))) - camera.CENTER
