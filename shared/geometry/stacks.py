"""Reduces stacks of images on the CPU: to fewer frames, or to fewer pixels."""

from collections.abc import Sequence

import cv2
import numpy as np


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
        out[t] = cv2.resize(image, (size[1], size[0]), interpolation=how)  # OpenCV cannot write int64 in place
    return out


def resized_mask(masks: np.ndarray, size: Sequence[int]) -> np.ndarray:
    """Resizes a stack of masks or IDs by the nearest pixel."""
    numbers = masks.view(np.uint8) if masks.dtype == bool else masks
    return resized(numbers, size, cv2.INTER_NEAREST_EXACT).view(masks.dtype)
