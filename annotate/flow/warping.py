"""Follows pixels through the flow of adjacent frames, to carry masks and depth from some frames to the others.

Coordinates here are array indices, as OpenCV reads them: the first pixel's center is at 0.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple
from weakref import WeakKeyDictionary, finalize

import cv2
import numpy as np
from jaxtyping import Float32, UInt8

from ...shared.clip import Flow
from ...shared.geometry.flow import read, resized_field

Coordinates = tuple[Float32[np.ndarray, "_ _"], Float32[np.ndarray, "_ _"]]
"""Pixel coordinates: an array of columns u, and one of rows v."""
Trust = Float32[np.ndarray, "_ _"]
"""The forward-backward consistency of flow along a whole track, from 0 to 1.

It is 0 where the track leaves the frame.
"""

NUM_PIXELS = 120 * 180
"""Pixels of the grid on which tracks are followed from frame to frame.

Flow has little finer detail, and chaining blurs that.
"""
MIN_TRUST = 1e-3
"""The weight of a track with inconsistent flow. It is above 0, so that such a track is used where there is no other."""

_reduced = WeakKeyDictionary[Flow, dict[tuple[int, int], Flow]]()
"""The reduced copies of each flow, by size. Four stages follow tracks on the same grid."""
_steps = WeakKeyDictionary[Flow, dict[tuple[int, int], tuple[Coordinates, Trust]]]()
"""Caches `track_points` for the pixel grid of each flow, by frame and direction.

The stages ask for each step about ten times.
"""
_frames: dict[tuple[int, int, int], UInt8[np.ndarray, "T h w 3"]] = {}
"""The results of `resized_frames` for the frames that still exist, by their `id`, and the new height and width."""


class Neighbor(NamedTuple):
    """An earlier or later frame from which depth or masks are interpolated to a target frame along optical flow.

    `coordinates` says where each pixel of the target lies in this frame, and `trust` how reliable that match is.
    """

    frame: int
    share: float
    """Its weight in a linear interpolation."""
    coordinates: Coordinates
    trust: Trust


def evenly_spaced(num_frames: int, every: int) -> list[int]:
    """Returns evenly spaced frame numbers from the first frame to the last, at most `every` apart."""
    count = max(2, -(-(num_frames - 1) // every) + 1) if num_frames > 1 else 1
    return np.linspace(0, num_frames - 1, count).round().astype(int).tolist()


def size_within(size: Sequence[int], num_pixels: int) -> tuple[int, int]:
    """Shrinks a height and width to at most about `num_pixels` pixels, keeping the aspect ratio."""
    scale = min(1.0, (num_pixels / (size[0] * size[1])) ** 0.5)
    return round(scale * size[0]), round(scale * size[1])


def shrink_by_integer(size: Sequence[int], num_pixels: int) -> tuple[int, int]:
    """Shrinks a height and width to about `num_pixels` pixels by an integer factor, for up to 10x faster resizing."""
    factor = max(1, round((size[0] * size[1] / num_pixels) ** 0.5))
    return -(-size[0] // factor), -(-size[1] // factor)


def resized(images: np.ndarray, size: Sequence[int], how: int = cv2.INTER_AREA) -> np.ndarray:
    """Resizes every image of a stack to this height and width, with the OpenCV interpolation `how`."""
    if images.shape[1:3] == tuple(size):
        return images
    out = np.empty((len(images), *size, *images.shape[3:]), images.dtype)
    for t, image in enumerate(images):
        out[t] = cv2.resize(image, (size[1], size[0]), interpolation=how)
    return out


def resized_frames(rgb: UInt8[np.ndarray, "T H W 3"], size: Sequence[int]) -> UInt8[np.ndarray, "T h w 3"]:
    """Resizes a clip's frames. Read-only frames, as the stages get them, are resized only once to each size."""
    if rgb.flags.writeable or rgb.shape[1:3] == tuple(size):
        return resized(rgb, size)
    key = id(rgb), size[0], size[1]
    if key not in _frames:
        _frames[key] = resized(rgb, size)
        finalize(rgb, _frames.pop, key)
    return _frames[key]


def resized_mask(masks: np.ndarray, size: Sequence[int]) -> np.ndarray:
    """Resizes a stack of masks or IDs by the nearest pixel."""
    numbers = masks.view(np.uint8) if masks.dtype == bool else masks
    return resized(numbers, size, cv2.INTER_NEAREST_EXACT).view(masks.dtype)


