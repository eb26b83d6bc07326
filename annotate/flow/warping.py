"""Follows pixels through the flow of adjacent frames, to carry masks and depth from some frames to the others.

Coordinates here are array indices, as OpenCV reads them: the first pixel's center is at 0.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakKeyDictionary

import cv2
import numpy as np
from jaxtyping import Float32

from ...shared.clip import Flow
from .fields import read, resized_field

Coordinates = tuple[Float32[np.ndarray, "_ _"], Float32[np.ndarray, "_ _"]]
"""Pixel coordinates: an array of columns u, and one of rows v."""
Trust = Float32[np.ndarray, "_ _"]
"""The forward-backward consistency of flow along a whole track, from 0 to 1. It is 0 where the track leaves the frame."""

NUM_PIXELS = 120 * 180
"""Pixels of the grid on which tracks are followed from frame to frame. Flow has little finer detail, and chaining blurs that."""
MIN_TRUST = 1e-3
"""The weight of a track with inconsistent flow. It is above 0, so that such a track is used where there is no other."""

_reduced = WeakKeyDictionary[Flow, dict[tuple[int, int], Flow]]()
"""The reduced copies of each flow, by size. Four stages follow tracks on the same grid."""
_steps = WeakKeyDictionary[Flow, dict[tuple[int, int], tuple[Coordinates, Trust]]]()
"""Caches `followed` for the pixel grid of each flow, by frame and direction. The stages ask for each step about ten times."""


class Origins(NamedTuple):
    """Where the pixels of a frame are in the frame at which their tracks start."""

    frame: int
    coordinates: Coordinates
    trust: Trust


class Neighbor(NamedTuple):
    """A frame from which another one is interpolated, and where the other one's pixels are in it."""

    frame: int
    share: float
    """Its weight in a linear interpolation."""
    coordinates: Coordinates
    trust: Trust


