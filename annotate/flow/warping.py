"""Moves points along the flow of adjacent frames, and resizes stacks of images, on the CPU.

Coordinates here are array indices, as OpenCV reads them: the first pixel's center is at 0.
"""

from collections.abc import Sequence

import cv2
import numpy as np
from jaxtyping import Float32

from ...shared.clip import Flow
from ...shared.geometry.flow import read

Coordinates = tuple[Float32[np.ndarray, "_ _"], Float32[np.ndarray, "_ _"]]
"""Pixel coordinates: an array of columns u, and one of rows v."""
Trust = Float32[np.ndarray, "_ _"]
"""The forward-backward consistency of flow along a whole track, from 0 to 1.

It is 0 where the track leaves the frame.
"""

MIN_TRUST = 1e-3
"""The weight of a track with inconsistent flow. It is above 0, so that such a track is used where there is no other."""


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


def resized_mask(masks: np.ndarray, size: Sequence[int]) -> np.ndarray:
    """Resizes a stack of masks or IDs by the nearest pixel."""
    numbers = masks.view(np.uint8) if masks.dtype == bool else masks
    return resized(numbers, size, cv2.INTER_NEAREST_EXACT).view(masks.dtype)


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


def nearest_values(image: np.ndarray, at: Coordinates) -> np.ndarray:
    """Samples an image at these coordinates by the nearest pixel."""
    return read(image, *at, cv2.INTER_NEAREST)