def reduced(flow: Flow, size: tuple[int, int] | None = None) -> Flow:
    """Downsamples a clip's flow to `size`, scaling its vectors to match, and caches the result.

    The default size has about `NUM_PIXELS` pixels. Downsampled flow has no uncertainty.
    """
    size = size or shrink_by_integer(flow.forward.shape[1:3], NUM_PIXELS)
    if size == flow.forward.shape[1:3]:
        return flow
    cache = _reduced.setdefault(flow, {})
    if size in cache:
        return cache[size]

    forward, backward = (np.empty((len(flow.forward), *size, 2), np.float32) for _ in range(2))
    for t in range(len(forward)):
        forward[t] = resized_field(flow.forward[t], size)
        backward[t] = resized_field(flow.backward[t], size)
    return cache.setdefault(size, replace(flow, forward=forward, backward=backward, uncertainty=None))


def pixel_grid(size: Sequence[int]) -> Coordinates:
    v, u = np.indices(size[:2], np.float32)
    return u, v


def move_points(flow: Flow, t: int, sign: int, at: Coordinates) -> Coordinates:
    """Moves the points `at` along the flow from frame `t` to frame `t + sign`."""
    step = read(flow.forward[t] if sign > 0 else flow.backward[t - 1], *at)
    return at[0] + step[..., 0], at[1] + step[..., 1]


def track_points(flow: Flow, t: int, sign: int, at: Coordinates) -> tuple[Coordinates, Trust]:
    """Moves the points `at` along the flow from frame `t` to the adjacent frame `t + sign`.

    Returns their new coordinates and their forward-backward consistency from 0 to 1, which is 0 outside the image.
    """
    u, v = move_points(flow, t, sign, at)
    back = move_points(flow, t + sign, -sign, (u, v))
    height, width = flow.forward.shape[1:3]
    squared_error, squared_length = ((x - at[0]) ** 2 + (y - at[1]) ** 2 for x, y in (back, (u, v)))
    inside = (u > -0.5) & (u < width - 0.5) & (v > -0.5) & (v < height - 0.5)
    return (u, v), inside * np.exp(-squared_error / (0.5 + 0.01 * squared_length))


def origins(flow: Flow, start: int, end: int) -> Iterator[tuple[int, Coordinates, Trust]]:
    """Traces the pixels of each frame back to frame `start` along the flow, for all frames after it up to `end`.

    Yields each frame's number, its pixels' coordinates in `start`, and the consistency of their tracks. `end` may also
    lie before `start`.
    """
    sign = 1 if end > start else -1
    grid = pixel_grid(flow.forward.shape[1:3])
    u, v = grid
    trust = np.ones_like(grid[0])

    steps = _steps.setdefault(flow, {})
    for t in range(start + sign, end + sign, sign):
        if (t, -sign) not in steps:
            steps[t, -sign] = track_points(flow, t, -sign, grid)
        previous_uv, consistency = steps[t, -sign]
        u = read(u, *previous_uv)
        v = read(v, *previous_uv)
        trust = read(trust, *previous_uv) * consistency
        yield t, (u, v), trust


def trace(flow: Flow, start: int, end: int) -> Coordinates:
    """Returns where the pixels of frame `end` are in another frame `start`."""
    _, at, _ = deque(origins(flow, start, end), maxlen=1).pop()
    return at


def upsample_coordinates(at: Coordinates, size: Sequence[int]) -> Coordinates:
    """Upsamples a warp, given as the (u, v) that each pixel maps to, and scales its coordinates to the new `size`."""
    if at[0].shape == tuple(size):
        return at

    # Interpolate the displacements, and add them to the larger pixel grid.
    large = []
    for values, axis in zip(at, (1, 0)):
        small_px, large_px = (
            np.expand_dims(np.arange(s[axis], dtype=np.float32), 1 - axis) for s in (values.shape, size)
        )
        large.append(cv2.resize((values - small_px) * (large_px.size / small_px.size), (size[1], size[0])) + large_px)
    return large[0], large[1]


def from_both_sides(flow: Flow, frames: Sequence[int], size: Sequence[int]) -> Iterator[tuple[int, list[Neighbor]]]:
    """Prepares flow-based interpolation from the given `frames` to the frames between them.

    Yields each in-between frame's number with its previous and its next given frame. Each of the two comes with a
    blending weight, and with a warp and a confidence map of `size`.
    """

    def make_neighbor(key: int, share: float, at: Coordinates, trust: Trust) -> Neighbor:
        return Neighbor(key, share, upsample_coordinates(at, size), np.asarray(cv2.resize(trust, (size[1], size[0]))))

    for first, last in pairwise(frames):
        if last - first > 1:
            from_last = {t: (at, trust) for t, at, trust in origins(flow, last, first + 1)}
            for t, at, trust in origins(flow, first, last - 1):
                share = (t - first) / (last - first)
                yield t, [make_neighbor(first, 1 - share, at, trust), make_neighbor(last, share, *from_last.pop(t))]


def nearest_values(image: np.ndarray, at: Coordinates) -> np.ndarray:
    """Samples an image at these coordinates by the nearest pixel."""
    return read(image, *at, cv2.INTER_NEAREST)