def evenly_spaced(num_frames: int, every: int) -> list[int]:
    """The first frame, the last one, and frames at most `every` apart between them."""
    count = max(2, -(-(num_frames - 1) // every) + 1) if num_frames > 1 else 1
    return np.linspace(0, num_frames - 1, count).round().astype(int).tolist()


def size_within(size: Sequence[int], num_pixels: int) -> tuple[int, int]:
    """The height and width of the same aspect ratio with at most about `num_pixels` pixels."""
    scale = min(1.0, (num_pixels / (size[0] * size[1])) ** 0.5)
    return round(scale * size[0]), round(scale * size[1])


def divided(size: Sequence[int], num_pixels: int) -> tuple[int, int]:
    """Height and width divided by the integer that leaves about `num_pixels` pixels. Such resizing is up to ten times as fast."""
    factor = max(1, round((size[0] * size[1] / num_pixels) ** 0.5))
    return -(-size[0] // factor), -(-size[1] // factor)


def resized(images: np.ndarray, size: Sequence[int], how: int = cv2.INTER_AREA) -> np.ndarray:
    """Every image of a stack at this height and width."""
    if images.shape[1:3] == tuple(size):
        return images
    out = np.empty((len(images), *size, *images.shape[3:]), images.dtype)
    for t, image in enumerate(images):
        out[t] = cv2.resize(image, (size[1], size[0]), interpolation=how)
    return out


def resized_mask(masks: np.ndarray, size: Sequence[int]) -> np.ndarray:
    """Resizes a stack of masks or IDs by the nearest pixel."""
    numbers = masks.view(np.uint8) if masks.dtype == bool else masks
    return resized(numbers, size, cv2.INTER_NEAREST_EXACT).view(masks.dtype)


def reduced(flow: Flow, size: tuple[int, int] | None = None) -> Flow:
    """The flow on a smaller grid, in pixels of that grid. None: the grid on which tracks are followed."""
    size = size or divided(flow.forward.shape[1:3], NUM_PIXELS)
    if size == flow.forward.shape[1:3]:
        return flow
    if (known := _reduced.setdefault(flow, {})).get(size):
        return known[size]
    forward, backward = (np.empty((len(flow.forward), *size, 2), np.float32) for _ in range(2))
    for t in range(len(forward)):
        forward[t] = resized_field(flow.forward[t], size)
        backward[t] = resized_field(flow.backward[t], size)
    return known.setdefault(size, replace(flow, forward=forward, backward=backward, uncertainty=None))


def pixel_grid(size: Sequence[int]) -> Coordinates:
    v, u = np.mgrid[: size[0], : size[1]].astype(np.float32)
    return u, v


def moved(flow: Flow, t: int, sign: int, at: Coordinates) -> Coordinates:
    """Where these points of frame t are in frame t + sign."""
    step = read(flow.forward[t] if sign > 0 else flow.backward[t - 1], *at)
    return at[0] + step[..., 0], at[1] + step[..., 1]


def followed(flow: Flow, t: int, sign: int, at: Coordinates) -> tuple[Coordinates, Trust]:
    """Where these points of frame t are in frame t + sign, and their forward-backward consistency."""
    u, v = moved(flow, t, sign, at)
    back = moved(flow, t + sign, -sign, (u, v))
    height, width = flow.forward.shape[1:3]
    error, length = ((x - at[0]) ** 2 + (y - at[1]) ** 2 for x, y in (back, (u, v)))
    inside = (u > -0.5) & (u < width - 0.5) & (v > -0.5) & (v < height - 0.5)
    return (u, v), inside * np.exp(-error / (0.5 + 0.01 * length))


def origins(flow: Flow, start: int, end: int) -> Iterator[Origins]:
    """Yields each frame after `start` through `end`, in either direction, with its pixels' coordinates in `start` and `Trust`."""
    sign = 1 if end > start else -1
    grid = pixel_grid(flow.forward.shape[1:3])
    u, v = grid
    trust = np.ones_like(grid[0])
    steps = _steps.setdefault(flow, {})
    for t in range(start + sign, end + sign, sign):
        before, agrees = steps.get((t, -sign)) or steps.setdefault((t, -sign), followed(flow, t, -sign, grid))
        u = read(u, *before)
        v = read(v, *before)
        trust = read(trust, *before) * agrees
        yield Origins(t, (u, v), trust)


def trace(flow: Flow, start: int, end: int) -> Origins:
    """Where the pixels of frame `end` are in another frame `start`."""
    return deque(origins(flow, start, end), maxlen=1).pop()


def enlarged(at: Coordinates, size: Sequence[int]) -> Coordinates:
    """Upsamples the target coordinates of a grid's pixels to a grid of this size, in pixels of that size."""
    if at[0].shape == tuple(size):
        return at
    large = []
    for values, axis in zip(at, (1, 0)):
        small_px, large_px = (
            np.expand_dims(np.arange(s[axis], dtype=np.float32), 1 - axis) for s in (values.shape, size)
        )
        large.append(cv2.resize((values - small_px) * (large_px.size / small_px.size), (size[1], size[0])) + large_px)
    return large[0], large[1]


def from_both_sides(flow: Flow, frames: Sequence[int], size: Sequence[int]) -> Iterator[tuple[int, list[Neighbor]]]:
    """Yields each frame between the given `frames`, with its two neighbors among them, at this size."""

    def side(key: int, share: float, at: Coordinates, trust: Trust) -> Neighbor:
        return Neighbor(key, share, enlarged(at, size), np.asarray(cv2.resize(trust, (size[1], size[0]))))

    for first, last in pairwise(frames):
        if last - first > 1:
            after = {t: (at, trust) for t, at, trust in origins(flow, last, first + 1)}
            for t, at, trust in origins(flow, first, last - 1):
                share = (t - first) / (last - first)
                yield t, [side(first, 1 - share, at, trust), side(last, share, *after.pop(t))]


def nearest_values(image: np.ndarray, at: Coordinates) -> np.ndarray:
    """Samples an image at these coordinates by the nearest pixel."""
    return read(image, *at, cv2.INTER_NEAREST)
