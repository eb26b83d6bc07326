"""Fills the holes of depth with the best estimate. A video VAE needs a value at every pixel, and mixes it with its neighbors."""

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ...shared.geometry.nearest import nearest

NEAREST_PERCENTILE = 5
"""The percentile that stands for the nearest depth around an object. The minimum could be an outlier."""


def fill(
    z: Float32[np.ndarray, "T H W"],
    known: Bool[np.ndarray, "T H W"],
    sky: Bool[np.ndarray, "T H W"],
    dynamic: Bool[np.ndarray, "T H W"],
) -> Float32[np.ndarray, "T H W"]:
    """Depth with a value at all pixels but those of the sky. A hole gets the depth of the nearest known pixel.

    A frame without any depth takes it from the nearest frame that has some. A clip without any is 0.
    """
    filled = z * known
    holes = ~(known | sky)
    sources = np.flatnonzero(known.any(axis=(1, 2)))
    if not len(sources):
        return filled
    for t in np.flatnonzero(holes.any(axis=(1, 2))):
        source = sources[np.abs(sources - t).argmin()]
        hole, neighbor = nearest(known[source], holes[t])
        filled[t][hole] = z[source][neighbor]
        _bring_forward(filled[t], holes[t] & dynamic[t])
    return filled


def _bring_forward(z: Float32[np.ndarray, "H W"], objects: Bool[np.ndarray, "H W"]) -> None:
    """Puts each object at the nearest depth around it, in place. It hides its surroundings, so it cannot be behind them."""
    count, ids, boxes, _ = cv2.connectedComponentsWithStats(objects.view(np.uint8))
    for number in range(1, count):
        left, top, width, height, _ = boxes[number]
        box = np.s_[top : top + height, left : left + width]
        inside = ids[box] == number
        z[box][inside] = np.percentile(z[box][inside], NEAREST_PERCENTILE)
